apiVersion: v2
name: atoll
description: A syncer, and learners that come and go
version: 0.4.0
