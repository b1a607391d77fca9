"""A learner on several nodes, whose commands start and end together."""
