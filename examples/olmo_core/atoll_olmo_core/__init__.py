"""OLMo-core as a learner of Atoll. docs/guide/integrations.md in Atoll's repository explains this package."""

from atoll.plugin import check_release

INTERFACE = {
    "olmo_core.train:Trainer.fit": "",
    "olmo_core.train:Trainer.maybe_load_checkpoint": "dir load_trainer_state load_optim_state",
    "olmo_core.data:NumpyDatasetConfig._finalize": "dataset",
    "olmo_core.data:NumpyFSLDataLoader._iter_batches": "",
    "olmo_core.optim:Scheduler.set_lr": "group trainer",
}
"""The methods that this package wraps or calls, with their first parameters."""


def attach(module):
    """Let OLMo-core's Trainer join the run. Atoll calls this right after `olmo_core.train` is imported."""
    check_release("this release of OLMo-core", "ai2-olmo-core==3.0.0", INTERFACE)
    from atoll_olmo_core.training import patch_trainer

    patch_trainer()
