"""Events that enter the syncer's state machine, and the actions that it returns."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, NamedTuple

from msgspec import Meta

from atoll.common.limits import Hashes, PerFragment
from atoll.common.state_machine import SetTimer, Wake
from atoll.protocol.config import SHARDS_MAX
from atoll.protocol.messages import Announce, ContributionId, SessionId, SyncerMessage, Version
from atoll.protocol.messages import Hello as HelloMessage
from atoll.storage.records import CommittedFragment, Record, RunState, StagedFile
from atoll.tensors.bits import PLAIN
from atoll.tensors.sketches import SKETCH_BYTES

SESSIONS_MAX = 65_536
StagedFiles = Annotated[tuple[StagedFile, ...], Meta(max_length=SHARDS_MAX)]
"""The files of one fragment, one per shard that stores a part of it, in shard order."""

# ---------------------------------------------------------------- events


@dataclass(frozen=True, slots=True)
class Started:
    """First event of a syncer.

    `standing` and `committed` describe a run that is resumed; both are empty in a new one. `committed` is also empty if
    the run stopped before version 0.
    """

    term: int
    """Claimed by exclusive creation of a file, so that no two syncers share it (R13)."""
    has_init: bool
    """Whether version 0 is read from a file (R22)."""
    standing: RunState | None = None
    committed: tuple[CommittedFragment, ...] = ()
    lost: bool = False
    """Whether the committed files are lost, so that a learner has to upload the values that it holds (R12)."""


@dataclass(frozen=True, slots=True)
class StreamOpened:
    """A control stream opened with Hello. `stream` identifies the connection and is never reused."""

    stream: int
    hello: HelloMessage


@dataclass(frozen=True, slots=True)
class StreamClosed:
    """The control stream ended, for any reason."""

    stream: int


@dataclass(frozen=True, slots=True)
class Received:
    """A message other than Hello arrived."""

    stream: int
    message: object


@dataclass(frozen=True, slots=True)
class BulkProgress:
    """Bytes of a bulk transfer moved, which proves that the session is alive."""

    session: SessionId


@dataclass(frozen=True, slots=True)
class ContributionArrived:
    """All bytes of a contribution arrived, were checked against their hash, and were decoded."""

    id: ContributionId
    hash: Hashes
    hash_ok: bool
    finite: bool
    norm: float
    """|Delta| in fp64, if finite."""
    admission: int = 0
    """Copied from its Accept. An older number means that the bytes have been dropped since."""
    wire_bytes: int = 0
    sketch: Annotated[bytes, Meta(max_length=SKETCH_BYTES)] = b""
    """Random projection of the delta (tensors/sketches.py); empty if this shard stores no part of it."""


@dataclass(frozen=True, slots=True)
class SeedArrived:
    """One fragment of version 0 arrived from this learner, or from the file if `session` is None."""

    session: SessionId | None
    fragment: int
    hash_ok: bool
    finite: bool
    turn: int = 0
    """Copied from its ExpectSeed."""


@dataclass(frozen=True, slots=True)
class MergeDone:
    """The new parameters and momentum are written but not synced."""

    slot: int
    finite: bool
    update_hash: Hashes
    """Hash of the encoded update."""
    update_bytes: int
    delta_norm: float
    follows: float | None = None
    """Cosine between the merged delta and the momentum before it; None without momentum. For people, as below."""
    step_norm: float = 0.0
    """Norm of the change of the parameters."""
    momentum_norm: float = 0.0
    """Norm of the momentum before the merge."""
    coded_bytes: int = 0
    """Size of the quantized difference; 0: there is none."""


@dataclass(frozen=True, slots=True)
class StageDone:
    """The merged tensors of a slot are synced to disk. They count only once a tape line names them (R11)."""

    slot: int
    staged: StagedFiles


@dataclass(frozen=True, slots=True)
class CommitDone:
    """The slot's tape line is synced to disk. Slot 0 stands for version 0."""

    slot: int


@dataclass(frozen=True, slots=True)
class DiskFailed:
    """Merge, Stage or Commit could not write to the disk. The machine retries later."""

    slot: int
    reason: str


@dataclass(frozen=True, slots=True)
class SeedStaged:
    """Version 0 of every fragment is synced to disk."""

    staged: PerFragment[StagedFiles]
    update_hashes: PerFragment[Hashes]
    """Hashes of the encoded updates."""
    update_bytes: PerFragment[int]
    turn: int = 0
    """Copied from its ExpectSeed."""


ShardAnswer = ContributionArrived | SeedArrived | MergeDone | StageDone | SeedStaged | DiskFailed


@dataclass(frozen=True, slots=True)
class FromShard:
    """An answer of one of several shards, about its own part only (R21).

    Its hashes are the digests of the part's ranges, one after the other. With a single shard, answers arrive unwrapped.
    """

    shard: int
    event: ShardAnswer


@dataclass(frozen=True, slots=True)
class ShardLost:
    """A shard is gone, with everything that it had not staged. It receives nothing until ShardBack."""

    shard: int


@dataclass(frozen=True, slots=True)
class ShardBack:
    """The shard or its replacement is online, with the files on its disk. The machine repeats what the shard needs."""

    shard: int


@dataclass(frozen=True, slots=True)
class SiteLockedOut:
    """The ticket of a site was revoked or has expired (R35). message: the reason for its learners."""

    site: str
    message: str


@dataclass(frozen=True, slots=True)
class StopRequested:
    """`atoll stop`: end the run early but cleanly, with the slot in progress as the last."""


@dataclass(frozen=True, slots=True)
class PauseRequested:
    """The syncer is asked to exit: settle the slots in progress. Another syncer will continue the run (R31)."""


@dataclass(frozen=True, slots=True)
class SettingsRequested:
    """An operator requests other settings from the next slot on. The answer is a SettingsLine, even for a refusal."""

    request: str
    """Name of the request, which the line repeats."""
    changes: tuple[tuple[str, int | float], ...]


@dataclass(frozen=True, slots=True)
class ClockJumped:
    """The syncer itself was suspended for `gap_ns`, so silence in that time is not the learners' fault."""

    gap_ns: int


SyncerEvent = (
    Started
    | StreamOpened
    | StreamClosed
    | Received
    | BulkProgress
    | ContributionArrived
    | SeedArrived
    | MergeDone
    | StageDone
    | CommitDone
    | DiskFailed
    | SeedStaged
    | FromShard
    | ShardLost
    | ShardBack
    | Wake
    | SiteLockedOut
    | StopRequested
    | PauseRequested
    | SettingsRequested
    | ClockJumped
)

# ---------------------------------------------------------------- actions


@dataclass(frozen=True, slots=True)
class Send:
    """Send a message on a control stream; drop it silently if the stream is gone."""

    stream: int
    message: SyncerMessage


@dataclass(frozen=True, slots=True)
class CloseStream:
    """Close a stream after the messages sent so far."""

    stream: int


@dataclass(frozen=True, slots=True)
class Write:
    """Append a line to the tape. With `sync`, it is on disk before the next action of this list (R11)."""

    record: Record
    sync: bool = False


@dataclass(frozen=True, slots=True)
class Input:
    """One contribution of a merge."""

    id: ContributionId
    weight: float
    shrink: float = 1.0
    """Factor of its delta, below 1 if it is far longer than the others' (R42)."""


class OuterRates(NamedTuple):
    """Rates of the outer Nesterov step of one slot."""

    lr: float
    momentum: float
    scale: float = 1.0
    """Factor of the merged delta. It is below 1 if learners are missing (R17)."""
    embedding_gain: float = 1.0
    """Further factor under RDA for embedding-like tensors, whose plain mean shrinks with the number of learners."""


@dataclass(frozen=True, slots=True)
class Merge:
    """Merge `inputs` (in id order) into `fragment` at version `base`, and take the outer step.

    Write the result to `file`.

    No tape line names that file yet (R11). The answer is MergeDone or DiskFailed.
    """

    slot: int
    fragment: int
    base: Version
    version: Version
    inputs: Annotated[tuple[Input, ...], Meta(max_length=SESSIONS_MAX)]
    file: str
    rates: OuterRates
    exact: bool = False
    """Whether the update is sent in fp32, because it is the last one (R22)."""
    bits: int = PLAIN
    """Bits per parameter to which the update is quantized (R19)."""


@dataclass(frozen=True, slots=True)
class Stage:
    """Sync the files of the slot's merge. The answer is StageDone or DiskFailed."""

    slot: int
    fragment: int


@dataclass(frozen=True, slots=True)
class Commit:
    """Append the line and sync it: that is the commit. Slot 0 stands for version 0.

    The answer is CommitDone or DiskFailed.
    """

    slot: int
    record: Record


@dataclass(frozen=True, slots=True)
class ExpectSeed:
    """Receive version 0 from this learner, or read it if `session` is None, and write each fragment to its file.

    The answer is one SeedArrived per fragment.
    """

    session: SessionId | None
    version: Version
    files: PerFragment[str]
    turn: int = 0
    """Number of this request for version 0; it grows with each new one."""


@dataclass(frozen=True, slots=True)
class StageSeed:
    """Sync all fragments of version 0, which have arrived. The answer is SeedStaged."""


@dataclass(frozen=True, slots=True)
class DropSeed:
    """Discard the fragments of version 0 received so far, because their learner left before the last one."""


@dataclass(frozen=True, slots=True)
class Publish:
    """Serve `version`, which is committed, for downloads, and use it as the base of the next merge of `fragment`.

    A shard process that did not produce this version itself loads it from `staged`. The action may be repeated.
    """

    fragment: int
    version: Version
    slot: int
    merged: Annotated[tuple[tuple[SessionId, int], ...], Meta(max_length=SESSIONS_MAX)]
    """Newest merged seq of each session, for the headers of downloads (R6)."""
    staged: StagedFiles = ()
    """The files that its tape line names."""
    exact: bool = False
    """Whether the update is in fp32 (R22)."""


@dataclass(frozen=True, slots=True)
class Accept:
    """Expect the upload of this contribution. Uploads that are not expected are refused.

    The action is repeated with a higher `admission` to request bytes again. Bytes that are still here are kept, and if
    they are complete, ContributionArrived is repeated.
    """

    id: ContributionId
    announce: Announce
    aside: bool = False
    """Whether its bytes go to a file, because memory is full (R27)."""
    admission: int = 0
    """Number of times its bytes were requested again, after it was held or a shard lost them."""


@dataclass(frozen=True, slots=True)
class Hold:
    """Free the bytes of this contribution and make its sender wait, because memory is full (R27).

    A sender that already uses a later admission is not stopped: its Accept is on the way.
    """

    id: ContributionId
    announce: Announce
    admission: int = 0


@dataclass(frozen=True, slots=True)
class Discard:
    """Free the bytes of a contribution, complete or not, and end its upload if one is running."""

    id: ContributionId


@dataclass(frozen=True, slots=True)
class Notice:
    """A line for people, on stderr and in the log."""

    text: str


@dataclass(frozen=True, slots=True)
class RunOver:
    """Everything is written and every learner was notified: write model/ and exit."""


@dataclass(frozen=True, slots=True)
class WriteModel:
    """Write model/ now, while the run continues."""


@dataclass(frozen=True, slots=True)
class Paused:
    """The slots in progress are settled, or took too long: write model/ and exit. The machine ignores later events."""


ShardAction = Accept | Hold | Discard | Merge | Stage | Publish | ExpectSeed | StageSeed | DropSeed
"""Actions that shards carry out on the run's bytes."""
SyncerAction = Send | CloseStream | Write | Commit | SetTimer | Notice | RunOver | WriteModel | Paused | ShardAction
