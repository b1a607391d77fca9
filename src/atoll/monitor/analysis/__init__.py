"""The status, the summary and the diagnostics, computed from a `RunView`."""
