"""The groups of `make slow`. As a script, this file prints their names for the Makefile and the nightly workflow."""

from pathlib import PurePath

FOLDERS = (
    "benchmarks",
    "cases",
    "end_to_end",
    "end_to_end/nodes",
    "end_to_end/ranks",
    "end_to_end/wan",
    "examples",
    "fake_gpu",
    "fake_gpu/contract",
    "integrations",
    "integrations/attach",
    "integrations/contract",
    "integrations/jobs",
    "integrations/large",
    "integrations/programs",
    "launcher",
    "launcher/buckets",
    "learner",
    "simulation",
)
"""Each of these folders is a group. Give a subfolder its own before a group takes 15 minutes on two cores."""
REST = "rest"
"""The group of all other folders."""
GROUPS = (*(folder.replace("/", "-") for folder in FOLDERS), REST)


def group_of(file: PurePath) -> str:
    """Return the group of a path within tests/: that of the innermost folder which has one."""
    for folder in file.parents:
        if folder.as_posix() in FOLDERS:
            return "-".join(folder.parts)
    return REST


if __name__ == "__main__":
    print(*GROUPS)
