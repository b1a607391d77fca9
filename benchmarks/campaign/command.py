"""Tunes plain torchtitan, runs the campaign with that learning rate, and compares the two."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import msgspec
import torch

from atoll.common.options import option
from atoll.errors import ConfigError
from benchmarks.campaign.baseline import Baseline
from benchmarks.campaign.lab import open_lab
from benchmarks.campaign.plan import FULL, SHORT, Plan
from benchmarks.campaign.records import History, Point, Result, SavedModel
from benchmarks.campaign.report import draw, table
from benchmarks.campaign.story import Campaign
from benchmarks.campaign.workspace import TORCHTITAN, Device, Score, Workspace
from benchmarks.charts import save
from benchmarks.common import OUT
from tests.support.s3 import minio
from tests.support.wan.links import missing


@dataclass(frozen=True, kw_only=True)
class Options:
    """Pretrain a Llama on three sites through faults and changes, and compare it with plain torchtitan.

    It needs root, and takes about two hours. If you repeat the command, it keeps the parts that are finished.
    """

    device: str = option("Where all sites train: cpu or cuda. No GPU has run this yet.", "cpu")
    short: bool = option("Run a campaign of about five minutes, without tuning.", False)
    out: Path = option("Folder for the logs, the models, the result and its picture.", OUT)


def main(options: Options) -> int:
    """Train, print the results, and draw them."""
    if options.device not in tuple(Device):
        raise ConfigError(f"device={options.device!r} is unknown; choose cpu or cuda")
    device = Device(options.device)
    check_machine(device)
    name = f"campaign-{'short' if options.short else 'full'}-{device}"
    workspace = Workspace(options.out.resolve() / name, device)
    workspace.prepare()
    result = compare(workspace, SHORT if options.short else FULL)
    (workspace.folder / "result.json").write_bytes(msgspec.json.encode(result) + b"\n")
    print(table(result))
    for branch, text in result.samples.items():
        print(f"\nA sample of {branch}:\n{text}")
    save(draw(result), workspace.folder / "campaign.svg")
    print(f"\nresult.json and campaign.svg are in {workspace.folder}")
    return 0


def check_machine(device: Device) -> None:
    """Raise ConfigError now for anything that would be missing after an hour of tuning."""
    if missing():
        raise ConfigError(f"{missing()}; run the campaign on a machine that has them")
    if device is Device.CUDA and not torch.cuda.is_available():
        raise ConfigError("device=cuda, but PyTorch finds no GPU; install a CUDA build, or omit --device")
    if not TORCHTITAN.exists() and find_spec("torchtitan") is None:
        raise ConfigError("torchtitan is missing; install it as in examples/pretraining/README.md")
    if minio() is None:
        raise ConfigError("the bucket needs MinIO; put `minio` or `micromamba` on the PATH")


def compare(workspace: Workspace, plan: Plan) -> Result:
    loss_by_lr = {lr: try_lr(workspace, plan, lr) for lr in plan.lrs}
    lr = min(loss_by_lr, key=loss_by_lr.__getitem__)
    plain = plain_curve(workspace, plan, lr)
    history, models = train_with_atoll(workspace, plan, lr)
    scores = score(workspace, f"atoll-{lr:g}-curve", models)
    samples = {model.branch: scored.sample for model, scored in zip(models, scores, strict=True)}
    return Result(history, loss_by_lr, plain, curve_of(models, scores), samples)


def train_plain(workspace: Workspace, plan: Plan, lr: float) -> list[SavedModel]:
    return workspace.part(f"plain-{lr:g}", list[SavedModel], Baseline(workspace, plan, lr).train_main)


def try_lr(workspace: Workspace, plan: Plan, lr: float) -> float:
    """Return the final held-out loss of plain torchtitan."""
    [final] = score(workspace, f"plain-{lr:g}-final", train_plain(workspace, plan, lr)[-1:])
    return final.loss


def plain_curve(workspace: Workspace, plan: Plan, lr: float) -> list[Point]:
    main_branch = train_plain(workspace, plan, lr)
    train_cooldown = partial(Baseline(workspace, plan, lr).train_cooldown, main_branch)
    models = main_branch + workspace.part(f"plain-{lr:g}-cooldown", list[SavedModel], train_cooldown)
    return curve_of(models, score(workspace, f"plain-{lr:g}-curve", models))


def train_with_atoll(workspace: Workspace, plan: Plan, lr: float) -> tuple[History, list[SavedModel]]:
    def train(folder: Path) -> tuple[History, list[SavedModel]]:
        with open_lab(workspace, plan, folder) as lab:
            return Campaign(lab, plan, lr).run()

    return workspace.part(f"atoll-{lr:g}", tuple[History, list[SavedModel]], train)


def score(workspace: Workspace, name: str, models: list[SavedModel]) -> list[Score]:
    return workspace.part(name, list[Score], partial(workspace.score, models=[model.path for model in models]))


def curve_of(models: list[SavedModel], scores: list[Score]) -> list[Point]:
    pairs = zip(models, scores, strict=True)
    return [Point(model.branch, model.tokens, round(scored.loss, 4)) for model, scored in pairs]
