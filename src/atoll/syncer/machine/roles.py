"""The roles of a syncer process: leading, standing by, paused and over (R13, R50).

The role follows from the run's store alone, so every machine can run the same command. There is no election. Even a
takeover from a live leader is safe, because the new term makes its next commit fail.

A process reads the store in a fixed order: the term; once its holder is gone, the tape and the term again; and last
the pause. `atoll pause` takes a term after it has stored the pause, so a pause that the process has missed fences it.

`handle` returns actions in order. The last one asks for the next event, unless a signal interrupts it. If any action
finds the store unreachable, the rest are dropped, and the next event is StoreFailed.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import assert_never

from atoll.common.state_machine import Wake
from atoll.syncer.machine.signs import Sign, SignWatch

RETURN_S = 10.0
"""Time in which the sites of a paused run reconnect. They wait without a limit, so none may miss the run's end."""
RETRY_S = 1.0
EXIT_PAUSED = 1


class Role(Enum):
    """The duty of a syncer process."""

    UNDECIDED = auto()
    """Hold all calls until the store has been read."""
    STANDING_BY = auto()
    """Close the ports, so that sites and proxies try the next address."""
    PAUSED = auto()
    """Make sites wait, until `atoll resume`."""
    OVER = auto()
    """Send sites away."""
    LEADING = auto()
    """Hold the term, and merge."""


class TermEnd(Enum):
    """The orderly ends of a term."""

    OVER = auto()
    PAUSED = auto()
    """The model is saved, after `atoll pause` or a signal."""
    ROLLED_BACK = auto()
    """The run has returned to a checkpoint, which the next term loads."""


class Presence(Enum):
    """How a process without the term shows up in the store, for the status and the owner's commands."""

    STANDBY = auto()
    """It will replace a leader."""
    IDLE = auto()
    """It will lead as soon as the run may continue."""


# ------------------------------------------------------------ events


@dataclass(frozen=True, slots=True)
class TermRead:
    """The answer to ReadTerm."""

    sign: Sign


@dataclass(frozen=True, slots=True)
class TapeRead:
    """The answer to ReadTape."""

    is_over: bool


@dataclass(frozen=True, slots=True)
class PauseRead:
    """The answer to ReadPause."""

    is_paused: bool


@dataclass(frozen=True, slots=True)
class TermBegan:
    """The answer to TakeTerm: learners can join."""


@dataclass(frozen=True, slots=True)
class TermEnded:
    """The answer to Lead. `signal_status` is the exit status that a signal has asked for meanwhile."""

    end: TermEnd
    term: int
    signal_status: int | None = None


@dataclass(frozen=True, slots=True)
class TermLost:
    """Another process has taken the term first, or a later one."""


@dataclass(frozen=True, slots=True)
class StoreFailed:
    """A request to the store has failed."""


@dataclass(frozen=True, slots=True)
class Signaled:
    """A signal has arrived outside of a term."""

    exit_status: int


RoleEvent = Wake | TermRead | TapeRead | PauseRead | TermBegan | TermEnded | TermLost | StoreFailed | Signaled

# ------------------------------------------------------------ actions without an answer


@dataclass(frozen=True, slots=True)
class Enter:
    """Take a role without the term, or take it anew because a command has changed the run."""

    role: Role
    leader: Sign | None = None
    """The syncer for which a standby waits; None if a command holds the term, or the store fails."""


@dataclass(frozen=True, slots=True)
class Answer:
    """Refuse sites as this role requires. It is repeated, because another syncer may still hold the port."""

    role: Role


@dataclass(frozen=True, slots=True)
class Announce:
    """Write the heartbeat of a presence."""

    presence: Presence


@dataclass(frozen=True, slots=True)
class Withdraw:
    """Remove a presence. After a takeover, the status must miss the standby until another one waits."""

    presence: Presence
    is_takeover: bool = False


@dataclass(frozen=True, slots=True)
class CheckRaces:
    """Exit unless the store lets only one of several syncers take a term."""


@dataclass(frozen=True, slots=True)
class Release:
    """Give up the term, so that no successor waits, and write the summary."""

    end: TermEnd


# ------------------------------------------------------------ actions that ask for the next event


@dataclass(frozen=True, slots=True)
class ReadTerm:
    """Read the newest term. `known` is one that exists, or 0."""

    known: int


@dataclass(frozen=True, slots=True)
class ReadTape:
    """Read whether the run is over."""


@dataclass(frozen=True, slots=True)
class ReadPause:
    """Read whether the owner holds the run."""


@dataclass(frozen=True, slots=True)
class TakeTerm:
    """Take the very next term, so that only one of several standbys succeeds. `previous` is None for a new run."""

    previous: Sign | None


@dataclass(frozen=True, slots=True)
class Lead:
    """Serve the run until the term ends."""


@dataclass(frozen=True, slots=True)
class Sleep:
    """Answer with Wake."""

    duration_s: float


@dataclass(frozen=True, slots=True)
class Exit:
    """End the process. Status 0 means that the run is over."""

    status: int


Effect = Enter | Answer | Announce | Withdraw | CheckRaces | Release
Request = ReadTerm | ReadTape | ReadPause | TakeTerm | Lead | Sleep
RoleAction = Effect | Request | Exit


@dataclass(frozen=True, slots=True, kw_only=True)
class RoleOptions:
    """The timing of a syncer process, and what it knows at its start."""

    poll_s: float
    quiet_s: float
    """Silence after which the holder of a term counts as gone."""
    heartbeat_s: float
    """Time between two heartbeats of a presence."""
    is_new_run: bool = False
    stays: bool = False
    """Whether to keep running once the run is over, as with `--service`."""
    is_stopping: bool = False
    """Whether it only ends the run, for `atoll stop`. It then gives way to a pause."""
    has_waiting_sites: bool = False
    """Whether sites may still be waiting in an earlier pause."""


class Roles:
    """The state machine of one syncer process. Its first event is Wake."""

    def __init__(self, options: RoleOptions) -> None:
        self._options = options
        self.role = Role.UNDECIDED
        self._is_new_run = options.is_new_run
        self._signs = SignWatch(options.quiet_s)
        self._asked_s = 0.0
        self._sign_of_tape: Sign | None = None
        """The sign at which the tape was read. Only a holder can change the tape, so it is read once per sign."""
        self._is_over = False
        self._entered: tuple[Role, int] | None = None
        """The role and the term of the last Enter."""
        self._presences: set[Presence] = set()
        self._heartbeat_due_s = 0.0
        self._has_seen_leader = False
        """Whether it stands by for a live syncer. One that was merely restarted was never the run's standby."""
        self._has_checked_races = False
        self._has_waiting_sites = options.has_waiting_sites
        self._sites_back_s = 0.0
        """Time by which the sites of the last pause have reconnected."""

    @property
    def has_found_its_role(self) -> bool:
        """Whether it waits for the owner or for a live leader, and no longer for the store or a silent term."""
        is_standby = self.role is Role.STANDING_BY and self._signs.has_seen_heartbeat
        return is_standby or self.role in (Role.PAUSED, Role.OVER)

    def handle(self, event: RoleEvent, *, now_s: float) -> list[RoleAction]:
        """Return the actions that follow from an event."""
        match event:
            case Wake():
                return self._on_wake(now_s)
            case TermRead():
                return self._on_term(event.sign, now_s)
            case TapeRead():
                self._sign_of_tape = self._signs.sign
                self._is_over = event.is_over
                return self._read_term(now_s)  # The holder may have recovered during that slow read.
            case PauseRead():
                return self._on_pause(now_s) if event.is_paused else self._take_term(self._signs.sign)
            case TermBegan() | TermEnded() | TermLost():
                return self._on_own_term(event, now_s)
            case StoreFailed():
                return self._on_store_failure(now_s)
            case Signaled():
                return self._exit(event.exit_status)
            case _:
                assert_never(event)

    # ------------------------------------------------------------ without the term

    def _on_wake(self, now_s: float) -> list[RoleAction]:
        if self._is_new_run:
            self._is_new_run = False
            return self._take_term(None)
        if self.role is Role.OVER and not self._options.stays:
            return self._exit(0)
        return self._read_term(now_s)

    def _read_term(self, now_s: float) -> list[RoleAction]:
        self._asked_s = now_s
        return [ReadTerm(self._signs.sign.term)]

    def _on_term(self, sign: Sign, now_s: float) -> list[RoleAction]:
        self._signs.record_sign(sign, self._asked_s, now_s)
        if not self._signs.is_gone:
            return self._on_command(now_s) if sign.is_command else self._on_leader(sign, now_s)
        if sign != self._sign_of_tape:
            return [ReadTape()]
        return self._on_over(now_s) if self._is_over else [ReadPause()]

    def _on_leader(self, leader: Sign, now_s: float) -> list[RoleAction]:
        actions = self._enter(Role.STANDING_BY, leader)
        if self._signs.has_seen_heartbeat:
            self._has_seen_leader = True
            if not self._has_checked_races:
                self._has_checked_races = True
                actions.append(CheckRaces())
        return [*actions, *self._wait(Presence.STANDBY, now_s)]

    def _on_command(self, now_s: float) -> list[RoleAction]:
        """Keep the role until the command is done, so that the sites of a paused run keep their answer."""
        if self.role in (Role.PAUSED, Role.OVER):
            return self._wait(Presence.IDLE, now_s)
        return [*self._enter(Role.STANDING_BY), *self._wait(Presence.IDLE, now_s)]

    def _on_pause(self, now_s: float) -> list[RoleAction]:
        if self._options.is_stopping:
            return self._exit(EXIT_PAUSED)
        self._has_waiting_sites = True
        return [*self._enter(Role.PAUSED), *self._wait(Presence.IDLE, now_s)]

    def _on_over(self, now_s: float) -> list[RoleAction]:
        actions = self._enter(Role.OVER)
        if self._options.stays:
            return [*actions, *self._wait(Presence.IDLE, now_s)]
        if now_s < self._sites_back_s:
            return [*actions, Answer(Role.OVER), Sleep(self._sites_back_s - now_s)]
        return [*actions, *self._exit(0)]

    def _on_store_failure(self, now_s: float) -> list[RoleAction]:
        """Stand by. Another syncer may reach the store, and continue a run that this one still takes for paused."""
        self._signs.store_failed()
        self._has_checked_races = False  # The check may have been dropped.
        return [*self._enter(Role.STANDING_BY), Sleep(RETRY_S)]

    def _enter(self, role: Role, leader: Sign | None = None) -> list[RoleAction]:
        self.role = role
        entered = (role, self._signs.sign.term)
        if entered == self._entered:
            return []
        self._entered = entered
        self._heartbeat_due_s = 0.0
        return [Enter(role, leader)]

    def _wait(self, presence: Presence, now_s: float) -> list[RoleAction]:
        """Wait for the next poll, after a heartbeat if one is due."""
        actions: list[RoleAction] = []
        if now_s >= self._heartbeat_due_s:
            self._heartbeat_due_s = now_s + self._options.heartbeat_s
            actions.append(self._announce(presence))
            if self.role in (Role.PAUSED, Role.OVER):
                actions.append(Answer(self.role))
        return [*actions, Sleep(self._options.poll_s)]

    def _announce(self, presence: Presence) -> Announce:
        self._presences.add(presence)
        if presence is Presence.IDLE:
            self._has_seen_leader = False  # Leading after a pause is no takeover.
        return Announce(presence)

    def _withdraw(self, *, is_takeover: bool) -> list[RoleAction]:
        actions: list[RoleAction] = []
        if Presence.IDLE in self._presences:
            actions.append(Withdraw(Presence.IDLE))
        if Presence.STANDBY in self._presences:
            actions.append(Withdraw(Presence.STANDBY, is_takeover))
        self._presences.clear()
        self._has_seen_leader = False
        return actions

    def _exit(self, status: int) -> list[RoleAction]:
        return [*self._withdraw(is_takeover=False), Exit(status)]

    # ------------------------------------------------------------ with the term

    def _take_term(self, previous: Sign | None) -> list[RoleAction]:
        self.role = Role.LEADING
        self._entered = None
        return [TakeTerm(previous)]

    def _on_own_term(self, event: TermBegan | TermEnded | TermLost, now_s: float) -> list[RoleAction]:
        match event:
            case TermBegan():
                if self._has_waiting_sites:
                    self._has_waiting_sites = False
                    self._sites_back_s = now_s + RETURN_S
                return [*self._withdraw(is_takeover=self._has_seen_leader), Lead()]
            case TermEnded():
                self.role = Role.UNDECIDED
                return self._after_term(event, now_s)
            case TermLost():
                self.role = Role.UNDECIDED
                return self._read_term(now_s)

    def _after_term(self, event: TermEnded, now_s: float) -> list[RoleAction]:
        release = Release(event.end)
        is_over = event.end is TermEnd.OVER
        if event.signal_status is not None:  # The ports close first, because a standby on this machine may need them.
            return [Enter(Role.STANDING_BY), release, *self._exit(0 if is_over else event.signal_status)]
        if event.end is TermEnd.ROLLED_BACK:  # After a release, a standby could replace this healthy leader.
            return self._take_term(Sign(event.term))
        if is_over and not self._options.stays:
            if now_s >= self._sites_back_s:
                return [release, *self._exit(0)]
            return [release, *self._on_over(now_s)]
        # The presence comes first, so that no command finds the run without a syncer in between.
        return [self._announce(Presence.IDLE), release, *self._read_term(now_s)]
