"""`atoll COMMAND`: finds the command, and turns errors into an exit status.

Exit status: 0 success, 1 the run failed, 2 bad input (explained in one line), 3 a learner diverged, 130 interrupted.
"""

import importlib
import os
import sys
from collections.abc import Callable, Sequence

import click

from atoll.common.files.store_errors import describe_error, is_temporary, remedy_for
from atoll.common.foreign_text import WITH_TICKET
from atoll.common.stdio import make_streams_safe, outlive_notices, silence
from atoll.common.version import __version__
from atoll.errors import EXIT_BAD_INPUT, AtollError, ConfigError, DivergedError, RunError, check_assertions

EVERYDAY_COMMANDS = {
    "run": "Train a script with learners on this machine, and let others join.",
    "compare": "Find out what your recipe loses on several sites.",
    "status": "Show whether a run is healthy, here or at any site.",
    "dashboard": "Show runs in a browser, or save the page as a file.",
    "eval": "Evaluate the merged model with your command, on any machine.",
    "export": "Save the merged model as safetensors or for Hugging Face.",
    "pause": "Pause a run and all its sites, until `atoll resume`.",
    "resume": "Continue a paused run, or change its plan.",
    "stop": "End a run early and for good.",
    "ticket": "Add, list or revoke the join tickets of other sites.",
    "reclaim": "Take this machine back from `atoll run --when-idle`.",
    "doctor": "Check whether this machine and its network are ready.",
}
OTHER_COMMANDS = {
    "syncer": "Start only a syncer, for learners that you start elsewhere.",
    "set": "Change the length or other settings of a run.",
    "rollback": "List the checkpoints of a run, or return to one.",
    "fork": "Copy a checkpoint of a run into an independent run.",
    "track": "Log the metrics of a run to Weights & Biases or TensorBoard.",
    "chaos": "Inject faults into your own run, and show what they cost.",
    "shard": "Add a machine to the syncer of a very large model.",
}
COMMANDS = EVERYDAY_COMMANDS | OTHER_COMMANDS
"""Summary of each command. The command NAME is `main` in cli/NAME.py."""
LONG_RUNNING = frozenset({"run", "compare", "syncer", "shard", "eval", "export", "track"})
"""Commands that continue even if their output can no longer be written."""
CONTEXT_SETTINGS = {"help_option_names": ["-h", "--help"], "max_content_width": 120}
EXIT_DIVERGED = 3
EXIT_INTERRUPTED = 130


class LazyGroup(click.Group):
    """Lists placeholders and imports only the chosen command, so that help and completion start fast."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name, _, rest = super().resolve_command(ctx, args)
        # Turn gRPC's log off, or strangers who connect could fill the disk.
        # Commands that start the user's scripts are an exception, because those would inherit the setting.
        if name not in ("run", "compare"):
            os.environ.setdefault("GRPC_VERBOSITY", "NONE")
        command = None if name is None else importlib.import_module(f"atoll.cli.{name}").main
        return name, command, rest

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, commands in (("Everyday commands", EVERYDAY_COMMANDS), ("Other commands", OTHER_COMMANDS)):
            with formatter.section(title):
                formatter.write_dl(list(commands.items()))


@click.group(
    cls=LazyGroup,
    commands=[click.Command(name, short_help=text) for name, text in COMMANDS.items()],
    context_settings=CONTEXT_SETTINGS,
)
@click.version_option(__version__, "-V", "--version", message="atoll %(version)s")
def atoll() -> None:
    """Train one model on machines that are far apart, unequal and unreliable.

    Put `atoll run` before your usual command. It prints how the other sites join:

    \b
        atoll run --run runs/first -- torchrun ...
    """


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit status."""
    if os.environ.get("_ATOLL_COMPLETE"):
        atoll.main(prog_name="atoll")  # click answers the shell and exits
    words = list(sys.argv[1:] if argv is None else argv)
    if argv is None:
        outlive_notices()
        make_streams_safe(is_long_running=bool(words) and words[0] in LONG_RUNNING)
    return run_command(_invoke, words)


def _invoke(words: Sequence[str]) -> int:
    """Run a command without click's `main`, which would turn a closed pipe into status 1, meaning a failed run."""
    context = atoll.make_context("atoll", list(words))
    exit_status: int = atoll.invoke(context)
    return exit_status


def run_command(command: Callable[[Sequence[str]], int], words: Sequence[str]) -> int:
    """Return the exit status of `command(words)`. Errors that users can fix are printed in one line."""
    try:
        check_assertions()
        exit_status = command(words)
        sys.stdout.flush()
    except click.exceptions.Exit as end:  # --help and --version end here
        return end.exit_code
    except click.UsageError as error:
        _print_usage_error(error)
        return EXIT_BAD_INPUT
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
    except OSError as error:  # The store fails, or no command has checked a path that is too long or unreadable.
        if error.filename is None and not is_temporary(error):
            raise
        remedy = remedy_for(error, "fix the path, or give another one")
        _print_error(RunError(f"{describe_error(error)}; {remedy}"))
        return EXIT_BAD_INPUT
    return exit_status


def _print_error(error: AtollError) -> None:
    """Print an error in one line, even if it quotes a value with several. A misplaced ticket stays secret."""
    line = " ".join(str(error).splitlines())
    print("atoll:", WITH_TICKET.sub("TICKET", line), file=sys.stderr)


def _print_usage_error(error: click.UsageError) -> None:
    if isinstance(error, click.exceptions.NoArgsIsHelpError):
        error.show()
        return
    remedy = f" See `{error.ctx.command_path} --help`." if error.ctx else ""
    _print_error(ConfigError(error.format_message() + remedy))


if __name__ == "__main__":
    sys.exit(main())
