"""Chooses the checkpoint that a Hugging Face Trainer resumes: the newest whole one of this run."""

from __future__ import annotations

import json
import logging
import shutil
import zipfile
from pathlib import Path

from safetensors import SafetensorError, safe_open
from transformers.trainer_utils import get_last_checkpoint

from atoll.integrations.trainers import RUN_MARK, check_checkpoint, has_failed
from atoll.learner.initial_weights import declare_missing_weights

_log = logging.getLogger("atoll")
CHECKPOINTS = "checkpoint-[0-9]*"


def choose_checkpoint(wanted: str | Path | bool | None, folder: Path, run: str) -> str | None:
    """Return the checkpoint to resume, if any.

    Args:
        wanted: The script's `resume_from_checkpoint`. Even None may resume, because the script may have searched its
            usual folder instead of the learner's.
        folder: The learner's own output folder.
        run: The id of the run; empty if it is not known yet.

    Raises:
        ConfigError: `wanted` is outside the learner's folder, and from another run.
    """
    if wanted and not isinstance(wanted, bool) and _is_explicit_choice(Path(wanted), folder, run):
        check_checkpoint(wanted, run_of(wanted), run)
        if not has_failed(wanted):
            return str(wanted)
        declare_missing_weights(wanted, "repair it")
    plain_checkpoint = max(folder.parent.glob(CHECKPOINTS), key=_saved_ns, default=None)
    if wanted is True and plain_checkpoint is not None:  # Without Atoll, the Trainer would continue from it.
        declare_missing_weights(plain_checkpoint, "load it as the model, and turn off resuming or move it")
    newest_first = sorted(folder.glob(CHECKPOINTS), key=_saved_ns, reverse=True)
    if run:
        candidates = [checkpoint for checkpoint in newest_first if run_of(checkpoint) == run]
    else:
        candidates = newest_first if wanted else []
    if wanted and newest_first and not candidates:
        _log.warning("the checkpoints in %s are from another run, so none is resumed", folder)
    return next((str(checkpoint) for checkpoint in candidates if _is_whole(checkpoint)), None)


def run_of(checkpoint: str | Path) -> str:
    """Return the id of the run that has saved a checkpoint; empty if none has."""
    try:
        return Path(checkpoint, RUN_MARK).read_text()
    except OSError:
        return ""


def set_aside_broken_checkpoints(folder: Path) -> None:
    """Move half-written checkpoints aside, so that the learner resumes from a whole one."""
    aside = folder / "incomplete"
    while (newest := get_last_checkpoint(folder)) and not _is_whole(Path(newest)):
        shutil.rmtree(aside, ignore_errors=True)
        Path(newest).rename(aside)
        _log.warning("%s was not written completely, so it was moved to %s", newest, aside)


def _is_explicit_choice(checkpoint: Path, folder: Path, run: str) -> bool:
    """Return False for an earlier run's checkpoint in the learner's folder, which the script has merely found there."""
    return run_of(checkpoint) == run or checkpoint.resolve().parent != folder.resolve()


def _saved_ns(checkpoint: Path) -> int:
    """Return when a checkpoint was saved. Its step number cannot tell, because a fresh optimizer starts over."""
    mark = checkpoint / RUN_MARK
    last_written = mark if mark.exists() else checkpoint
    return last_written.stat().st_mtime_ns


def _is_whole(checkpoint: Path) -> bool:
    """Return whether the Trainer's state, which it writes last, exists, and no file is cut off."""
    try:
        json.loads((checkpoint / "trainer_state.json").read_bytes())
        for file in checkpoint.glob("*.safetensors"):
            safe_open(file, framework="pt")
    except (FileNotFoundError, ValueError, SafetensorError):
        return False
    patterns = ("optimizer.pt", "scheduler.pt", "scaler.pt", "rng_state*.pth")
    return all(zipfile.is_zipfile(file) for pattern in patterns for file in checkpoint.glob(pattern))
