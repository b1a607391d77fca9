"""Connects to the syncer: starts the agent process and waits until the syncer has granted a session."""

from __future__ import annotations

import logging
import time
from typing import Any, NamedTuple

from atoll.common.script_events import Ending, report_end
from atoll.errors import (
    AtollError,
    CannotStartError,
    ConfigError,
    JoinError,
    RefusedError,
    RunOverError,
    SyncerGoneError,
)
from atoll.learner.process.agent_client import AgentClient
from atoll.learner.step_timers import Timers
from atoll.protocol.agent_messages import MessageReceived, StreamLost
from atoll.protocol.agent_pipe import Setup
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import RefusalKind, Refuse, Welcome
from atoll.protocol.shared_memory import plan_of
from atoll.tensors.layout import Layout, make_layout

_log = logging.getLogger("atoll")
QUIET_S = 5.0
"""Seconds without a reply before `join` logs that it is still trying."""


class Connection(NamedTuple):
    """A session that the syncer has granted, and the agent that serves it."""

    setup: Setup
    client: AgentClient
    welcome: Welcome
    events: list[Any]
    """The Welcome and any later messages, for the state machine."""
    settings: RunConfig
    layout: Layout


def connect(setup: Setup, deadline_s: float, timers: Timers) -> Connection:
    """Join the run as `setup` says, until `deadline_s` by time.monotonic(). Raises JoinError with the remedy."""
    client = AgentClient(setup)
    try:
        with timers.timed("parameters"):
            events = _wait_for_welcome(client, setup, deadline_s)
        welcome = events[0].message
        assert isinstance(welcome, Welcome)
        settings = RunConfig.from_dict(dict(welcome.settings))
        layout = make_layout(setup.tensors, settings.fragments)
        client.memory.reserve(plan_of(layout, settings))
    except BaseException:
        client.abandon()
        raise
    return Connection(setup, client, welcome, events, settings, layout)


def run_over(address: str, reason: str) -> RunOverError:
    """Log that nothing is left to do, and return the error that ends the script without a traceback."""
    report_end(Ending.RUN_OVER)
    where = f" at {address}" if address else ""
    error = RunOverError(f"nothing is left to do{where}: {reason}")
    _log.warning("%s", error)
    return error


def _wait_for_welcome(client: AgentClient, setup: Setup, deadline_s: float) -> list[Any]:
    """Return what the agent has received, from the Welcome on."""
    reason = "It has not answered yet"
    logged_reason = None
    quiet_until_s = time.monotonic() + QUIET_S
    while (now_s := time.monotonic()) < deadline_s:
        # The reason can change: a firewall that drops packets is found only after a while.
        if now_s >= quiet_until_s and reason != logged_reason:
            left_s = deadline_s - now_s
            _log.warning("not in the run at %s yet, trying for another %.0f s. %s", setup.address, left_s, reason)
            logged_reason = reason
        wake_s = min(quiet_until_s, deadline_s) if logged_reason is None else deadline_s
        items = client.wait(wake_s - now_s)
        for index, item in enumerate(items):
            if isinstance(item, StreamLost):
                reason = item.reason or reason
            elif isinstance(item, MessageReceived) and isinstance(item.message, Refuse):
                raise _error_of(item.message, setup.address)
            elif isinstance(item, MessageReceived) and isinstance(item.message, Welcome):
                return items[index:]
    raise SyncerGoneError(f"no syncer answers at {setup.address}. {reason}")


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
        case RefusalKind.LAYOUT | RefusalKind.RECIPE | RefusalKind.PROTOCOL:
            return RefusedError(f"the syncer at {address} refused: {refusal.message}")
    return JoinError(f"the syncer at {address} refused: {refusal.message}")
