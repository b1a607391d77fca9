"""The state of each learner: its session, token counts and open contributions."""
