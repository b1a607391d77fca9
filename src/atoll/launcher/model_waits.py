"""Explains why `atoll eval` or `atoll export` waits for a model."""

from __future__ import annotations

from atoll.errors import NothingMergedError, OvertakenError, SyncerGoneError

NO_MODEL_YET = "nothing is merged yet; waiting for the first model (`atoll status` shows what the run waits for)"
NO_SYNCER = "the run is paused, or its syncer has stopped; waiting until you continue it (Ctrl-C ends this command)"


def explain_wait(error: NothingMergedError | OvertakenError | SyncerGoneError | BlockingIOError) -> str:
    """Return the cause of the wait after this error, and the way out."""
    match error:
        case NothingMergedError():
            return NO_MODEL_YET
        case OvertakenError():
            return "the model changed while it was read; retrying. If this lasts, use a machine nearer to the run"
        case SyncerGoneError():
            return f"{error}. Waiting until it is back; if the run is over, use its directory or bucket"
        case BlockingIOError():
            return f"the run cannot be read: {error.strerror}; waiting until its store works (check your access to it)"
