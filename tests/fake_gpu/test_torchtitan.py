"""torchtitan beyond the contract: what differs between its releases, and its CUDA graphs."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from atoll.testing.lab import Lab
from tests.support.fake_gpu import needs_fake_gpu
from tests.support.paths import SCRIPTS
from tests.support.programs import INSTALLED_IN, requires, titan_on_gpus

pytestmark = [pytest.mark.slow, needs_fake_gpu, requires("torchtitan 0.5")]
REFUSED = {
    "torchtitan": ["optim.enable_cuda_graph"],
    "torchtitan 0.5": [
        "optim.enable_accelerator_graph",
        "dataloader.balancer",
        "checkpointer.model_param_checkpoint_type_map",
    ],
}


def describe(release: str, folder: Path) -> dict:
    folder.mkdir()
    with Lab(titan_on_gpus(INSTALLED_IN[release]), folder, 1) as lab:
        script = SCRIPTS / "titan/describe.py"
        process = lab.start(sys.executable, script, *REFUSED[release])
        lab.finish(process)
        return json.loads(lab.output_of(process).splitlines()[-1])


def test_both_releases__export_the_same_llama__and_refuse_their_untested_modes(tmp_path: Path) -> None:
    older, newer = (describe(release, tmp_path / release) for release in REFUSED)
    assert newer["exported"] == older["exported"]
    assert newer["exported"]["rope_scaling"]["rope_type"] == "llama3"
    assert newer["large"] == older["large"]
    for setting, answer in (older["answers"] | newer["answers"]).items():
        assert setting in answer


@pytest.mark.parametrize("release", REFUSED)
def test_steps__are_replays_of_a_graph(tmp_path: Path, release: str) -> None:
    with Lab(titan_on_gpus(INSTALLED_IN[release]), tmp_path, steps=24) as lab:
        lab.finish(lab.atoll("run", "--run", "run", "--listen", "127.0.0.1:0", "--", *lab.command()))
        assert len(lab.events("replay")) >= 20
