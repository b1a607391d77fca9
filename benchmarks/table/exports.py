"""Times `atoll export` of a Llama, and measures the memory that the kernel could not take back from it."""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import torch

from atoll.errors import NothingMergedError
from atoll.learner.pytorch.names import specs_of
from atoll.storage.checkpoints.merged_model import MergedReader
from atoll.tensors.layout import make_layout
from atoll.testing.waiting import wait_for
from benchmarks.speed.players import SyncerProcess, play
from benchmarks.table.programs import ATOLL, Command
from benchmarks.table.rows import Row

FRAGMENTS = 24
FILE_MB = 200
SAMPLE_S = 0.01
COPY = """
import os, shutil, sys
shutil.copytree(*sys.argv[1:])
os.sync()
"""
LOAD_AND_SAVE = """
import sys, transformers
transformers.AutoModelForCausalLM.from_pretrained(sys.argv[1]).save_pretrained(sys.argv[2])
"""


class Cost(NamedTuple):
    duration_s: float
    memory_mb: float
    """The peak of its anonymous memory. Pages of mapped files do not count."""


def _cost_of(command: Command) -> Cost:
    os.sync()  # The command must not pay for earlier writes.
    peak_kib = 0
    began_s = time.perf_counter()
    with subprocess.Popen(list(map(str, command)), stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            with suppress(IndexError):  # A process that is ending has no memory.
                status = Path(f"/proc/{process.pid}/status").read_text()
                peak_kib = max(peak_kib, int(status.split("RssAnon:")[1].split()[0]))
            time.sleep(SAMPLE_S)
    if process.returncode:
        sys.exit(process.returncode)
    return Cost(time.perf_counter() - began_s, peak_kib * 1024 / 1e6)


def _store_run(run: Path, model: torch.nn.Module) -> None:
    """Let a stand-in upload version 0, and wait for its checkpoint."""

    def has_checkpoint() -> bool:
        with suppress(NothingMergedError):
            return bool(MergedReader(run).checkpoints())
        return False

    syncer = SyncerProcess(run, ["--steps", str(10**6), f"--set=fragments={FRAGMENTS}", "--set=bits=16"])
    try:
        play(syncer.ticket, ["site"], make_layout(specs_of(model), FRAGMENTS), 1)
        wait_for(has_checkpoint, "a checkpoint", of=syncer.popen)
    finally:
        syncer.end()


def _rows(title: str, width: int, folder: Path) -> Iterator[Row]:
    from transformers import LlamaConfig, LlamaForCausalLM

    widths = {"hidden_size": width, "intermediate_size": 4 * width, "num_attention_heads": width // 32}
    with torch.device("meta"):
        model = LlamaForCausalLM(LlamaConfig(vocab_size=256, num_hidden_layers=FRAGMENTS, **widths))
    _store_run(folder / "run", model)
    model.to(torch.bfloat16).to_empty(device="cpu").save_pretrained(folder / "template")
    export = *ATOLL, "export", folder / "run", "--to"
    plain = _cost_of((*export, folder / "plain"))
    copy = _cost_of((sys.executable, "-c", COPY, folder / "plain", folder / "copy"))
    yield Row(f"`atoll export`, {title}", "s", plain.duration_s, "a copy of its files", copy.duration_s)
    yield Row(f"Its memory, {title}", "MB", plain.memory_mb, "the model in fp32", 4 * model.num_parameters() / 1e6)
    shutil.rmtree(folder / "copy")
    like = _cost_of((*export, folder / "like", "--like", folder / "template", "--shard-size", f"{FILE_MB}MB"))
    resave = _cost_of((sys.executable, "-c", LOAD_AND_SAVE, folder / "like", folder / "copy"))
    yield Row(f"`atoll export --like`, {title}", "s", like.duration_s, "loading and saving", resave.duration_s)
    file_mb = max(path.stat().st_size for path in (folder / "like").glob("*.safetensors")) / 1e6
    imports = _cost_of((sys.executable, "-c", "from transformers import LlamaForCausalLM"))
    yield Row(f"Its memory beyond the imports, {title}", "MB", like.memory_mb - imports.memory_mb, "one file", file_mb)


def exports() -> Iterator[Row]:
    for title, width in (("6M", 128), ("250M", 800)):
        with tempfile.TemporaryDirectory() as folder:
            yield from _rows(title, width, Path(folder))
