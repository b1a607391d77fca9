"""The groups of `make slow`. As a script, this file prints their names for the Makefile and the nightly workflow."""

GROUPS = {
    "tools": ("integrations/test_attach.py", "integrations/test_libraries.py", "integrations/test_slow_sites.py"),
    "nodes": ("launcher/test_two_nodes.py", "end_to_end/test_transfer_processes.py"),
    "ranks": ("end_to_end/test_cluster_jobs.py", "end_to_end/test_ranks.py", "integrations/test_sharded.py"),
    "clusters": ("clusters/", "launcher/test_bucket.py", "launcher/test_failing_store.py"),
    "programs": ("integrations/test_torchtitan.py", "integrations/test_accelerate.py", "integrations/test_restarts.py"),
    "contract": ("integrations/test_contract.py",),
    "jobs": ("integrations/test_jobs.py",),
    "large": ("integrations/test_large_programs.py",),
    "trainers": ("integrations/",),
    "devices": ("devices/", "cases/", "examples/"),
    "runs": ("end_to_end/",),
    "launcher": ("launcher/",),
    "wan": ("wan/",),
    "simulation": ("simulation/", "benchmarks/"),
    "rest": ("",),
}
"""Prefixes of paths under tests/. Split a group before it takes 15 minutes on two cores."""


def group_of(file: str) -> str:
    """Return the first group that matches. The last one matches every file, so each test is in exactly one."""
    return next(name for name, prefixes in GROUPS.items() if file.startswith(prefixes))


if __name__ == "__main__":
    print(*GROUPS)
