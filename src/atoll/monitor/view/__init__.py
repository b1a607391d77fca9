"""The read model of a run, `RunView`, which is built from the lines of its tape."""
