"""torchtitan beyond the contract: its export, its refused modes and its CUDA graphs."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from tests.support.fake_gpu import needs_fake_gpu
from tests.support.paths import SCRIPTS
from tests.support.programs import lab_of, requires

pytestmark = [pytest.mark.slow, needs_fake_gpu, requires("torchtitan")]
REFUSED = ("optim.enable_accelerator_graph", "dataloader.balancer", "checkpointer.model_param_checkpoint_type_map")
LLAMA_8B = {
    "vocab_size": 128_256,
    "hidden_size": 4096,
    "intermediate_size": 14_336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "max_position_embeddings": 8192,
    "rms_norm_eps": 1e-5,
    "rope_theta": 500_000.0,
    "rope_scaling": {
        "rope_type": "llama3",
        "factor": 8.0,
        "low_freq_factor": 1.0,
        "high_freq_factor": 4.0,
        "original_max_position_embeddings": 8192,
    },
    "tie_word_embeddings": False,
}
"""Llama 3.1 8B in Hugging Face's terms, with the context of the example's recipe."""


def test_a_llama__exports_its_config__and_untested_modes_are_refused(tmp_path: Path) -> None:
    with lab_of("torchtitan", tmp_path, steps=1) as lab:
        process = lab.start(sys.executable, SCRIPTS / "titan/describe.py", *REFUSED)
        lab.finish(process)
        described = json.loads(lab.output_of(process).splitlines()[-1])
    assert {name: described["large"][name] for name in LLAMA_8B} == LLAMA_8B
    assert described["exported"]["rope_scaling"] == LLAMA_8B["rope_scaling"]
    for setting in REFUSED:
        assert setting in described["answers"][setting]


def test_steps__are_replays_of_a_graph(tmp_path: Path) -> None:
    with lab_of("torchtitan", tmp_path, steps=24) as lab:
        lab.finish(lab.atoll("run", "--run", "run", "--listen", "127.0.0.1:0", "--", *lab.command()))
        assert len(lab.events("replay")) >= 20
