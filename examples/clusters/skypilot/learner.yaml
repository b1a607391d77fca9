# One learner on a spot machine, which SkyPilot replaces when it is preempted. Launch it once for each learner.
#   export ATOLL_JOIN=$(atoll ticket add s3://BUCKET/first spot)
#   sky jobs launch learner.yaml --secret ATOLL_JOIN
resources:
  accelerators: L4:1
  use_spot: true

workdir: .           # your clone of Atoll

envs:
  SCRIPT: examples/language_model/train.py

secrets:
  ATOLL_JOIN: null

setup: uv venv --python 3.12 ~/atoll && uv pip install --python ~/atoll ".[torch]"

run: ~/atoll/bin/atoll run -- ~/atoll/bin/torchrun --nproc-per-node "$SKYPILOT_NUM_GPUS_PER_NODE" "$SCRIPT"
