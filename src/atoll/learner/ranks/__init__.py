"""One learner of several ranks, each with some blocks of the model. A framework provides model.py's `RankModel`."""
