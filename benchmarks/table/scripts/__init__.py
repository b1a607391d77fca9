"""The training scripts that the table times. Each runs bare, or as a learner under `atoll run`."""
