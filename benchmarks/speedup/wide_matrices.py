"""How close does orthogonalization in bands come to orthogonalizing the whole matrix, for real deltas of GPT-2?

    python -m benchmarks.speedup.wide_matrices

Prints the mean cosine between the two results, for the matrices of every fourth layer after one interval of AdamW.
"""

from __future__ import annotations

import argparse
import sysconfig
from pathlib import Path

import torch
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer

from atoll.method.orthogonalize import orthogonalize
from atoll.protocol.config import INTERVAL
from benchmarks.common import circumstances, write

MODEL, STEP_TOKENS, BAND_ROWS = "openai-community/gpt2", 128, (36, 73, 128)


def deltas() -> list[Tensor]:
    """Return the changes of some matrices, each [inputs, outputs]."""
    model, text = (
        AutoModelForCausalLM.from_pretrained(MODEL),
        Path(sysconfig.get_path("stdlib"), "argparse.py").read_text(),
    )
    ids = AutoTokenizer.from_pretrained(MODEL)(" ".join(text.split()), return_tensors="pt").input_ids
    matrices = [each for each in model.transformer.h[::4].parameters() if each.ndim == 2]
    before, optimizer = (
        [each.detach().clone() for each in matrices],
        torch.optim.AdamW(model.parameters(), 5e-5, fused=True),
    )
    for batch in ids.split(STEP_TOKENS, 1)[:INTERVAL]:
        optimizer.zero_grad()
        model(batch, labels=batch).loss.backward()
        optimizer.step()
    return [new.detach() - old for new, old in zip(matrices, before, strict=True)]


def orthogonalized(delta: Tensor, rows: int) -> Tensor:
    result = delta.clone(memory_format=torch.contiguous_format)
    for band in result.split(rows):
        orthogonalize(band.numpy(), band.numpy(), 1.0)
    return result


def main() -> None:
    pairs = [(delta, orthogonalized(delta, len(delta))) for delta in deltas()]

    def cosine(results: list[Tensor]) -> float:
        each = [torch.cosine_similarity(a.flatten(), b.flatten(), 0) for a, (_, b) in zip(results, pairs, strict=True)]
        return round(float(torch.stack(each).mean()), 3)

    figures = {"without orthogonalization": cosine([delta for delta, _ in pairs])}
    for rows in BAND_ROWS:
        figures[f"{rows} inputs"] = cosine([orthogonalized(delta, rows) for delta, _ in pairs])
        figures[f"{rows} outputs"] = cosine([orthogonalized(delta.T, rows).T for delta, _ in pairs])
    write("wide-matrices", circumstances() | figures)


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    main()
