"""The learner as a process: its agent, its signals and its log."""
