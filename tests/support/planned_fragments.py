"""A learner's fragments in given states, as input to the planner of captures."""

from atoll.learner.machine.fragment_state import LearnerFragment
from atoll.learner.machine.ledger import FragmentLedger
from atoll.protocol.messages import Merged, UpdateReady, Version
from atoll.tensors.layout import Fragment


def fragment_state(
    *,
    settled: bool = True,
    worked: bool = True,
    anchor_n: int = 0,
    newest_n: int = 0,
    newest_slot: int = 0,
    last_target_slot: int = 10**6,
    last_merged_slot: int = 0,
    passed_slot: int = 0,
) -> LearnerFragment:
    """Return a fragment that has local work, and has missed no turn, unless the arguments say otherwise."""
    return LearnerFragment(
        Fragment(0, ()),
        wire_bytes={},
        ledger=FragmentLedger(local_steps=1 if worked else 0),
        anchor=Version(0, anchor_n),
        newest=UpdateReady(0, Version(0, newest_n), newest_slot, 0, "", Merged()),
        last_target_slot=last_target_slot,
        last_merged_slot=last_merged_slot,
        passed_slot=passed_slot,
        capturing_since_ns=None if settled else 0,
    )
