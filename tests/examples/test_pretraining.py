"""examples/pretraining, with the commands of its README."""

from __future__ import annotations

import re
import shlex
import shutil
import sys
from pathlib import Path

import click
import pytest

from atoll.cli.main import main
from atoll.storage.logs.evaluations import read_evals
from atoll.testing.lab import Lab
from tests.support.programs import EXAMPLE, TITAN_ON_CPUS, requires

COMPARE = """
import sys, recipes, torch, atoll
from torchtitan.components.tokenizer import HuggingFaceTokenizer
from transformers import AutoModelForCausalLM, AutoTokenizer
exported = AutoTokenizer.from_pretrained("my-model")
trained = HuggingFaceTokenizer(tokenizer_path="tokenizer").encode("a lagoon", add_bos=True, add_eos=False)
assert exported.encode("a lagoon") == trained and trained.count(exported.bos_token_id) == 1
recipes.large()
with torch.device("meta"):
    assert 1.2e9 < sum(each.numel() for each in recipes.medium().model.build().parameters()) < 1.3e9
with torch.device("meta"):
    ours = recipes.small().model.build()
ours.to_empty(device="cpu").init_states()
atoll.load(ours, "run/model")
theirs, ids = AutoModelForCausalLM.from_pretrained("my-model"), torch.randint(2048, (128,))
expected = ours(ids, torch.arange(128))
assert expected.std() > 0.3
torch.testing.assert_close(theirs(ids[None]).logits[0], expected, atol=1e-3, rtol=0)
"""
OTHER_ROPE = """
import recipes
def recipe():
    (config := recipes.small()).model.layers[0].attention.rope.theta = 1000
    return config
"""


@pytest.mark.slow
@pytest.mark.alone
@requires("torchtitan")
def test_small_recipe__trains__and_exports_the_same_function(tmp_path: Path) -> None:
    with Lab(TITAN_ON_CPUS, tmp_path, steps=0) as lab:
        shutil.rmtree(tmp_path / "data")
        shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True)
        lab.finish(lab.start(sys.executable, "prepare.py"))
        options = "--run", "run", "--listen", "127.0.0.1:0", "--learners", "2"
        torchrun = (
            sys.executable,
            "-m",
            "torch.distributed.run",
            "on_cpu.py",
            "--module",
            "recipes",
            "--config",
            "small",
        )
        run = lab.atoll("run", *options, "--steps", "72", "--", *torchrun)
        lab.wait_for(lambda: "done |" in lab.output_of(run), "some merges", run)
        lab.finish(lab.atoll("export", "run", "--like", "recipes:small", "--to", "early"), run)
        assert "atoll export run --to DIR --like recipes:small" in lab.output_of(run)
        lab.finish(
            lab.atoll("export", "run", "--like", "recipes:small", "--to", "my-model", "--shard-size", "4MB"),
            lab.atoll("eval", "run", "--", sys.executable, "evaluate.py", "recipes:small"),
        )
        assert read_evals(tmp_path / "run")[-1].loss < 6.5, "a guess has 7.6"
        assert len(list(tmp_path.glob("my-model/*.safetensors"))) > 2
        assert len({each.stat().st_mode for each in tmp_path.glob("my-model/*")}) == 1, "the weights are not private"
        lab.finish(lab.start(sys.executable, "-c", COMPARE))
        (tmp_path / "other.py").write_text(OTHER_ROPE)
        for like, difference in ("recipes:large", "n_heads is 16 in the run and 32"), ("other:recipe", "rope.theta"):
            wrong = lab.atoll("export", "run", "--like", like, "--to", "wrong")
            assert (wrong.wait(100), (tmp_path / "wrong").exists()) == (2, False)
            assert re.search(f"is not the recipe of this run: .*{difference}", lab.output_of(wrong))


@pytest.mark.slow
@requires("torchtitan")
def test_small_recipe__is_compared_with_training_alone(tmp_path: Path) -> None:
    with Lab(TITAN_ON_CPUS, tmp_path, steps=0) as lab:
        shutil.rmtree(tmp_path / "data")
        shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True)
        lab.finish(lab.start(sys.executable, "prepare.py"))
        torchrun = (
            sys.executable,
            "-m",
            "torch.distributed.run",
            "on_cpu.py",
            "--module",
            "recipes",
            "--config",
            "small",
        )
        lab.finish(lab.atoll("compare", "--steps", "24", "--eval", "evaluate.py recipes:small", "--", *torchrun))
    report = (tmp_path / "runs/compare/report.txt").read_text()
    assert re.search(r"gap +[+-]\d+\.\d% for one seed", report)
    assert "pretraining for 24 steps" in report


def test_readme_and_service__show_only_options_that_exist(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(click.Command, "invoke", lambda command, ctx: 0)
    monkeypatch.setattr("atoll.cli.values.location_of", Path)
    text = (EXAMPLE / "README.md").read_text() + (EXAMPLE / "atoll-syncer.service").read_text()
    commands = re.findall(r"^(?:ExecStart=\S+)?atoll (.*)", text, re.MULTILINE)
    assert [main(shlex.split(each)) for each in commands] == [0] * 7
