"""Atoll's contract suite, for OLMo-core on CPUs."""

from pathlib import Path

from atoll.testing.contract import Contract
from atoll.testing.lab import ConfigBatch, Launcher, Setup


class TestOlmoCore(Contract):
    program = Setup(
        script=(Path(__file__).with_name("train.py"),),
        rope_setting="theta",
        launcher=Launcher.TORCHRUN,
        config_batch=ConfigBatch.GLOBAL,
        prepares_data=True,
        environ={"TORCHDYNAMO_DISABLE": "1"},
    )
