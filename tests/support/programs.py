"""The training programs that Atoll attaches to, each with one recipe (tests/scripts/contract/witness.py)."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import pytest
import torch
from safetensors.torch import load_file
from tokenizers import Tokenizer, models, pre_tokenizers

import atoll
from tests.scripts.contract import witness
from tests.support.paths import ROOT, SCRIPTS
from tests.support.ports import free_port
from tests.support.waiting import wait_for

PREFIX = Path(sys.prefix)
EXAMPLE = ROOT / "examples/pretraining"
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1")


class Setup(NamedTuple):
    """How to start a program, and where it keeps what the tests look at."""

    script: tuple[str | Path, ...]
    theta: str
    """Its name for the base of RoPE."""
    saved: Callable[[Lab, Path], dict[str, torch.Tensor]] | None = None
    """Loads the newest checkpoint in a site's folder. None: the script records what it saves."""
    needs: Path = PREFIX
    launcher: str = ""
    """Starts the processes of a split site: torchrun | jax. Without one, such a site only has another batch."""
    split: tuple[str, ...] = ()
    """Further arguments of a split site."""
    prepares: bool = False
    """Whether its script writes its own data files."""
    declares_recipe: bool = False
    """Whether Atoll reads the recipe from its config, and divides the batch."""


def _newest(folder: Path, pattern: str) -> Path:
    return max(folder.glob(pattern), key=lambda path: path.stat().st_mtime_ns)


def _titan_saved(lab: Lab, folder: Path) -> dict[str, torch.Tensor]:
    """The PyTorch that has written a checkpoint must convert it."""
    converter = sys.executable, "-m", "torch.distributed.checkpoint.format_utils", "dcp_to_torch"
    lab.finish(lab.start(*converter, _newest(folder, "checkpoint/*/step-*"), folder / "saved.pt"))
    return torch.load(folder / "saved.pt")


def _weights(_: Lab, folder: Path) -> dict[str, torch.Tensor]:
    return load_file(_newest(folder, "*/model.safetensors"))


LLAMA = sys.executable, SCRIPTS / "contract/llama.py"
PROGRAMS = {
    "trainer": Setup((*LLAMA, "trainer"), "rope_theta", _weights),
    "lightning": Setup((*LLAMA, "lightning"), "rope_theta", lambda _, at: torch.load(at / "last.ckpt")["state_dict"]),
    "accelerate": Setup((*LLAMA, "accelerate"), "rope_theta", _weights),
    "torchtitan": Setup(
        (EXAMPLE / "on_cpu.py", "--module", "contract", "--config", "recipe"),
        "rope.theta",
        _titan_saved,
        PREFIX / "titan",
        "torchrun",
        declares_recipe=True,
    ),
    "megatron": Setup(
        (SCRIPTS / "megatron/pretrain_gpt.py",),
        "rotary_base",
        needs=PREFIX / "megatron",
        launcher="torchrun",
        split=("--tensor-model-parallel-size", "2"),
        prepares=True,
        declares_recipe=True,
    ),
    "maxtext": Setup(
        (PREFIX / "maxtext/bin/python", SCRIPTS / "maxtext/train.py"),
        "rope_max_timescale",
        needs=PREFIX / "maxtext",
        launcher="jax",
        prepares=True,
        declares_recipe=True,
    ),
}


def embedding_in(weights: dict[str, Any]) -> list[float]:
    """Return the values that stand for a model."""
    [table] = (each for name, each in weights.items() if "embed" in name and "optimizer" not in name)
    return table[witness.SEEN_TOKEN].tolist()


class Lab(contextlib.ExitStack):
    """A folder with a program's data, and the processes that run there."""

    def __init__(self, name: str, folder: Path, steps: int, *packages: Path, **environ: str) -> None:
        super().__init__()
        self.name = name
        self.program = PROGRAMS[name]
        self.folder = folder
        self._port = free_port()
        if not self.program.needs.exists():
            pytest.skip(f"`make slow` installs {name}; MaxText needs PYTHON312")
        folders = (
            Path(atoll.__file__).parents[1],
            SCRIPTS / "contract",
            SCRIPTS / "titan",
            self.program.needs,
            *packages,
        )
        path = os.pathsep.join(map(str, folders))
        self._environ = {key: value for key, value in os.environ.items() if not key.startswith("ATOLL_")}
        self._environ |= {"PYTHONPATH": path, "STEPS": str(steps), "HF_HUB_OFFLINE": "1", **environ}
        self._logs: dict[int, Path] = {}
        self.set_pace(0)
        self._write_data()

    def _write_data(self) -> None:
        for folder in ("data", "tokenizer", "other"):
            (self.folder / folder).mkdir()
        for folder, words in (("tokenizer", range(1000)), ("other", range(1000)[::-1])):
            tokenizer = Tokenizer(models.WordLevel({str(word): at for at, word in enumerate(words)}, unk_token="0"))
            tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
            special = {"bos_token": "<s>", "eos_token": "</s>", "pad_token": "<pad>"}
            tokenizer.add_special_tokens(list(special.values()))
            tokenizer.save(str(self.folder / folder / "tokenizer.json"))
            config = special | {"tokenizer_class": "PreTrainedTokenizerFast"}
            (self.folder / folder / "tokenizer_config.json").write_text(json.dumps(config))
        for file in range(witness.FILES):
            rows = (json.dumps({"text": witness.text_of(file, line)}) for line in range(witness.FILE_ROWS))
            (self.folder / f"data/{file:02}.jsonl").write_text("\n".join(rows))
        if self.program.prepares:
            python = (sys.executable,) * (self.program.launcher == "torchrun")
            self.finish(self.start(*python, *self.program.script, "prepare"))

    def set_pace(self, step_s: float) -> None:
        (self.folder / "pace").write_text(str(step_s))

    def start(self, *command: str | Path, **environ: str) -> subprocess.Popen[bytes]:
        with (log := self.folder / f"{len(self._logs)}.out").open("w") as file:
            process = subprocess.Popen(
                command,
                cwd=self.folder,
                env=self._environ | environ,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )
        self._logs[process.pid] = log
        self.callback(_end, process)
        return process

    def atoll(self, *words: str | Path, **environ: str) -> subprocess.Popen[bytes]:
        return self.start(sys.executable, "-m", "atoll", *words, **environ)

    def syncer(self, *options: str) -> subprocess.Popen[bytes]:
        process = self.atoll("syncer", "--run", "run", "--listen", f"127.0.0.1:{self._port}", *options)
        self.wait_for(lambda: "ATOLL_JOIN" in self.output_of(process), "the syncer", process)
        return process

    def command(self, *words: str, ranks: int = 1) -> tuple[str | Path, ...]:
        launcher = (*TORCHRUN, "--nproc-per-node", str(ranks)) * (self.program.launcher == "torchrun")
        return *launcher, *self.program.script, *words

    def site(self, name: str, *words: str, ranks: int = 1, **environ: str) -> list[subprocess.Popen[bytes]]:
        """Start `atoll run` on each node of a site."""
        environ |= {"ATOLL_JOIN": (self.folder / "run/ticket").read_text(), "ATOLL_NAME": name}
        nodes = [environ]
        if self.program.launcher == "jax" and ranks > 1:
            meeting = {
                "NNODES": str(ranks),
                "JAX_COORDINATOR_IP": "127.0.0.1",
                "JAX_COORDINATOR_PORT": str(free_port()),
            }
            nodes = [environ | meeting | {"NODE_RANK": str(node), "ATOLL_MACHINE": str(node)} for node in range(ranks)]
        return [self.atoll("run", "--", *self.command(*words, ranks=ranks), **each) for each in nodes]

    def output_of(self, process: subprocess.Popen[bytes]) -> str:
        return self._logs[process.pid].read_text()

    def finish(self, *processes: subprocess.Popen[bytes]) -> None:
        for process in processes:
            assert process.wait(400) == 0, self.output_of(process)

    def wait_for(self, found: Callable[[], object], what: str, *processes: subprocess.Popen[bytes]) -> None:
        def is_found() -> object:
            assert not [self.output_of(each) for each in processes if each.poll() is not None], what
            return found()

        wait_for(is_found, what, deadline_s=400)

    def events(self, kind: str, ranks: str = "*") -> list[dict[str, Any]]:
        """ranks: a pattern for NAME.RANK."""
        files = sorted(self.folder.glob(f"{ranks}.events"))
        events = (json.loads(line) for file in files for line in file.read_text().split("\n")[:-1])
        return [each for each in events if each["kind"] == kind]

    def merged(self) -> list[float]:
        return embedding_in(load_file(self.folder / "run/model/model.safetensors"))

    def saved(self, site: str) -> list[float]:
        if self.program.saved is None:
            return self.events("saved", f"{site}.0")[-1]["seen"]
        return embedding_in(self.program.saved(self, self.folder / "outputs" / site))


def _end(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        for each in (*psutil.Process(process.pid).children(recursive=True), process):
            with contextlib.suppress(psutil.NoSuchProcess):
                each.kill()
    process.wait()
