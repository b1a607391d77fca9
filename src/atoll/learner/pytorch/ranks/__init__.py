"""One learner of several ranks, each with some blocks of the model."""
