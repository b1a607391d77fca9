"""`atoll plan`: its examples, its reasons, what it refuses, and what it says against runs that can be worked out."""

from __future__ import annotations

import json
import random
from pathlib import Path

import pytest

from atoll.cli.arguments import parse as parse_words
from atoll.cli.main import main
from atoll.cli.plan import parameters_of, syncer_words
from atoll.cli.syncer import SyncerCommand
from atoll.errors import ConfigError
from atoll.plan import link_effects
from atoll.plan.predict import Impossible, Prediction, predict
from atoll.plan.recommend import load, setup, working
from atoll.plan.sites import TABLES, Sites, names, parse, read

Said = pytest.CaptureFixture[str]
SMALL = """\
[model]
parameters = "100M"
batch = "20k"
tokens = "1B"
[sites.a]
chips = 2
tokens_per_s = "5k"
price = 2
link = "1 Gbit/s"
[sites.b]
chips = 2
tokens_per_s = "5k"
price = 1
link = "1 Gbit/s"
"""


def sites(text: str = SMALL, *changes: str) -> Sites:
    return parse(text, "sites.toml", changes, lambda script, name: 1e8)


def of(*changes: str) -> Prediction:
    return predict(sites(SMALL, *changes))


# ---------------------------------------------------------------- what it says


def test_a_run_that_can_be_worked_out() -> None:
    """20,000 tokens/s in all: 1B tokens take 13.9 hours, at 6 an hour."""
    plan = of()
    best = plan.ways[0]
    assert best.tokens_per_s == pytest.approx(20_000, rel=0.01)
    assert best.days * 24 == pytest.approx(13.9, rel=0.01)
    assert best.cost == pytest.approx(83.3, rel=0.01)
    assert [link.arrives for link in plan.links] == pytest.approx([1, 1], abs=0.03)
    for link in plan.links:  # each link moves 200 MB in 24 steps of 1 s
        assert link.up == pytest.approx(200e6 / 24, rel=0.05)
        assert link.used == pytest.approx(200e6 / 24 / 125e6)


def test_a_synchronous_job_waits_for_its_gradients() -> None:
    """1.6 Gbit after each step of 1 s: 2.6 s, less what a step hides."""
    together = next(way for way in of().ways if "all sites" in way.name)
    assert 1 / 2.6 < together.computing < 1 / 1.6


def test_what_links_do_is_simulated() -> None:
    """A link that carries about half of the work: slots are missed, nothing is lost."""
    plan = of("run.interval=24", "sites.a.link=35 Mbit/s", "run.bits=16")
    thin, wide = plan.links
    assert 0.3 < thin.arrives < 0.6 < 0.95 < wide.arrives


def test_the_interval_follows_the_links() -> None:
    assert setup(sites()).interval == 24
    thin = sites(SMALL, "sites.a.link=40Mbit/s", "sites.b.link=40Mbit/s", "run.bits=16")
    chosen = setup(thin)
    assert chosen.interval == 72
    assert max(used for _, used in load(thin, chosen.groups, 72, 16)) <= 0.7
    assert max(used for _, used in load(thin, chosen.groups, 48, 16)) > 0.7
    reason = next(choice.reason for choice in chosen.choices if choice.name == "interval")
    assert reason.startswith("the uplink between a and the syncer allows no shorter one")
    assert "--interval" not in syncer_words(thin, chosen), "the run finds it by itself"


def test_thin_links__take_fewer_bits_and_keep_the_interval() -> None:
    plan = of("sites.a.link=20Mbit/s", "sites.b.link=20Mbit/s")
    assert (plan.setup.bits, plan.setup.interval) == (0, 24)
    assert all(link.arrives > 0.95 and max(link.up, link.down) < 0.7 * link.has for link in plan.links)


@pytest.mark.parametrize("change", ["run.quorum=2", "sites.a.link=40Mbit/s", "syncer.speed=10 MB/s"])
def test_the_command_for_the_syncer__is_one(change: str) -> None:
    described = sites(SMALL, change)
    chosen = setup(described)
    told = parse_words(SyncerCommand, "syncer", syncer_words(described, chosen))
    assert (told.interval, told.fragments) == (
        (chosen.interval, chosen.fragments) if "speed" in change else (None, None)
    )
    assert told.bits is None
    assert told.length() == (0, described.model.tokens, 0)


def test_learners_are_divided_where_failures_cost_much() -> None:
    chosen = setup(sites(SMALL, "sites.a.chips=4096", "sites.a.mtbi=1 year", "sites.a.restart=10 min"))
    a, b = chosen.groups
    assert (a.learners, b.learners) == (2, 1)
    assert a.working == pytest.approx(working(a.site, 2048))


def test_what_the_file_decides_stays() -> None:
    said = "run.interval=60", "run.fragments=20", "run.overlap=7", "run.quorum=2", "run.bits=4"
    chosen = setup(sites(SMALL, *said))
    assert (chosen.interval, chosen.fragments, chosen.overlap, chosen.quorum, chosen.bits) == (60, 20, 7, 2, 4)


def test_many_learners_are_as_few_that_stand_for_them(monkeypatch: pytest.MonkeyPatch) -> None:
    one = link_effects.Learner(site="a", step_s=1.0, tokens=100, rate=1e7, delay_s=0.01)
    exchange = link_effects.Exchange(
        interval=24,
        fragments=8,
        overlap=2,
        quorum=0,
        bits=16,
        fragment_bytes=1e7,
        merge_s=0,
        syncer_rate=1e8,
    )
    all_of_them = link_effects.simulate([one] * 8, exchange)
    monkeypatch.setattr(link_effects, "LEARNERS_MAX", 4)
    some = link_effects.simulate([one] * 8, exchange)
    assert some.participation["a"] == pytest.approx(all_of_them.participation["a"], abs=0.05)
    assert some.up_bytes_per_s["a"] == pytest.approx(all_of_them.up_bytes_per_s["a"], rel=0.05)


# ---------------------------------------------------------------- what cannot be


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ("sites.a.link=1 kbit/s", "the link of a carries"),
        ("sites.a.memory=100 MB", "the model does not fit"),
        ("syncer.speed=1 kB/s", "merging at the syncer carries"),
        ("model.tokens=1000T", "would take"),
    ],
)
def test_a_plan_that_cannot_finish_says_why(change: str, why: str) -> None:
    with pytest.raises(Impossible, match=why):
        of(change)


def test_command__a_plan_that_cannot_finish(tmp_path: Path, capsys: Said) -> None:
    file = tmp_path / "sites.toml"
    file.write_text(SMALL)
    assert main(["plan", str(file), "--what-if", "sites.a.link=1kbit/s"]) == 1
    said = capsys.readouterr().err
    assert said.startswith("atoll: this plan cannot finish: the link of a")
    assert said.count("\n") == 1


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("link =", "lnik =", "[sites.a]: key \"lnik\" is unknown; did you mean 'link'?"),
        ("[sites.a]", "[sitse.a]", "key \"sitse\" is unknown; did you mean 'sites'?"),
        ('link = "1 Gbit/s"', 'link = "0 Gbit/s"', '[sites.a]: link="0 Gbit/s" must be above 0'),
        ('link = "1 Gbit/s"', 'link = "8 GBps"', "write '8 GB/s' or '8 Gbit/s'"),
        (
            'link = "1 Gbit/s"\n',
            "",
            "[sites.a]: link is missing (bandwidth between site and syncer, in each direction)",
        ),
        ("chips = 2", "chips = -2", "chips=-2 must be 1 or more"),
        ("chips = 2", "chips = 2.5", "chips=2.5 must be a whole number"),
        ("chips = 2", "chips = 2\nlearner_chips = 3", "learner_chips=3 must divide chips=2"),
        ("chips = 2", "chips = 2\ntflops = 3", "needs either tokens_per_s or tflops"),
        ("chips = 2", 'chips = 2\nmtbi = "-1 h"', 'mtbi="-1 h" must be above 0'),
        ("price = 2", "price = -2", "price=-2 must be 0 or more"),
        ("price = 2", "price = nan", "price=nan must be 0 or more"),
        ("price = 2", "elastic = 1", "elastic=1 must be true or false"),
        ('parameters = "100M"', "", "needs either parameters"),
        ('parameters = "100M"', 'parameters = "100M"\nscript = "m.py:f"', "needs either parameters"),
        ('tokens = "1B"', "", "[model]: tokens is missing (total number of training tokens)"),
        ("[model]", "[model", "is not valid TOML"),
        ("[model]", "run = 3\n[model]", "run=3 must be a table"),
        ("[model]", "[run]\nquorum = 5\n[model]", "quorum=5 must be at most the 2 learners"),
        ("[model]", "[run]\ninterval = 10\nfragments = 3\n[model]", "fragments=3 must divide interval=10"),
        ("[sites.a]", '[sites."a b"]', "a site's name must be"),
    ],
)
def test_bad_input_is_one_line(old: str, new: str, message: str, tmp_path: Path, capsys: Said) -> None:
    file = tmp_path / "sites.toml"
    assert old in SMALL
    file.write_text(SMALL.replace(old, new, 1))
    assert main(["plan", str(file)]) == 2
    said = capsys.readouterr().err
    assert message in said
    assert said.count("\n") == 1


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("sites.a.link", "must be like sites.NAME.link=1Gbit/s"),
        ("sites.c.link=1Gbit/s", "site 'c' is not in the file"),
        ("sites.a.lnk=1Gbit/s", "did you mean 'link'?"),
        ("sites.a.chips=many", "'many' is not valid here"),
        ("colour=red", "must be like"),
    ],
)
def test_a_change_that_cannot_be(change: str, message: str) -> None:
    with pytest.raises(ConfigError) as error:
        sites(SMALL, change)
    assert message in str(error.value)


def test_no_such_file_or_example(capsys: Said) -> None:
    assert main(["plan", "three-lab"]) == 2
    assert "did you mean 'three-labs'?" in capsys.readouterr().err
    assert main(["plan", "nothing.toml"]) == 2
    assert "no such file" in capsys.readouterr().err


# ---------------------------------------------------------------- models, examples, all of it


def test_a_model_script_is_counted_without_its_memory(tmp_path: Path, capsys: Said) -> None:
    script = tmp_path / "model.py"
    script.write_text("import torch\ndef make():\n    return torch.nn.Linear(1_000_000, 1000, bias=False)\n")
    file = tmp_path / "sites.toml"
    assert parameters_of(f"{script}:make", "script") == 1e9
    for wrong, message in (
        ("x.py:make", "does not exist"),
        (f"{script}:nothing", "does not return a model"),
        ("x", "like"),
    ):
        file.write_text(SMALL.replace('parameters = "100M"', f'script = "{wrong}"'))
        assert main(["plan", str(file)]) == 2
        assert message in capsys.readouterr().err


def test_examples() -> None:
    assert names() == ["four-clusters", "million-chips", "spot-regions", "three-labs", "two-gpus"]
    for name in names():
        text = read(name)[1]
        found = parse(text, name, (), lambda script, name: 0)
        assert found.about
        assert setup(found).learners >= 2


@pytest.mark.slow
def test_command__before_and_after_a_change(capsys: Said) -> None:
    changes = ["--what-if", "sites.box.price=1.2", "--what-if", "run.interval=48"]
    assert main(["plan", "two-gpus", *changes]) == 0
    said = capsys.readouterr().out
    assert "before: decoupled, 2 learners" in said
    assert "(was 24) set in the file" in said


@pytest.mark.slow
def test_command__json(capsys: Said) -> None:
    assert main(["plan", "two-gpus", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["plan"]["ways"][0]["days"] < 1
    assert len(found["worse"]) == 3


def test_the_page_has_every_key() -> None:
    from atoll.plan.sites import documented

    page = (Path(__file__).parent.parent.parent / "docs/guide/planning.md").read_text()
    assert [row for row in documented() if row not in page] == []
    assert len(list(documented())) == sum(map(len, TABLES.values()))


@pytest.mark.slow
def test_any_sites_give_a_plan_or_a_reason() -> None:
    for seed in range(20):
        chance = random.Random(seed)
        rows = [
            f"""[sites.s{i}]
chips = {2 ** chance.randint(0, 8)}
tflops = {chance.choice((5, 60, 400))}
link = "{chance.choice((5, 100, 1000, 40_000))} Mbit/s"
delay = "{chance.choice((0, 5, 200))} ms"
mtbi = "{chance.choice((3, 100, 9000))} h"
"""
            for i in range(chance.randint(1, 4))
        ]
        model = f'[model]\nparameters = "{chance.choice((1, 100, 7000))}M"\nbatch = "{chance.choice((1, 64, 2000))}k"\n'
        try:
            plan = predict(sites(model + 'tokens = "1B"\n' + "".join(rows)))
        except Impossible:
            continue
        assert 0 < plan.ways[0].computing <= 1, seed
        assert all(0 <= link.arrives <= 1 for link in plan.links), seed
