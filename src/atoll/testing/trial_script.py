"""The training script of `atoll doctor --train`: `python -m atoll.testing.trial_script MODE LEARNERS`.

It uses Hugging Face's Trainer if that is installed, and otherwise a plain loop. Each learner leaves its model and its
figures in out/NAME.
"""

import json
import math
import os
import shutil
import signal
import sys
import sysconfig
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import Tensor, nn

import atoll
from atoll.errors import is_installed
from atoll.learner.api import running_learners
from atoll.learner.pytorch.gpu import streams

VOCABULARY = 64
WIDTH = 64
BATCH = 32
RATE = 1e-2
STEPS = 48
FAULT_STEP = 10
STEP_S = 0.05
START_S = 150.0
EVALUATION_S = 15.0
"""Duration of the simulated evaluation. The syncer counts a learner as idle after such a pause."""
ZERO3 = {
    "zero_optimization": {"stage": 3, "stage3_gather_16bit_weights_on_model_save": True},
    "train_micro_batch_size_per_gpu": "auto",
    "bf16": {"enabled": "auto"},
}


class Counter(nn.Module):  # type: ignore[misc]
    """Learns to count backward: it maps n to 63 - n."""

    _no_split_modules = ("Linear",)

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(VOCABULARY, WIDTH)
        self.layers = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, VOCABULARY))
        self.factor = 1.0
        """Factor on the loss. Setting it to infinity simulates an overflow."""

    def forward(self, inputs: Tensor) -> dict[str, Tensor]:
        logits = self.layers(self.embed(inputs)).float()
        return {"loss": self.factor * nn.functional.cross_entropy(logits, VOCABULARY - 1 - inputs)}


type Train = Callable[[str, Counter, torch.device, Callable[[], None]], None]
"""Trains a model in a mode, calls its last argument after each step, and saves the model."""


class InjectedFaults:
    """Causes the faults of a mode: an overflow in fp16, and in bf16 a kill and a slow evaluation."""

    def __init__(self, mode: str, model: Counter, folder: Path, learners: int) -> None:
        self._mode = mode
        self._model = model
        self._folder = folder
        self._learners = learners
        self._is_victim = mode == "bf16" and folder.name == "l2"
        self._was_killed = folder.exists()
        self._has_evaluated = False
        self._steps = 0
        self.figures: dict[str, float] = {}

    def after_step(self) -> None:
        time.sleep(STEP_S)
        self._steps += 1
        for learner in running_learners():
            self._model.factor = math.inf if self._mode == "fp16" and self._steps == FAULT_STEP else 1.0
            self.figures = {name: ns / max(1, learner.steps) for name, ns in learner.timings.items()}
            self.figures["pinned_bytes"] = streams.PinnedMemory.total_bytes
            if self._is_victim and not self._was_killed and self._steps == FAULT_STEP:
                os.kill(os.getpid(), signal.SIGKILL)
            if self._steps == FAULT_STEP:
                self._wait_for_the_others()
            if self._is_victim and learner.progress > 0.7 and not self._has_evaluated:
                self._has_evaluated = True
                time.sleep(EVALUATION_S)

    def _wait_for_the_others(self) -> None:
        """Keep this short run from ending while another learner still starts."""
        (self._folder / "trains").touch()
        until_s = time.monotonic() + START_S
        while len(list(self._folder.parent.glob("*/trains"))) < self._learners and time.monotonic() < until_s:
            time.sleep(STEP_S)


def with_trainer(mode: str, model: Counter, device: torch.device, after_step: Callable[[], None]) -> None:
    """Train like a user's script, to which `atoll run` attaches."""
    from transformers import Trainer, TrainerCallback, TrainingArguments

    is_cuda = device.type == "cuda"
    has_bf16 = torch.cuda.is_bf16_supported(including_emulation=False) if is_cuda else device.type == "cpu"
    settings: dict[str, Any] = {"use_cpu": device.type == "cpu", "bf16": has_bf16, "save_strategy": "no"}
    settings_by_mode: dict[str, dict[str, Any]] = {
        "fp16": {"fp16": is_cuda, "bf16": False},
        "compiled": {"torch_compile_backend": _compiler(device)},
        "FSDP2": {"fsdp": True, "fsdp_config": {"version": 2}},
        "ZeRO-3": {"deepspeed": ZERO3},
    }
    settings |= settings_by_mode.get(mode, {})
    settings |= {"max_steps": STEPS, "learning_rate": RATE, "per_device_train_batch_size": BATCH}
    arguments = TrainingArguments("out", report_to="none", dataloader_pin_memory=is_cuda, **settings)
    callback = TrainerCallback()
    callback.on_step_end = lambda *_, **__: after_step()
    rows = [{"inputs": number % VOCABULARY} for number in range(4096)]
    trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[callback])
    if mode == "fp16" and trainer.accelerator.scaler is None:  # Accelerate scales the loss only on GPUs.
        trainer.accelerator.scaler = torch.amp.GradScaler(device.type)
        trainer.args.max_grad_norm = 0.0
    trainer.train()
    trainer.save_model()


def with_loop(mode: str, model: Counter, device: torch.device, after_step: Callable[[], None]) -> None:
    """Train in a plain loop."""
    if mode in ("DDP", "FSDP2"):
        device = _connect_ranks(device)
    forward = _wrap_for_mode(mode, model.to(device), device)
    optimizer = torch.optim.AdamW(model.parameters(), RATE)
    is_fp16 = mode == "fp16"
    scaler = torch.amp.GradScaler(device.type, 256.0, enabled=is_fp16)
    learner = atoll.join(forward, optimizer, steps=STEPS)
    while learner.running:
        optimizer.zero_grad()
        with torch.autocast(device.type, torch.float16 if is_fp16 else torch.bfloat16):
            loss = forward(torch.randint(VOCABULARY, (BATCH,)).to(device))["loss"]
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        learner.step(BATCH, loss)
        after_step()
    weights = {name: _gather_if_sharded(values).cpu() for name, values in model.state_dict().items()}
    if _is_first_rank():
        save_file(weights, f"out/{learner.name}/model.safetensors")


def _connect_ranks(device: torch.device) -> torch.device:
    """Create the process group, and return this rank's device."""
    if device.type != "cpu":
        device = torch.device(device.type, int(os.environ["LOCAL_RANK"]))
        torch.accelerator.set_device_index(device)
    torch.distributed.init_process_group(torch.distributed.get_default_backend_for_device(device))
    return device


def _wrap_for_mode(mode: str, model: Counter, device: torch.device) -> Any:
    """Return the module whose forward pass trains `model` in this mode."""
    if mode == "compiled":
        return torch.compile(model, backend=_compiler(device))
    if mode == "DDP":
        return nn.parallel.DistributedDataParallel(model)
    if mode == "FSDP2":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model.layers)
        fully_shard(model)
    return model


def _gather_if_sharded(values: Any) -> Any:
    return values.full_tensor() if hasattr(values, "full_tensor") else values


def _is_first_rank() -> bool:
    return os.environ.get("RANK", "0") == "0"


def _compiler(device: torch.device) -> str:
    can_build = shutil.which("cc") and Path(sysconfig.get_path("include"), "Python.h").exists()  # Triton needs both.
    return "inductor" if device.type == "cuda" and can_build else "aot_eager"


def default_device() -> torch.device:
    return torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")


def run_trial(train: Train, mode: str, model: Counter, device: torch.device, learners: int) -> None:
    """Train with the mode's faults, and write this learner's figures."""
    folder = Path("out", os.environ["ATOLL_NAME"])
    faults = InjectedFaults(mode, model, folder, learners)
    folder.mkdir(parents=True, exist_ok=True)
    train(mode, model, device, faults.after_step)
    if _is_first_rank():
        peak_bytes = torch.cuda.max_memory_allocated() if device.type == streams.CUDA else 0
        (folder / "figures.json").write_text(json.dumps(faults.figures | {"peak_bytes": peak_bytes}))
    if torch.distributed.is_initialized():  # A rank that exits with a live process group can abort.
        torch.distributed.barrier()
        torch.distributed.destroy_process_group()


def main(mode: str, learners: int) -> None:
    has_trainer = is_installed("transformers") and is_installed("accelerate")
    train = with_trainer if has_trainer else with_loop
    run_trial(train, mode, Counter(), default_device(), learners)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
