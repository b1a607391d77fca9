"""The environment that `atoll run` gives a script: its options, its folders, and whether its machine is borrowed."""

import os
from pathlib import Path

ATTACH = "ATOLL_ATTACH"
"""Environment variable with the number of the train() or fit() call that joins the run; usually 1. If it is empty,
Atoll does not attach to Trainers. `atoll.join` removes it, so that no other Trainer joins a second time."""

# These environment variables carry --private-data, --data-weight, --divide-by, --no-verify-data and --gpu-buffer-limit.
PRIVATE_DATA = "ATOLL_PRIVATE_DATA"
DATA_WEIGHT = "ATOLL_DATA_WEIGHT"
DIVIDE_BY = "ATOLL_DIVIDE_BY"
NO_VERIFY_DATA = "ATOLL_NO_VERIFY_DATA"
GPU_BUFFER_LIMIT = "ATOLL_GPU_BUFFER_LIMIT"

OWN_GPUS = "ATOLL_OWN_GPUS"
"""Environment variable with this learner's share of the GPUs, such as "CUDA_VISIBLE_DEVICES=2,3"."""
LENDER = "ATOLL_LENDER"
"""Environment variable with the PID of `atoll run --when-idle`."""
OWN_SYNCER = "ATOLL_OWN_SYNCER"
"""Environment variable with the address of the syncer that the same `atoll run` has started."""


def is_own_syncer(addresses: str) -> bool:
    """Return whether `addresses` lead only to this machine's syncer. A loopback address may also lead to a tunnel."""
    return addresses == os.environ.get(OWN_SYNCER)


def lender_pid() -> int:
    """Return the PID of the `atoll run --when-idle` that started this script.

    The result is 0 if there is none, or if this process cannot see it, as from within a container.
    """
    text = os.environ.get(LENDER, "")
    return int(text) if text.isdecimal() and os.path.exists(f"/proc/{text}") else 0


def own_folder(folder: str | os.PathLike[str], name: str) -> str:
    """Return `folder/name`, or `folder` unchanged if it or its parent is already called `name`."""
    if name in Path(folder).parts[-2:]:
        return os.fspath(folder)
    return os.path.join(folder, name)


def verifies_data() -> bool:
    """Return whether the run compares this learner's data, as it does without `--no-verify-data`."""
    return not os.environ.get(NO_VERIFY_DATA)


def shares_data() -> bool:
    """Return whether the run divides this learner's data, as it does without `--private-data`."""
    return not os.environ.get(PRIVATE_DATA)
