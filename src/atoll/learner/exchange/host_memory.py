"""The host memory that a learner needs at its peak, and its check at `join`.

Most buffers take their pages at first use. Without the check, the kernel would kill a job in the middle of training, or
at the run's last update, which comes in fp32 and so doubles the anchors.
"""

import platform

from atoll.common.host.memory_limits import free_memory, gib
from atoll.errors import JoinError
from atoll.protocol.config import RunConfig
from atoll.protocol.site_link.shared_memory import plan_of
from atoll.tensors.layout import Layout


def single_process_bytes(layout: Layout, settings: RunConfig) -> int:
    """Return the agent's memory, the final anchors, and the one fragment that the plain path holds in fp32."""
    fp32_bytes = layout.payload_sizes("fp32")
    return plan_of(layout, settings).total_bytes + sum(fp32_bytes) + max(fp32_bytes)


def check_host_memory(needed_bytes: int) -> None:
    """Raise JoinError unless this machine, or this job's container, has that much memory left."""
    memory = free_memory()
    if memory is not None and memory.free_bytes < needed_bytes:
        raise JoinError(
            f"this learner needs {gib(needed_bytes)} of extra host memory on {platform.node()}, and {memory.where} has "
            f"{gib(memory.free_bytes)} left; give it more, or train a smaller part of the model"
        )


def check_single_process(layout: Layout, settings: RunConfig) -> int:
    """Check the memory of a learner that has one process, and return its size in bytes."""
    needed_bytes = single_process_bytes(layout, settings)
    check_host_memory(needed_bytes)
    return needed_bytes
