"""`atoll COMMAND`: finds the command, and turns errors into an exit status.

Exit status: 0 success, 1 the run failed, 2 bad input (explained in one line), 3 a learner diverged, 130 interrupted.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable, Mapping, Sequence

from atoll.common.stdio import settle, silence
from atoll.common.version import __version__
from atoll.errors import AtollError, DivergedError, RunError, check_assertions

COMMANDS = {
    "run": ("atoll.cli.run", "train a script with learners on this machine, and let others join"),
    "syncer": ("atoll.cli.syncer", "start only a syncer, for learners in other terminals or on other machines"),
    "shard": ("atoll.cli.shard", "store and merge a part of a large model for a syncer"),
    "ticket": ("atoll.cli.ticket", "add, list or revoke the join tickets of other sites"),
    "stop": ("atoll.cli.stop", "end or pause a run from another terminal"),
    "reclaim": ("atoll.cli.reclaim", "take this machine back from `atoll run --when-idle`, or lend it again"),
    "set": ("atoll.cli.set", "change settings of a run in progress: length, outer rates, quorum, grace"),
    "status": ("atoll.cli.status", "show learners, the current slot and warnings"),
    "dashboard": ("atoll.cli.dashboard", "show runs in a browser, live or afterwards, or save the page as a file"),
    "track": ("atoll.cli.track", "log the metrics of a run to Weights & Biases or TensorBoard"),
    "pull": ("atoll.cli.pull", "save the merged model of a run in progress, once or regularly"),
    "export": ("atoll.cli.export", "write the model as a folder for Hugging Face's from_pretrained"),
    "doctor": ("atoll.cli.doctor", "check whether this machine and its network are ready for a run"),
    "chaos": ("atoll.cli.chaos", "kill and disconnect parts of your own run, and show what that costs"),
    "backup": ("atoll.cli.backup", "copy a run in progress, so that it can be resumed from the copy"),
    "rollback": ("atoll.cli.rollback", "list the checkpoints of a run, or return a paused run to one"),
    "plan": ("atoll.cli.plan", "predict speed, time and cost for your sites, and recommend settings"),
}
LASTING = frozenset({"run", "syncer", "shard", "pull", "track"})
"""Commands that continue even if their output can no longer be written."""
EXIT_BAD_INPUT = 2
EXIT_DIVERGED = 3
EXIT_INTERRUPTED = 130


def usage() -> str:
    """Return the text of `atoll --help`."""
    about = "Train one model on machines that are far apart, unequal and unreliable.\n\n"
    return usage_of("atoll", {name: text for name, (_, text) in COMMANDS.items()}, about)


def usage_of(program: str, commands: Mapping[str, str], about: str = "") -> str:
    """Return the `--help` of a program with several commands, given as name -> description."""
    rows = "\n".join(f"  {name:<10}{text}" for name, text in commands.items())
    return (
        f"usage: {program} COMMAND [OPTIONS]\n\n{about}commands:\n{rows}\n\n"
        f"`{program} COMMAND --help` lists the options of a command.\n"
    )


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit status."""
    words = list(sys.argv[1:] if argv is None else argv)
    if argv is None:
        settle(lasting=bool(words) and words[0] in LASTING)
    return run_command(command, words)


def run_command(command: Callable[[Sequence[str]], int], words: Sequence[str]) -> int:
    """Return the exit status of `command(words)`. Errors that users can fix are printed in one line."""
    try:
        check_assertions()
        code = command(words)
        sys.stdout.flush()
    except DivergedError as error:
        _print_error(error)
        return EXIT_DIVERGED
    except AtollError as error:
        _print_error(error)
        return EXIT_BAD_INPUT
    except KeyboardInterrupt:
        print("atoll: interrupted", file=sys.stderr)
        return EXIT_INTERRUPTED
    except BrokenPipeError:
        silence(sys.stdout)
        return EXIT_INTERRUPTED
    except OSError as error:  # an unusable path that no command checks: too long, unreadable, a circular link
        if error.filename is None:
            raise
        _print_error(RunError(f"{error.filename}: {error.strerror}; fix the path, or give another one"))
        return EXIT_BAD_INPUT
    return code


def _print_error(error: AtollError) -> None:
    """Print an error in one line, even if it quotes a path or value with several."""
    print("atoll:", " ".join(str(error).splitlines()), file=sys.stderr)


def command(words: Sequence[str]) -> int:
    """Run a command by name and return its exit status."""
    if not words or words[0] in ("-h", "--help", "help"):
        print(usage(), end="")
        return 0 if words else EXIT_BAD_INPUT
    if words[0] in ("--version", "-V"):
        print(f"atoll {__version__}")
        return 0
    name, *rest = words
    if name not in COMMANDS:
        print(f"atoll: command {name!r} is unknown; use one of {', '.join(COMMANDS)}", file=sys.stderr)
        return EXIT_BAD_INPUT
    if name != "run":  # its scripts may want this log
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # errors arrive as statuses, and strangers could fill the disk
    code: int = importlib.import_module(COMMANDS[name][0]).main(rest)
    return code


if __name__ == "__main__":
    sys.exit(main())
