# For syncer and learners. Build it in your clone of Atoll:
#   docker build -f examples/clusters/kubernetes/Dockerfile -t registry.example.org/train:latest .
FROM pytorch/pytorch:2.8.0-cuda12.8-cudnn9-runtime
COPY . /atoll
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev \
    && pip install --no-cache-dir "/atoll[bucket]" && rm -rf /atoll /var/lib/apt/lists/*
WORKDIR /work
COPY examples/language_model /work
USER 1000
