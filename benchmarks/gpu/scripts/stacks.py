"""Trains the doctor's model in the ways that people use a GPU: `stacks.py MODE LEARNERS VALUES`.

VALUES more parameters make the copies long enough to overlap with training.
"""

import os
import sys
from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from safetensors.torch import save_file
from torch import Tensor, nn

import atoll
from atoll.testing.trial_script import (
    BATCH,
    RATE,
    STEPS,
    VOCABULARY,
    Counter,
    default_device,
    run_trial,
    with_loop,
    with_trainer,
)

AfterStep = Callable[[], None]
EXTRA_TENSORS = 8
FULL_SHARE = 0.98
ACTIVATION_BYTES = 2**27


class LargeCounter(Counter):
    """Also learns to move its further parameters to 1."""

    def __init__(self, values: int) -> None:
        super().__init__()
        self.extra = nn.ParameterList(torch.randn(values // EXTRA_TENSORS) for _ in range(EXTRA_TENSORS))

    def forward(self, inputs: Tensor) -> dict[str, Tensor]:
        distance = sum((vector.float() - 1).square().mean() for vector in self.extra)
        return {"loss": super().forward(inputs)["loss"] + distance}


def model_file() -> str:
    return f"out/{os.environ['ATOLL_NAME']}/model.safetensors"


def save(model: nn.Module) -> None:
    save_file({name: values.cpu() for name, values in model.state_dict().items()}, model_file())


def capture_graph(step: Callable[[], Tensor]) -> Callable[[], Tensor]:
    """Return a function that replays the step, after a warm-up on another stream, as PyTorch's guide shows."""
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        step()
    torch.cuda.current_stream().wait_stream(stream)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        loss = step()

    def replay() -> Tensor:
        graph.replay()
        return loss

    return replay


def with_graphs(mode: str, model: Counter, device: torch.device, after_step: AfterStep) -> None:
    """Record the whole step in a CUDA graph after `join`, or let `torch.compile` record the model's passes."""
    on_gpu = device.type == "cuda"
    model.to(device)
    optimizer = torch.optim.AdamW(model.parameters(), torch.tensor(RATE, device=device), capturable=on_gpu)
    compile_here = partial(torch.compile, disable=mode == "graph" or not on_gpu)
    forward = compile_here(model, mode="reduce-overhead")
    update = compile_here(lambda: optimizer.step())
    inputs = torch.arange(VOCABULARY, device=device)

    def step() -> Tensor:
        optimizer.zero_grad()
        loss = forward(inputs)["loss"]
        loss.backward()
        update()
        return loss.detach()

    learner = atoll.join(model, optimizer, steps=STEPS)
    train_step = capture_graph(step) if mode == "graph" and on_gpu else step
    while learner.running:
        inputs.copy_(torch.randint(VOCABULARY, inputs.shape))
        loss = train_step()
        learner.step(len(inputs), loss)
        after_step()
    save(model)


def with_bf16_weights(mode: str, model: Counter, device: torch.device, after_step: AfterStep) -> None:
    with_loop(mode, model.bfloat16(), device, after_step)


def with_second_site_on_cpu(mode: str, model: Counter, device: torch.device, after_step: AfterStep) -> None:
    with_loop(mode, model, torch.device("cpu") if os.environ["ATOLL_NAME"] == "l2" else device, after_step)


def with_full_gpu(mode: str, model: Counter, device: torch.device, after_step: AfterStep) -> None:
    """Fill the GPU with activations in each forward pass. PyTorch must never have to empty its cache."""
    activations: list[Tensor] = []

    def fill(*_: object) -> None:
        total_bytes = torch.cuda.mem_get_info()[1]
        while len(activations) < counts[-1] or torch.cuda.mem_get_info()[0] > (1 - FULL_SHARE) * total_bytes:
            activations.append(torch.empty(ACTIVATION_BYTES, dtype=torch.uint8, device=device))
        counts.append(len(activations))
        activations.clear()

    counts = [0]
    if device.type == "cuda":
        model.register_forward_hook(fill)
    with_loop(mode, model, device, after_step)
    if device.type == "cuda" and torch.cuda.memory_stats()["num_alloc_retries"]:
        sys.exit("an allocation has emptied PyTorch's cache")


def with_lightning(mode: str, model: Counter, device: torch.device, after_step: AfterStep) -> None:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            for name, child in model.named_children():  # The model file must have the doctor's names.
                self.add_module(name, child)

        def training_step(self, batch: Tensor) -> Tensor:
            return model(batch)["loss"]

        def on_train_batch_end(self, *_: object) -> None:
            after_step()

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), RATE)

    quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
    trainer = lightning.Trainer(max_steps=STEPS, precision="bf16-mixed", devices=1, **quiet)
    rows = torch.arange(4096) % VOCABULARY
    trainer.fit(Module(), torch.utils.data.DataLoader(rows, BATCH, shuffle=True, pin_memory=device.type == "cuda"))
    save(model)


def with_jax(mode: str, model: Counter, device: torch.device, after_step: AfterStep) -> None:
    """Train the same parameters with Optax. Only JAX uses the GPU, and must find one if PyTorch does."""
    import jax
    import optax
    import safetensors.numpy

    import atoll.jax

    def loss_of(params: dict[str, jax.Array], inputs: jax.Array) -> jax.Array:
        hidden = jax.numpy.tanh(params["embed.weight"][inputs] @ params["layers.0.weight"].T + params["layers.0.bias"])
        logits = hidden @ params["layers.2.weight"].T + params["layers.2.bias"]
        distance = sum(((params[f"extra.{index}"] - 1) ** 2).mean() for index in range(EXTRA_TENSORS))
        return optax.softmax_cross_entropy_with_integer_labels(logits, VOCABULARY - 1 - inputs).mean() + distance

    @partial(jax.jit, donate_argnums=(0, 1))
    def train_step(params, state, inputs):
        loss, gradients = jax.value_and_grad(loss_of)(params, inputs)
        updates, state = adam.update(gradients, state)
        return optax.apply_updates(params, updates), state, loss

    if device.type == "cuda" and jax.default_backend() != "gpu":
        sys.exit('JAX finds no GPU; install it with pip install "jax[cuda13]"')
    adam = optax.adam(RATE)
    initial = {name: jax.numpy.array(values.numpy()) for name, values in model.state_dict().items()}
    learner, params = atoll.jax.join(initial, steps=STEPS)
    state = adam.init(params)
    random = np.random.default_rng(learner.data_seed)
    while learner.running:
        params, state, loss = train_step(params, state, random.integers(VOCABULARY, size=BATCH))
        params = learner.step(params, tokens=BATCH, loss=loss, decay=0)
        after_step()
    safetensors.numpy.save_file(jax.device_get(params), model_file())


TRAINERS = {
    "graph": with_graphs,
    "reduce-overhead": with_graphs,
    "fp16": with_loop,
    "bf16-weights": with_bf16_weights,
    "trainer": with_trainer,
    "lightning": with_lightning,
    "jax": with_jax,
    "FSDP2": with_loop,
    "mixed": with_second_site_on_cpu,
    "full": with_full_gpu,
}

if __name__ == "__main__":
    mode, learners, values = sys.argv[1:]
    run_trial(TRAINERS[mode], mode, LargeCounter(int(values)), default_device(), int(learners))
