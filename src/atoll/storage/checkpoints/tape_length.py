"""Notices a tape that has lost its end, as after an incomplete copy (R11).

Such a tape looks like an earlier state of the run, and continuing from it would drop all later work. So its writer
records its length beside the checkpoints, after it has committed one, and when it closes the tape.
"""

import msgspec

from atoll.common.files.bucket import Location
from atoll.common.files.json_files import read_json
from atoll.errors import RunError
from atoll.storage.directory.run_directory import CHECKPOINTS_FOLDER, MODEL_FOLDER, TAPE_FOLDER
from atoll.storage.models.final_model import final_model_of, saved_versions
from atoll.storage.tape.files import LENGTH_FILE, load_past, newest_file
from atoll.storage.tape.records import TapeFile

FILE_BYTES_MAX = 4096


def check_tape_length(run: Location) -> None:
    """Raise RunError if the tape is shorter than the run's checkpoints. Raises OSError."""
    if not _is_cut(run):
        return
    model = final_model_of(run)
    use_model = "" if model is None else f", or use its last saved model, {model}"
    raise RunError(
        f"the tape of run {run} is damaged, because it is shorter than its checkpoints; restore {run / TAPE_FOLDER} "
        f"from a copy. Without one, `atoll fork` continues from the last checkpoint that is still on it{use_model}"
    )


def _is_cut(run: Location) -> bool:
    """Compare the tape with what it has reached before. That is read first, because a live run goes on writing."""
    recorded = _read_length(run)
    if recorded is None:
        return _is_behind_model(run)
    newest = newest_file(run / TAPE_FOLDER)
    if newest is None or newest.name < recorded.name:
        return True
    with newest.open("rb"):  # Opening the file makes a network file system refresh its cached size.
        return newest.name == recorded.name and newest.stat().st_size < recorded.size_bytes


def _read_length(run: Location) -> TapeFile | None:
    try:
        return read_json(run / CHECKPOINTS_FOLDER / LENGTH_FILE, TapeFile, FILE_BYTES_MAX)
    except FileNotFoundError, NotADirectoryError, msgspec.DecodeError:
        return None


def _is_behind_model(run: Location) -> bool:
    """Return whether model/ has a version that the tape lacks. Runs up to Atoll 0.11 have no other evidence."""
    saved = saved_versions(run / MODEL_FOLDER)
    if not saved:
        return False
    past = load_past(run / TAPE_FOLDER, until_damage=True)
    if past.damage is not None:  # Its readers report that more precisely.
        return False
    committed = [fragment.version for fragment in past.snapshot.committed.model()]
    return not committed or any(ours > theirs for ours, theirs in zip(saved, committed, strict=False))
