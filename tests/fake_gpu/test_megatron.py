"""The options of NVIDIA's script for Llama 3 8B, on a tiny model. FP8 and fused kernels need Transformer Engine."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.launched_runs import merges
from tests.support.programs import lab_of

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(900)]
LLAMA_OPTIONS = """
    --use-mcore-models --group-query-attention --num-query-groups 2 --kv-channels 8 --rotary-percent 1.0
    --init-method-std 0.0134 --untie-embeddings-and-output-weights --lr-decay-style cosine --lr-decay-samples 600
    --lr-warmup-samples 16 --min-lr 1e-5 --decoupled-lr 0.02 --decoupled-min-lr 4.5e-5 --clip-grad 1.0
    --grad-reduce-in-bf16 --cross-entropy-loss-fusion --calculate-per-token-loss --manual-gc
    --empty-unused-memory-level 1 --exit-duration-in-mins 235 --context-parallel-size 1 --sequence-parallel
    --overlap-grad-reduce --overlap-param-gather --data-cache-path cache --no-create-attention-mask-in-dataloader
    --no-mmap-bin-files --num-workers 1 --log-throughput --profile --profile-step-start 4 --profile-step-end 6
    --ckpt-format torch_dist --distributed-timeout-minutes 60 --tensorboard-dir board
"""


def test_options_of_nvidias_llama_script__train_on_two_gpus(tmp_path: Path) -> None:
    with lab_of("megatron", tmp_path, 0, SAMPLES="640", RECIPE_BATCH_TOKENS="128") as lab:
        syncer = lab.syncer("--set", "interval=8", "--set", "fragments=2")
        sites = lab.site("a", *LLAMA_OPTIONS.split(), ranks=2)
        lab.finish(*sites, syncer)
        losses = [batch["loss"] for batch in lab.events("batch", "a.0")]
        assert losses[-1] < losses[0] - 1
        assert len(merges(tmp_path / "run")) > 8
        assert lab.saved("a") == pytest.approx(lab.merged(), rel=2**-8)
