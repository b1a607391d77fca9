"""What every integration owes its user (src/atoll/integrations/program.py). Each program goes through one run:

1. Site a has one process. Site b is split differently, and has twice the batch unless Atoll divides a recipe.
2. A site with another tokenizer and one with another RoPE try to join, while b is killed and returns.
3. The run is rolled back, with half the learning rate. a returns with its disk, and c joins without one.
4. a saves a checkpoint, is killed, and returns.
"""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from statistics import fmean
from typing import Any, NamedTuple

import pytest
import torch

from atoll.cli.rollback import checkpoints_of
from atoll.storage.directory.run_directory import read_settings
from atoll.storage.tape.files import read_tape
from atoll.storage.tape.records import ReopenedLine, SessionEndLine, SlotLine
from tests.scripts.contract import witness
from tests.support.programs import PROGRAMS, Lab

pytestmark = [pytest.mark.alone, pytest.mark.timeout(1200)]
CASES = [name if name == "accelerate" else pytest.param(name, marks=pytest.mark.slow) for name in PROGRAMS]
STEPS = 400
WAITING_PACE_S = 1.5
PACE_S = 0.02
SYNCER = "--set interval=8 --set fragments=2 --set quorum=1 --expected-learners 2"
DIVIDED_BATCH_TOKENS = 128
"""The batch in the configs that Atoll divides. Half of their tokens are masked."""
STATED_BATCH_TOKENS = 512
"""The value of --recipe-batch-tokens for the other programs."""


class Story(NamedTuple):
    lab: Lab
    refusals: dict[str, str]
    rows_before_the_kill: list[tuple[int, int]]

    def starts(self, kind: str, site: str) -> list[list[dict[str, Any]]]:
        """Return the events of a site's first rank, for each of its starts."""
        events = self.lab.events(kind, f"{site}.0")
        return [[each for each in events if each["pid"] == pid] for pid in dict.fromkeys(e["pid"] for e in events)]

    def batch_tokens(self, site: str) -> int:
        """Return the tokens that the loaders of all ranks have yielded for a site's first step."""
        tokens = 0
        for file in self.lab.folder.glob(f"{site}.*.events"):
            batches = self.lab.events("batch", file.stem)
            tokens += sum(
                batch["tokens"] for batch in batches if (batch["pid"], batch["step"]) == (batches[0]["pid"], 0)
            )
        return tokens

    def batch_ratio(self, site: str) -> float:
        """Return k, which depends only on the site's own batch."""
        recipe_tokens = DIVIDED_BATCH_TOKENS if self.lab.program.declares_recipe else STATED_BATCH_TOKENS
        return round(recipe_tokens / self.batch_tokens(site), 1)


def _syncer_options(name: str) -> list[str]:
    if name in ("torchtitan", "megatron"):
        return SYNCER.split()
    tokens = DIVIDED_BATCH_TOKENS if PROGRAMS[name].declares_recipe else STATED_BATCH_TOKENS
    return [*SYNCER.split(), "--recipe-batch-tokens", str(tokens)]


@pytest.fixture(scope="module", params=CASES)
def story(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Story]:
    folder = tmp_path_factory.mktemp(request.param)
    with Lab(request.param, folder, STEPS, RECIPE_BATCH_TOKENS=str(DIVIDED_BATCH_TOKENS)) as lab:
        story = Story(lab, {}, [])
        lab.set_pace(WAITING_PACE_S)
        syncer = lab.syncer(*_syncer_options(lab.name))
        sites = [*lab.site("a"), *lab.site("b", *lab.program.split, ranks=2, SPLIT="1")]
        _train(story, {"a": (0, 45), "b": (0, 45)}, syncer, *sites)
        story.rows_before_the_kill.extend(tuple(row) for batch in lab.events("batch") for row in batch["rows"])
        os.kill(lab.events("adam", "b.0")[-1]["pid"], signal.SIGKILL)
        _try_wrong_sites(story)
        _train(story, {"b": (1, 15)}, syncer, *sites)
        for each in sites:
            each.send_signal(signal.SIGTERM)
        for each in (*sites, lab.atoll("pause", "run"), syncer):
            each.wait(200)
        slot = checkpoints_of(lab.folder / "run")[1].slot
        lab.finish(lab.atoll("rollback", "run", "--to", str(slot), "--lr-scale", "0.5"))
        syncer = lab.syncer(*_syncer_options(lab.name))
        sites = [*lab.site("a"), *lab.site("c")]
        _train(story, {"a": (1, 2 * witness.SAVE_EVERY + 5), "c": (0, 1)}, syncer, *sites)
        os.kill(lab.events("adam", "a.0")[-1]["pid"], signal.SIGKILL)
        _train(story, {"a": (2, 1)}, syncer, *sites)
        lab.set_pace(PACE_S)
        lab.finish(*sites, syncer)
        yield story


def _train(story: Story, until: dict[str, tuple[int, int]], *processes: Any) -> None:
    """Train slowly until these starts of some sites have begun, and then quickly until they have made these steps."""

    def steps(site: str, start: int) -> int:
        return sum(map(len, story.starts("adam", site)[start:]))

    story.lab.wait_for(lambda: all(steps(site, start) for site, (start, _) in until.items()), "starts", *processes)
    story.lab.set_pace(WAITING_PACE_S / 6)
    story.lab.wait_for(lambda: all(steps(site, at) >= n for site, (at, n) in until.items()), "steps", *processes)
    story.lab.set_pace(WAITING_PACE_S)


def _try_wrong_sites(story: Story) -> None:
    lab = story.lab
    wrong = {"tokenizer": lab.site("x", TOKENIZER="other"), lab.program.theta: lab.site("y", THETA="500000")}
    for difference, [process] in wrong.items():
        story.refusals[difference] = lab.output_of(process) if process.wait(400) else "it has trained"


def test_sites__read_different_data(story: Story) -> None:
    rows_per_step = 8 if story.lab.program.declares_recipe else 12
    assert len(set(rows := story.rows_before_the_kill)) == len(rows) >= 45 * rows_per_step


def test_sites__report_true_tokens_and_loss(story: Story) -> None:
    for site in "ab":
        reports = story.starts("report", site)[0][:20]
        pids = {}
        for name in story.lab.folder.glob(f"{site}.*.events"):
            pids[name] = next((each["pid"] for each in story.lab.events("batch", name.stem)), 0)
        batches = [each for each in story.lab.events("batch", f"{site}.*") if each["pid"] in pids.values()]
        assert sum(each["tokens"] for each in reports) == sum(each["tokens"] for each in batches if each["step"] < 20)
        assert reports[0]["loss"] == pytest.approx(
            fmean(each["loss"] for each in batches if not each["step"]), rel=1e-3
        )


def test_sites__follow_the_schedule_of_the_run__translated_to_their_own_batch__whenever_they_join(story: Story) -> None:
    for site, start, lr_scale in (("a", 0, 1), ("b", 0, 1), ("b", 1, 1), ("a", 1, 0.5), ("c", 0, 0.5)):
        steps = list(zip(story.starts("adam", site)[start], story.starts("report", site)[start], strict=False))
        k = story.batch_ratio(site)
        for adam, report in steps[12:]:
            share = adam["lr"] / (witness.LR * k ** (-1 / 3) * lr_scale)
            assert share == pytest.approx(1 - report["progress"], abs=0.02), (site, start, adam)
            assert adam["weight_decay"] == pytest.approx(witness.WEIGHT_DECAY * k ** (1 / 3))
            assert adam["beta2"] == pytest.approx(witness.BETA2 ** (1 / k))
    assert 0.95 < story.starts("report", "c")[0][-1]["progress"] <= 1


def test_the_recipe_in_a_config__is_divided__and_lasts_for_its_tokens(story: Story) -> None:
    lab = story.lab
    settings = read_settings(lab.folder / "run")
    if not lab.program.declares_recipe:
        assert (settings["steps"], story.batch_tokens("b") > story.batch_tokens("a")) == (STEPS, True)
        return
    assert [story.batch_tokens(site) for site in "abc"] == [DIVIDED_BATCH_TOKENS // 2] * 3
    tape = [entry.record for entry in read_tape(lab.folder / "run/tape")]
    [rollback] = (line for line in tape if isinstance(line, ReopenedLine))
    later_starts = story.starts("batch", "a")[1:] + story.starts("batch", "c")
    loaded = sum(batch["tokens"] for start in later_starts for batch in start)
    lost = sum(fmean(line.lost) for line in tape[tape.index(rollback) :] if isinstance(line, SessionEndLine))
    kept_merges = (line for line in tape if isinstance(line, SlotLine) and line.slot <= rollback.checkpoint)
    kept = sum(work.c_tokens for line in kept_merges for work in line.merged) / settings["fragments"]
    trained = kept + loaded - lost
    assert trained == pytest.approx(STEPS * DIVIDED_BATCH_TOKENS, rel=0.02)
    summary = json.loads((lab.folder / "run/summary.json").read_text())
    assert summary["recipe"]["trained_tokens"] == pytest.approx(trained, rel=0.01)


def test_weight_decay__is_reported_for_every_matrix(story: Story) -> None:
    for site in "ab":
        adam = story.starts("adam", site)[0][20]
        report = story.starts("report", site)[0][20]
        assert len(report["decay"]) >= 5
        assert report["decay"] == pytest.approx(dict.fromkeys(report["decay"], adam["lr"] * adam["weight_decay"]))
    assert report["decay"].keys() == story.starts("report", "a")[0][20]["decay"].keys()


def test_a_site_with_another_tokenizer_or_rope__is_refused_by_name(story: Story) -> None:
    for difference, output in story.refusals.items():
        assert any(difference in line and "in the run and" in line for line in output.splitlines()), output
        assert "restarting it" not in output
    assert not story.lab.events("adam", "[xy].*")


def test_a_killed_site__resumes_its_optimizer(story: Story) -> None:
    assert story.starts("adam", "b")[1][0]["count"] >= 2 * witness.SAVE_EVERY


def test_after_a_rollback__an_old_optimizer_begins_again_like_that_of_an_empty_disk(story: Story) -> None:
    for site, start in (("a", 1), ("c", 0)):
        adam, report = (story.starts(kind, site)[start][2] for kind in ("adam", "report"))
        # Until its first report, a site that declares no recipe is assumed to have the run's batch, which is b's.
        usual_lr = witness.LR * story.batch_ratio("b") ** (-1 / 3) / 2 * (1 - report["progress"])
        assert (adam["count"], adam["lr"]) == (2, pytest.approx(0.3 * usual_lr, rel=0.1))


def test_a_site_that_is_killed_after_a_rollback__resumes_its_newer_optimizer(story: Story) -> None:
    _, before_the_kill, after_the_kill = story.starts("adam", "a")
    assert witness.SAVE_EVERY <= after_the_kill[0]["count"] <= len(before_the_kill)


def test_the_last_checkpoint_and_validation__have_the_merged_model(story: Story) -> None:
    lab = story.lab
    dtype = torch.bfloat16 if story.lab.name == "megatron" else torch.float32
    merged = torch.tensor(lab.merged()).to(dtype).tolist()
    for site in "ac":
        assert (lab.saved(site), lab.events("validation", f"{site}.0")[-1]["seen"]) == (merged, merged)
