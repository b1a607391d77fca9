"""Takes a run from its store, and writes its tape."""
