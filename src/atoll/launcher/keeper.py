"""Runs one command for the launcher, and leaves none of its processes behind.

    python -I keeper.py PIPE GRACE_S COMMAND...

`torchrun` and its like start processes in sessions of their own, which survive them and hold their GPUs. The keeper is
the subreaper of everything below it, so orphans become its children, and it ends them when the command has ended. The
launcher holds the other end of PIPE: if that closes, however the launcher died, the keeper ends the command too.

It imports only the standard library, because one keeper runs beside every process.
"""

import contextlib
import ctypes
import os
import select
import signal
import sys
import time

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
REST_S = 3.0
"""Seconds that processes have to end by themselves after the command has."""
ABANDONED_S = 10.0
"""Longest time for a shutdown after the launcher has died, because a new one may need the GPUs."""
POLL_S = 0.05
SHELLS = ("sh", "bash", "dash", "zsh", "ksh", "fish", "busybox")
UPLOADER = b"atoll-upload\n"
"""Process name of an agent that uploads after its learner has yielded. It ends with the launcher by itself."""


def _prctl(option: int, value: int) -> None:
    if hasattr(libc := ctypes.CDLL(None), "prctl"):  # macOS lacks this call, so orphans can survive there
        libc.prctl(option, value, 0, 0, 0)


def become_subreaper() -> None:
    """Make orphaned descendants children of this process."""
    _prctl(PR_SET_CHILD_SUBREAPER, 1)


def die_with_parent(parent: int) -> None:
    """End this process when its parent dies."""
    _prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)


def all_children() -> dict[int, list[int]]:
    """Return the children of every process on this machine."""
    children: dict[int, list[int]] = {}
    for pid, parent, state in _processes_in_proc() if os.path.isdir("/proc") else _processes_by_ps():
        if not state.startswith(b"Z"):
            children.setdefault(int(parent), []).append(int(pid))
    return children


def _processes_in_proc() -> list[list[bytes]]:
    """Return the PID, parent and state of each process."""
    found = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError), open(f"/proc/{name}/stat", "rb") as file:
            # The process name, in brackets, may contain any character.
            state, parent = file.read().rpartition(b")")[2].split()[:2]
            found.append([name.encode(), parent, state])
    return found


def _processes_by_ps() -> list[list[bytes]]:
    import subprocess

    with subprocess.Popen(["ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "stat="], stdout=subprocess.PIPE) as ps:
        return [row for row in map(bytes.split, ps.communicate()[0].splitlines()) if int(row[0]) != ps.pid]


def is_uploader(pid: int) -> bool:
    """Return whether a process is an agent that outlives its learner."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/comm", "rb") as file:
        return file.read() == UPLOADER
    return False


def descendants(ancestor: int, *, uploaders: bool = False) -> list[int]:
    """Return the PIDs of all processes below `ancestor`, by default without the agents that outlive their learners."""
    children = all_children()
    found = []
    todo = [ancestor]
    while todo:
        below = children.get(todo.pop(), [])
        found += below
        todo += below
    return found if uploaders else [pid for pid in found if not is_uploader(pid)]


def end_descendants(wait_s: float, spared: frozenset[int] = frozenset(), *, uploaders: bool = False) -> None:
    """End all processes below this one: with SIGTERM, and after `wait_s` seconds with SIGKILL."""
    number = signal.SIGTERM
    kill_at_s = time.monotonic() + wait_s
    signaled: set[int] = set()
    while remaining := [pid for pid in descendants(os.getpid(), uploaders=uploaders) if pid not in spared]:
        if time.monotonic() >= kill_at_s and number != signal.SIGKILL:
            number = signal.SIGKILL
            signaled = set()
        for pid in set(remaining) - signaled:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        signaled.update(remaining)
        reap()
        time.sleep(POLL_S)


def reap() -> dict[int, int]:
    """Collect ended children. Returns the exit status by PID."""
    ended = {}
    with contextlib.suppress(ChildProcessError):
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                break
            ended[pid] = os.waitstatus_to_exitcode(status)
    return ended


def start(command: list[str]) -> int:
    """Start the command and return its PID."""
    keeper = os.getpid()
    pid = os.fork()
    if pid:
        return pid
    die_with_parent(keeper)
    try:
        os.execvp(command[0], command)
    except OSError as error:
        print(f"atoll: {command[0]!r} cannot be started: {error.strerror}", file=sys.stderr, flush=True)
        os._exit(127)


class Stop:
    """Gives the script its full time to shut down, also if a wrapper stands between it and the keeper.

    Its own children get no signal before that, because a data loader's workers would die in the middle of its step.
    """

    def __init__(self, grace_s: float) -> None:
        self._grace_s = grace_s
        self._until_s = 0.0
        self._signaled: set[int] = set()

    def send(self, pid: int, number: int) -> None:
        """Signal a process. A shell does not pass signals on, so its children get them too."""
        self._until_s = self._until_s or time.monotonic() + self._grace_s
        below = all_children().get(pid, []) if is_shell(pid) else []
        self._signaled.add(pid)
        forward(pid, number)
        for child in below:
            self.send(child, number)

    def wait_for_orphans(self) -> None:
        """After a signal has ended the command, let the processes that it left behind shut down."""
        while time.monotonic() < self._until_s and descendants(os.getpid()):
            for pid in set(all_children().get(os.getpid(), [])) - self._signaled:
                self.send(pid, signal.SIGTERM)
            reap()
            time.sleep(POLL_S)


def is_shell(pid: int) -> bool:
    """Return whether a process is a shell. Its name would be that of its script, so this looks at its program."""
    try:
        return os.path.basename(os.readlink(f"/proc/{pid}/exe")) in SHELLS
    except OSError:
        return False


def main(pipe: int, grace_s: float, command: list[str]) -> int:
    """Return the exit status of the command, or 128 plus the number of the signal that ended it."""
    become_subreaper()
    child = start(command)
    wake, woken = os.pipe()
    os.set_blocking(woken, False)
    signal.set_wakeup_fd(woken)
    signal.signal(signal.SIGCHLD, lambda number, frame: None)
    stop = Stop(grace_s)
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda number, frame: stop.send(child, number))
    kill_at_s = None
    while True:
        ended = reap()
        if child in ended:
            break
        timeout_s = None if kill_at_s is None else max(0.0, kill_at_s - time.monotonic())
        if timeout_s == 0.0:
            forward(child, signal.SIGKILL)
        ready = select.select([wake] if kill_at_s else [wake, pipe], [], [], timeout_s or None)[0]
        if wake in ready:
            os.read(wake, 4096)
        if pipe in ready:  # the launcher is gone
            grace_s = min(grace_s, ABANDONED_S)
            kill_at_s = time.monotonic() + grace_s
            stop = Stop(grace_s)
            stop.send(child, signal.SIGTERM)
    stop.wait_for_orphans()
    end_descendants(REST_S)
    code = ended[child]
    return code if code >= 0 else 128 - code


def forward(child: int, number: int) -> None:
    """Send a signal to the command."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(child, number)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), float(sys.argv[2]), sys.argv[3:]))
