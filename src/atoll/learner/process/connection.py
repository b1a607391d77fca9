"""Connects to the syncer: starts the agent process and waits until the syncer has granted a session."""

import logging
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any, NamedTuple

from atoll.common.endings import Ending
from atoll.common.script_events import ActivityReporter, report_end
from atoll.common.wait_notice import REPORT_WAIT_AFTER_S
from atoll.errors import (
    AtollError,
    CannotStartError,
    ConfigError,
    JoinError,
    NewPlanError,
    OtherPlanError,
    RefusedError,
    RunOverError,
    SyncerGoneError,
)
from atoll.learner.exchange.step_timers import Timers
from atoll.learner.process.agent_client import AgentClient
from atoll.learner.process.join_wait import JoinWait
from atoll.learner.process.signals import EXIT_TERMINATED, Termination
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import WAITING_REFUSALS, RefusalKind, Refuse, Welcome
from atoll.protocol.site_link.agent_messages import MessageReceived, StreamLost
from atoll.protocol.site_link.agent_pipe import Setup
from atoll.protocol.site_link.shared_memory import plan_of
from atoll.tensors.layout import Layout

_log = logging.getLogger("atoll")
PAUSED_WAKE_S = 0.25
CheckMemory = Callable[[Layout, RunConfig], int]
"""Raises JoinError if a machine of the learner lacks memory. Returns the bytes that this machine needs."""
CheckRanks = Callable[[Termination], None]
"""Contacts a learner's other ranks during a wait without a time limit, and passes their SIGTERM on to the argument."""


def no_other_ranks(termination: Termination) -> None:
    """Do nothing, as the `CheckRanks` of a learner with one process."""


class Connection(NamedTuple):
    """A session that the syncer has granted, and the agent that serves it."""

    setup: Setup
    client: AgentClient
    welcome: Welcome
    events: list[Any]
    """The Welcome and any later messages, for the state machine."""
    settings: RunConfig
    layout: Layout
    host_bytes: int
    """The memory that the learner needs on this machine, at its peak."""


def connect(
    setup: Setup,
    deadline_s: float,
    offline_timeout_s: float,
    timers: Timers,
    check_memory: CheckMemory,
    check_ranks: CheckRanks,
) -> Connection:
    """Join the run as `setup` says, until `deadline_s` by time.monotonic(). Raises JoinError with the remedy."""
    client = AgentClient(setup)
    try:
        with timers.timed("parameters"):
            events = _wait_for_welcome(client, setup, deadline_s, offline_timeout_s, check_ranks)
        welcome = events[0].message
        assert isinstance(welcome, Welcome)
        settings = RunConfig.from_dict(dict(welcome.settings))
        layout = settings.layout_of(setup.tensors)
        host_bytes = check_memory(layout, settings)
        client.memory.reserve(plan_of(layout, settings))
    except BaseException:
        client.abandon()
        raise
    return Connection(setup, client, welcome, events, settings, layout, host_bytes)


def run_over(address: str, reason: str) -> RunOverError:
    """Log that nothing is left to do, and return the error that ends the script without a traceback."""
    report_end(Ending.RUN_OVER)
    where = f" at {address}" if address else ""
    error = RunOverError(f"nothing is left to do{where}: {reason}")
    _log.warning("%s", error)
    return error


def _wait_for_welcome(
    client: AgentClient, setup: Setup, deadline_s: float, offline_timeout_s: float, check_ranks: CheckRanks
) -> list[Any]:
    """Return what the agent has received, from the Welcome on."""
    reason = "It has not answered yet"
    logged_reason = None
    quiet_until_s = time.monotonic() + REPORT_WAIT_AFTER_S
    while (now_s := time.monotonic()) < deadline_s:
        # The reason can change: a firewall that drops packets is found only after a while.
        if now_s >= quiet_until_s and reason != logged_reason:
            left_s = deadline_s - now_s
            _log.warning("not in the run at %s yet, trying for another %.0f s. %s", setup.address, left_s, reason)
            logged_reason = reason
        wake_s = min(quiet_until_s, deadline_s) if logged_reason is None else deadline_s
        items = client.wait(wake_s - now_s)
        events = _from_welcome_on(items, setup)
        if events:
            return events
        for outage in (item for item in items if isinstance(item, StreamLost)):
            if outage.refusal in WAITING_REFUSALS:
                wait = JoinWait(setup.address, offline_timeout_s)
                wait.receive(items, time.monotonic())
                return _wait_through_pause(client, setup, wait, check_ranks)
            reason = outage.reason or reason
    raise SyncerGoneError(f"no syncer answers at {setup.address}. {reason}")


def _wait_through_pause(client: AgentClient, setup: Setup, wait: JoinWait, check_ranks: CheckRanks) -> list[Any]:
    """Wait in a pause or as a spare, and show the launcher that this is no hang. SIGTERM still works."""
    activity = ActivityReporter()
    with closing(Termination()) as termination:
        termination.watch()
        while termination.deadline_ns is None:
            items = client.wait(PAUSED_WAKE_S)
            events = _from_welcome_on(items, setup)
            if events:
                return events
            wait.receive(items, time.monotonic())
            activity.report(was_merged=False)
            check_ranks(termination)
    raise SystemExit(EXIT_TERMINATED)


def _from_welcome_on(items: list[Any], setup: Setup) -> list[Any]:
    """Return the Welcome and all later items, or none without a Welcome. Raises the error of a refusal."""
    for index, item in enumerate(items):
        message = item.message if isinstance(item, MessageReceived) else None
        if isinstance(message, Refuse):
            raise _error_of(message, setup.address)
        if isinstance(message, Welcome):
            return items[index:]
    return []


def _error_of(refusal: Refuse, address: str) -> AtollError:
    """Return the error for a refusal. Its type says whether another start could succeed."""
    match refusal.kind:
        case RefusalKind.FINISHED:
            return run_over(address, refusal.message)
        case RefusalKind.LENGTH:
            return ConfigError(refusal.message)
        case RefusalKind.START:
            return CannotStartError(refusal.message)
        case RefusalKind.TICKET:
            return RefusedError(f"cannot join the run at {address}. {refusal.message}")
        case RefusalKind.TOKEN:
            return JoinError(f"cannot join the run at {address}. {refusal.message}")
        case RefusalKind.NEW_PLAN:
            return NewPlanError(refusal.message)
        case RefusalKind.OTHER_PLAN:
            return OtherPlanError(refusal.message)
        case RefusalKind.LAYOUT | RefusalKind.CHECKPOINT | RefusalKind.PROTOCOL:
            return RefusedError(f"the syncer at {address} refused: {refusal.message}")
    return JoinError(f"the syncer at {address} refused: {refusal.message}")
