apiVersion: v2
name: atoll
description: A syncer, and learners that come and go
version: 1.1.0  # the chart has its own version; the image decides which Atoll runs
