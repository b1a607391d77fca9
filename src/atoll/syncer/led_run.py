"""The run as its leader serves it to observers and evaluations."""

from collections.abc import Mapping
from dataclasses import replace

from atoll.protocol.bulk_messages import Observed, RestoredModel
from atoll.protocol.declared_recipe import RecipeOptions
from atoll.syncer.machine_runner import MachineRunner
from atoll.syncer.options import SyncerOptions
from atoll.syncer.persistence.bootstrap import Bootstrap, Opened
from atoll.syncer.persistence.held_term import HeldTerm
from atoll.syncer.serving.remote_shards import RemoteShards
from atoll.syncer.serving.served_run import ServedRun
from atoll.syncer.shard.host import ShardHost
from atoll.syncer.shard.versions import Published


class LedRun(ServedRun):
    """Holds the parts of a run that appear while its syncer starts, and answers the services' questions from them."""

    held: HeldTerm
    """The syncer's term and its tape. Set before the first call."""

    def __init__(self, options: SyncerOptions, bootstrap: Bootstrap, runner: MachineRunner) -> None:
        super().__init__(bootstrap.run_id)
        self._options = options
        self._bootstrap = bootstrap
        self._runner = runner
        self.opened: Opened | None = None
        """None until the run has a model."""
        self.shards: ShardHost | RemoteShards | None = None
        """None until the run has a model."""

    def describe(self) -> Observed:
        machine = self._runner.machine
        if self.opened is None or machine is None:
            return Observed(self.run_id, machines=self._options.machines)
        layout = self.opened.layout.with_extra(machine.plan.model_settings).with_constants(machine.constants)
        present = replace(self.opened, config=machine.live_config, layout=layout)  # A new stage may have changed both.
        return replace(
            describe_model(self.run_id, present),
            shards=self.shards.addresses if isinstance(self.shards, RemoteShards) else (),
            slot_interval_ns=machine.slots.interval_ns,
            progress=machine.slots.progress.done,
            length=machine.slots.progress.length,
            sites=machine.plan.sites,
            restored=self._restored_model(),
            machines=self._options.machines,
            memory_bytes=self._options.memory_bytes,
        )

    def recipe_options(self) -> RecipeOptions:
        machine = self._runner.machine
        return self._bootstrap.recipe_options if machine is None else machine.recipe_options

    def progress(self) -> float:
        machine = self._runner.machine
        return 0.0 if machine is None else machine.slots.progress.done

    def published(self) -> Mapping[int, Published]:
        return {} if self.shards is None else self.shards.published

    def learners_ns(self) -> int:
        return 0 if self.shards is None else self.shards.learners_ns

    def tape_bytes(self) -> int:
        return self.held.tape_writer.written_bytes

    def newest_slot(self) -> int:
        return max((row.slot for row in self.held.tape_writer.tape.stored.committed.model()), default=-1)

    def _restored_model(self) -> RestoredModel | None:
        """Describe the checkpoint that the run has been rolled back to, if there is one."""
        checkpoint = self.held.tape_writer.tape.stored.committed.restored()
        if checkpoint is None:
            return None
        return RestoredModel(tuple(row.version for row in checkpoint.fragments), checkpoint.slot)


def describe_model(run_id: str, opened: Opened) -> Observed:
    """Return the part of a run's description that an observer needs to rebuild the model's layout."""
    layout = opened.layout
    return Observed(
        run_id=run_id,
        payload=opened.config.payload,
        fragments=len(layout.fragments),
        fingerprint=layout.fingerprint,
        tensors=layout.tensors(),
        extra=layout.extra,
        settings=tuple(opened.config.to_dict().items()),
    )
