"""The site of `benchmarks.speed.billion`: the tensors of a Llama in bf16, which SGD moves by random gradients."""

from __future__ import annotations

import hashlib
import random
import sys
import time
from itertools import count
from pathlib import Path

import torch
from torch import Tensor, nn

import atoll

LAYERS = 15
VOCABULARY = 32_000
GRADIENT_EVERY = 8
"""Each tensor gets a gradient only this often, which leaves the memory and the cores to Atoll."""
DIGESTS_FILE = "weights.txt"


def layer(width: int) -> nn.Module:
    hidden = width * 11 // 4
    outputs = {"q": width, "k": width // 4, "v": width // 4, "o": width, "gate": hidden, "up": hidden}
    modules = nn.ModuleDict({name: nn.Linear(width, size, bias=False) for name, size in outputs.items()})
    modules["down"] = nn.Linear(hidden, width, bias=False)
    modules["attention_norm"] = nn.RMSNorm(width)
    modules["mlp_norm"] = nn.RMSNorm(width)
    return modules


def empty_llama(width: int) -> nn.Module:
    model = nn.ModuleDict()
    with torch.device("meta"):
        model["embed_tokens"] = nn.Embedding(VOCABULARY, width)
        model["layers"] = nn.ModuleList(layer(width) for _ in range(LAYERS))
        model["norm"] = nn.RMSNorm(width)
        model["lm_head"] = nn.Linear(width, VOCABULARY, bias=False)
    return model.bfloat16().to_empty(device="cpu")


def window_of(noise: Tensor, like: Tensor) -> Tensor:
    start = random.randrange(len(noise) - like.numel())
    return noise[start : start + like.numel()].view_as(like)


def digest_of(name: str, weight: Tensor) -> str:
    bits = weight.detach().bfloat16().view(torch.int16)
    return f"{name} {hashlib.sha256(bits.numpy().data).hexdigest()}"


def main(width: int, step_s: float) -> None:
    torch.set_num_threads(1)
    model = empty_llama(width)
    weights = list(model.parameters())
    noise = torch.randn((VOCABULARY + 1000) * width, dtype=torch.bfloat16)
    for weight in weights:
        torch.mul(window_of(noise, weight), 0.02, out=weight.data)
    optimizer = torch.optim.SGD(weights, lr=1e-3)
    learner = atoll.join(model, optimizer)
    for step in count():
        due_s = time.monotonic() + step_s
        optimizer.zero_grad()
        for weight in weights[step % GRADIENT_EVERY :: GRADIENT_EVERY]:
            weight.grad = window_of(noise, weight)
        optimizer.step()
        time.sleep(max(0, due_s - time.monotonic()))  # A real site would wait for its GPUs.
        if not learner.step(tokens=4096, loss=3 + 1 / (1 + step)):
            break
    digests = [digest_of(name, weight) for name, weight in model.named_parameters()]
    Path(DIGESTS_FILE).write_text("\n".join(digests))


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]))
