"""A greater length on the command line extends an existing run."""

from pathlib import Path

from atoll.cli.continuation import greater_length
from atoll.launcher.options import RunOptions
from atoll.protocol.config import Length
from tests.support.checkpointed_run import Run


def test_more_steps__extend_the_run(tmp_path: Path) -> None:
    run = Run(tmp_path / "run")
    run.train(1, 2)
    assert greater_length(RunOptions(steps=48_000), run.path) == Length(steps=48_000)
    assert greater_length(RunOptions(), run.path) is None
