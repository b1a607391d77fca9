"""The tape: one line per decision of the syncer, and the state of the run that follows from these lines."""
