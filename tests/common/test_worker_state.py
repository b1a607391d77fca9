"""Without a learner, the workers of a loader know their rank, however they and their ranks were started."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

SCRIPT = """
import json, pathlib, sys, torch, atoll

class Files(torch.utils.data.IterableDataset):
    def __iter__(self):
        return atoll.files(range(8))

def read(rank, folder):
    torch.distributed.init_process_group("gloo", f"file://{folder}/group", rank=rank, world_size=2)
    files = {
        method: list(torch.utils.data.DataLoader(Files(), None, num_workers=2, multiprocessing_context=method))
        for method in ("fork", "forkserver", "spawn")
    }
    pathlib.Path(folder, f"{rank}.json").write_text(json.dumps(files))

if __name__ == "__main__":
    torch.multiprocessing.spawn(read, (sys.argv[1],), nprocs=2)
"""


@pytest.mark.slow
def test_workers_of_two_ranks__read_each_file_once(tmp_path) -> None:
    script = tmp_path / "evaluate.py"
    script.write_text(SCRIPT)
    subprocess.run([sys.executable, script, tmp_path], check=True)
    first, second = (json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(2))
    for method in ("fork", "forkserver", "spawn"):
        assert (sorted(first[method]), sorted(second[method])) == ([0, 1, 4, 5], [2, 3, 6, 7]), method
