"""Gives a site its share of the recipe's batch, and its own part of the data."""

from olmo_core.train import DurationUnit
from torch.utils.data import DataLoader

from atoll.plugin import SiteBatch, wrap


def divide_batch(job, trainer):
    """Give the loader and the train module this site's share of the batch."""
    loader = trainer.data_loader
    module = trainer.train_module
    row_tokens = loader.dataset.sequence_length
    micro_rows = module.rank_microbatch_size // row_tokens
    configured = SiteBatch(row_tokens=row_tokens, replicas=loader.dp_world_size, micro_rows=micro_rows)
    duration = trainer.max_duration
    if duration.unit == DurationUnit.steps:
        batch = job.divide_batch(configured, batch_tokens=loader.global_batch_size, steps=duration.value)
    else:
        batch = job.divide_batch(configured, batch_tokens=loader.global_batch_size, tokens=duration.value)
    if batch is not None:
        loader._global_batch_size = batch.tokens  # The public setter accepts only whole factors.
        module.rank_microbatch_size = batch.micro_rows * row_tokens


def divide_data(job, loader):
    """Let OLMo-core's loader yield the sequences that the run leases to this rank."""
    if not job.shares_data:
        return
    rows = DataLoader(
        loader.dataset,
        batch_size=loader.rank_batch_size // loader.dataset.sequence_length,
        shuffle=loader.shuffle,
        drop_last=True,
        collate_fn=loader.collator,
        num_workers=loader.num_workers,
        prefetch_factor=loader.prefetch_factor,
        pin_memory=loader.target_device_type == "cuda",
    )
    batches = job.batches(rows)
    wrap(loader, "_iter_batches", lambda _: batches)


def remember_tokenizer(finalize, config, dataset):
    """Keep the tokenizer's name with its data set. OLMo-core has no vocabulary to compare."""
    dataset.tokenizer_identifier = config.tokenizer.identifier
    return finalize(config, dataset)
