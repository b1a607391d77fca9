"""A rewritten rule needs a rewritten mutant. `make mutants` would notice a stale one only when its turn comes."""

import tomllib

from tests.support.paths import ROOT


def test_every_mutant__matches_its_module_once() -> None:
    for mutant in tomllib.loads((ROOT / "tests/mutants/mutants.toml").read_text())["mutant"]:
        module = ROOT.joinpath("src", *mutant["module"].split(".")).with_suffix(".py")
        assert module.read_text().count(mutant["old"]) == 1, mutant["name"]
