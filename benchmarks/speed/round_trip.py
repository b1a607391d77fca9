"""Measures the round trip between a site's ranks, for which a program pays if it waits for its GPU in every step.

    python -m benchmarks.speed.round_trip

Two cores cannot run hundreds of ranks at once. So this runs each relay's real code in turn, on real TCP sockets, and
adds up the slowest path: CPU time at each node, the measured time for which a message wakes another process, and the
time that a real learner takes to decide. Each node is assumed to get all its answers at once, which is the worst case.
"""

from __future__ import annotations

import argparse
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median

import torch

import atoll
from atoll.common.host.open_files_limit import raise_limit
from atoll.learner.exchange.driver import BoundaryStatus
from atoll.learner.ranks.group import RankGroup
from atoll.learner.ranks.leader import total_of
from atoll.learner.ranks.messages import NextStep, RankBatch, RankSocket, RankStep
from atoll.learner.ranks.relay import FAN_OUT, Relay, parents_of
from atoll.learner.ranks.union import Role, assign_roles
from atoll.protocol.config import INTERVAL
from atoll.protocol.messages import SessionId
from benchmarks.common import circumstances, print_table, write
from benchmarks.speed.players import SyncerProcess
from benchmarks.speed.rehearsal.jobs import MACHINE_RANKS, MODELS, holdings_of

STEP_S = {8: 1.4, 64: 0.2, 512: 0.1}
"""Estimated step of a model with 1B parameters, by the number of GPUs."""
FRAGMENTS = 12
TIMED_STEPS = 48
WIRE_S = 50e-6
"""Assumed time for which a message travels between two machines."""
IDLE_S = 0.05
"""Pause before each timed message or step, so that cores and caches are as cold as after a wait for the GPU."""


def tcp_pair() -> tuple[RankSocket, RankSocket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = socket.create_connection(server.getsockname())
        return RankSocket(client), RankSocket(server.accept()[0])


def cpu_time_s(work: Callable[[], object]) -> float:
    began_s = time.thread_time()
    work()
    return time.thread_time() - began_s


class Tree:
    """The links and relays of a site. `parents` gives each rank's parent."""

    def __init__(self, roles: Sequence[Role], parents: dict[int, int], stack: ExitStack) -> None:
        self._parents = parents
        self._reports = {rank: _report_of(roles[rank]) for rank in parents}
        self._rank_links: dict[int, RankSocket] = {}
        children: dict[int, dict[int, RankSocket]] = {parent: {} for parent in parents.values()}
        for rank, parent in parents.items():
            self._rank_links[rank], children[parent][rank] = map(stack.enter_context, map(closing, tcp_pair()))
        self._group = stack.enter_context(closing(RankGroup(children.pop(0))))
        self._relays = {rank: Relay(rank, parents[rank], self._rank_links[rank], children[rank]) for rank in children}
        for relay in self._relays.values():
            stack.callback(relay.close_links)
        self._rank_links |= {rank: stack.enter_context(closing(relay.own_link)) for rank, relay in self._relays.items()}

    def round_trip_s(self, wake_s: float) -> float:
        """Run one step's messages, and return the time of their slowest path."""
        hop_s = wake_s + WIRE_S
        sent_s = {rank: cpu_time_s(partial(self._rank_links[rank].send, step)) for rank, step in self._reports.items()}
        complete_s = {rank: sent_s[rank] + wake_s for rank in self._relays} | {0: 0.0}
        for rank in sorted(self._parents, reverse=True):  # Children have higher numbers than their parents.
            if rank in self._relays:
                sent_s[rank] = complete_s[rank] + cpu_time_s(self._relays[rank].serve)
            parent = self._parents[rank]
            complete_s[parent] = max(complete_s[parent], sent_s[rank] + hop_s)
        forwarded_s = {0: complete_s[0] + cpu_time_s(self._lead)}
        ends_s = []
        for rank, parent in self._parents.items():
            arrival_s = forwarded_s[parent] + hop_s
            if rank in self._relays:
                forwarded_s[rank] = arrival_s + cpu_time_s(self._relays[rank].serve)
                arrival_s = forwarded_s[rank] + wake_s
            ends_s.append(arrival_s + cpu_time_s(self._rank_links[rank].receive))
        return max(ends_s)

    def _lead(self) -> None:
        step = self._group.answer()
        total_of(step.batches)
        self._group.send(NextStep(BoundaryStatus(SessionId("site", 1), 1)))


def _report_of(role: Role) -> RankStep:
    return RankStep([RankBatch(role.data_rank, 4096, 2.0)], skipped=False, ready_updates=1)


def measure_messages_s(roles: Sequence[Role], parents: dict[int, int], wake_s: float) -> float:
    with ExitStack() as stack:
        tree = Tree(roles, parents, stack)
        return median(tree.round_trip_s(wake_s) for _ in range(TIMED_STEPS))


def measure_wake_s() -> float:
    """Return half the round trip of one byte to an idle process."""
    ours, theirs = tcp_pair()
    times_s = []
    descriptor = theirs.sock.fileno()
    with closing(ours), closing(theirs), subprocess.Popen(["cat"], stdin=descriptor, stdout=descriptor) as echo:
        for _ in range(TIMED_STEPS):
            time.sleep(IDLE_S)
            began_s = time.perf_counter()
            ours.sock.send(b".")
            ours.sock.recv(1)
            times_s.append(time.perf_counter() - began_s)
        echo.terminate()
    return median(times_s) / 2


def measure_decision_s() -> float:
    """Return the mean time that a real learner spends in `step`, without its copies."""
    model = torch.nn.ParameterList(torch.zeros(64) for _ in range(4 * FRAGMENTS))
    with tempfile.TemporaryDirectory() as folder:
        address = str(Path(folder, "run"))
        syncer = SyncerProcess(Path(address), [f"--steps={10**7}", f"--set=fragments={FRAGMENTS}"])
        with atoll.join(model, torch.optim.SGD(model.parameters()), address=address, name="site") as learner:
            spent_ns = []
            for _ in range(INTERVAL + TIMED_STEPS):
                time.sleep(IDLE_S)
                for weight in model:
                    weight.data += 0.01
                learner.step(tokens=1, loss=1.0)
                timings = learner.timings
                spent_ns.append(timings["step"] - timings.get("capture", 0) - timings.get("apply", 0))
        syncer.end()
    return (spent_ns[-1] - spent_ns[-1 - TIMED_STEPS]) / TIMED_STEPS / 1e9


def row_of(ranks: int, split: str, wake_s: float, decision_s: float, fan_out: int) -> dict[str, object]:
    """Compare the tree with direct links from rank 0 to all ranks."""
    roles = assign_roles(holdings_of(MODELS["1B"], split, ranks))
    machines = [str(rank // MACHINE_RANKS) for rank in range(ranks)]
    row: dict[str, object] = {"Ranks": ranks, "Split": split, "Step": f"{STEP_S[ranks]} s"}
    for name, parents in (("Direct links", dict.fromkeys(range(1, ranks), 0)), ("Tree", parents_of(machines, fan_out))):
        total_s = measure_messages_s(roles, parents, wake_s) + decision_s
        row[name] = f"{1e3 * total_s:.1f} ms, {total_s / STEP_S[ranks]:.1%}"
    return row


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fan-out", type=int, default=FAN_OUT, help="Machines directly below each machine.")
    args = parser.parse_args()
    raise_limit()
    wake_s = measure_wake_s()
    decision_s = measure_decision_s()
    jobs = product(STEP_S, ("FSDP2", "HSDP"))
    rows = print_table(row_of(ranks, split, wake_s, decision_s, args.fan_out) for ranks, split in jobs)
    print(f"\nA message wakes a process in {1e3 * wake_s:.2f} ms, and rank 0 decides in {1e3 * decision_s:.2f} ms.")
    write("round_trip", circumstances() | {"wake_s": wake_s, "decision_s": decision_s, "rows": rows}, quiet=True)


if __name__ == "__main__":
    main()
