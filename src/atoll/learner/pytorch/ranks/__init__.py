"""One learner of several ranks (DDP, FSDP)."""
