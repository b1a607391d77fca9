"""The files through which `atoll resume --new-recipe` asks the sites for their plans (R53).

While a *review* is open, the run is paused. Once it asks the sites, the syncer restarts them, and stores what each
proposes. A review allows nothing else, and it expires unless its command keeps renewing it.
"""

import contextlib
import time

import msgspec

from atoll.common.files.atomic_files import remove_tree, write_atomic
from atoll.common.files.bucket import Location, has_file, make_folder
from atoll.common.files.json_files import read_json
from atoll.protocol.plan import PlanOptions, Proposal

REVIEW_FOLDER = "review"
REVIEW_FILE = "review.json"
QUESTION_SUFFIX = ".asks"
PROPOSAL_SUFFIX = ".proposal"
FILE_BYTES_MAX = 64 * 1024
LIFETIME_S = 60.0
"""Time for which a review outlives a killed command. The clocks of the command and the syncer may differ by less."""


class Review(msgspec.Struct, frozen=True):
    """One command's question to the sites."""

    name: str
    """A random name, which marks the answers."""
    options: PlanOptions
    """The owner's options, by which restarted sites divide their batch."""
    renewed_s: float = 0.0
    """Unix time."""


class _Answer(msgspec.Struct, frozen=True):
    review: str
    proposal: Proposal


def open_review(run: Location, review: Review) -> None:
    """Begin a review. It replaces any other, such as that of a killed command. Raises OSError."""
    make_folder(run / REVIEW_FOLDER)
    write_atomic(run / REVIEW_FOLDER / REVIEW_FILE, _renewed(review))


def renew_review(run: Location, review: Review) -> None:
    """Extend a review's life, unless it has ended. Raises OSError."""
    if is_open(run, review):
        write_atomic(run / REVIEW_FOLDER / REVIEW_FILE, _renewed(review))


def _renewed(review: Review) -> bytes:
    return msgspec.json.encode(msgspec.structs.replace(review, renewed_s=time.time()))


def close_review(run: Location) -> None:
    """End any review, and remove its answers. Raises OSError."""
    (run / REVIEW_FOLDER / REVIEW_FILE).unlink(missing_ok=True)
    remove_tree(run / REVIEW_FOLDER)


def read_review(run: Location) -> Review | None:
    """Return the open review, if there is one. Raises OSError."""
    try:
        review = read_json(run / REVIEW_FOLDER / REVIEW_FILE, Review, FILE_BYTES_MAX)
    except FileNotFoundError, NotADirectoryError, msgspec.DecodeError:
        return None
    return review if abs(time.time() - review.renewed_s) < LIFETIME_S else None


def is_open(run: Location, review: Review) -> bool:
    """Return whether this review has neither expired, nor been ended by another command. Raises OSError."""
    stored = read_review(run)
    return stored is not None and stored.name == review.name


def ask_sites(run: Location, review: Review) -> None:
    """Make the paused syncer restart the sites. Raises OSError."""
    write_atomic(_question_file(run, review), b"")


def read_asking_review(run: Location) -> Review | None:
    """Return the open review, if it asks the sites. Raises OSError."""
    review = read_review(run)
    return review if review is not None and has_file(_question_file(run, review)) else None


def _question_file(run: Location, review: Review) -> Location:
    return run / REVIEW_FOLDER / f"{review.name}{QUESTION_SUFFIX}"


def store_proposal(run: Location, review: Review, learner: str, proposal: Proposal) -> None:
    """Store a learner's answer, in place of its earlier one. Raises OSError."""
    answer = _Answer(review.name, proposal)
    write_atomic(run / REVIEW_FOLDER / f"{learner}{PROPOSAL_SUFFIX}", msgspec.json.encode(answer))


def read_proposals(run: Location, review: Review) -> dict[str, Proposal]:
    """Return the answers to a review so far, by learner. Raises OSError."""
    answers = {}
    with contextlib.suppress(FileNotFoundError):  # Another command has ended the review.
        for file in (run / REVIEW_FOLDER).iterdir():
            if file.name.endswith(PROPOSAL_SUFFIX):
                with contextlib.suppress(msgspec.DecodeError):
                    answer = read_json(file, _Answer, FILE_BYTES_MAX)
                    if answer.review == review.name:
                        answers[file.name.removesuffix(PROPOSAL_SUFFIX)] = answer.proposal
    return dict(sorted(answers.items()))
