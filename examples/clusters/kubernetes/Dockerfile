# For syncer and learners. Build it in your clone of Atoll:
#   docker build -f examples/clusters/kubernetes/Dockerfile -t registry.example.org/train:latest .
FROM python:3.14-slim
COPY . /atoll
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev \
    && pip install --no-cache-dir "/atoll[torch,bucket]" && rm -rf /atoll /var/lib/apt/lists/*
WORKDIR /work
COPY examples/language_model /work
USER 1000
