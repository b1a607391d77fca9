"""What differs between torchtitan's releases, beyond the contract."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from tests.support.fake_gpu import PYTHON_PATH, gpu_environ, needs_fake_gpu
from tests.support.paths import SCRIPTS
from tests.support.programs import EXAMPLE, INSTALLED_IN, lab_of, requires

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
    paths = (*PYTHON_PATH, INSTALLED_IN[release], INSTALLED_IN["torchtitan"], EXAMPLE)
    with lab_of("torchtitan", folder, 1, **gpu_environ(1)) as lab:
        script = SCRIPTS / "titan/describe.py"
        process = lab.start(sys.executable, script, *REFUSED[release], PYTHONPATH=":".join(map(str, paths)))
        lab.finish(process)
        return json.loads(lab.output_of(process).splitlines()[-1])


def test_both_releases__export_the_same_llama__and_refuse_their_untested_modes(tmp_path: Path) -> None:
    older, newer = (describe(release, tmp_path / release) for release in REFUSED)
    assert newer["exported"] == older["exported"]
    assert newer["exported"]["rope_scaling"]["rope_type"] == "llama3"
    for setting, answer in (older["answers"] | newer["answers"]).items():
        assert setting in answer
