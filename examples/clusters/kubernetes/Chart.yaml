apiVersion: v2
name: atoll
description: A syncer, and learners that come and go
version: 2.0.0  # the chart has its own version; the image decides which Atoll runs
