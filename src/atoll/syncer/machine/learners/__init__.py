"""The state of each learner: its session, data, token counts and open contributions."""
