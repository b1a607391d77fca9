"""Handles on an existing run, through its store or through its syncer, for the commands that watch or control it."""
