"""The contract's recipe for the programs that train a model of Hugging Face: llama.py KIND."""

import contextlib
import os
import sys
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch.utils.data import DataLoader, Dataset
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from atoll.testing import witness

# The split site has twice the batch, in smaller micro-batches. Atoll must halve it, and leave the others as they are.
MICRO_ROWS = 2 if witness.IS_SPLIT else witness.BATCH_ROWS
ACCUMULATION = witness.BATCH_ROWS // MICRO_ROWS
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
"""Only the loop uses a GPU."""


class Rows(Dataset):
    def __init__(self, count=witness.FILES * witness.FILE_ROWS):
        self.tokenizer = AutoTokenizer.from_pretrained(witness.TOKENIZER)
        self.count = count

    def __len__(self):
        return self.count

    def __getitem__(self, row):
        ids = torch.tensor(self.tokenizer.encode(f"<s> {witness.text_of(*divmod(row, witness.FILE_ROWS))}"))
        return {"input_ids": ids, "labels": ids}


def llama():
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    rope = {"rope_type": "default", "rope_theta": witness.THETA}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=1024, rope_parameters=rope, **sizes))

    def watch(model, _, inputs, outputs):
        if model.training:
            # The Trainer lets the model divide its own loss by the tokens of all micro-batches.
            mean_loss = model.loss_function(outputs.logits, inputs["labels"], model.config.vocab_size)
            witness.trained_on(inputs["input_ids"], mean_loss.item())
        else:
            witness.write("validation", seen=model.model.embed_tokens.weight[witness.SEEN_TOKEN].tolist())

    model.register_forward_hook(watch, with_kwargs=True)
    return model


def adamw(model):
    optimizer = torch.optim.AdamW(model.parameters(), witness.LR, (0.9, witness.BETA2), 1e-8, witness.WEIGHT_DECAY)
    return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / witness.STEPS)


def with_trainer(model):
    from transformers import Trainer, TrainingArguments

    recipe = {"learning_rate": witness.LR, "adam_beta2": witness.BETA2, "weight_decay": witness.WEIGHT_DECAY}
    every = {"save_steps": witness.SAVE_EVERY, "save_total_limit": 2, "eval_strategy": "steps", "eval_steps": 77}
    quiet = {"report_to": [], "use_cpu": True, "disable_tqdm": True}
    size = {"max_steps": witness.STEPS, "per_device_train_batch_size": MICRO_ROWS}
    args = TrainingArguments("outputs", gradient_accumulation_steps=ACCUMULATION, **recipe, **every, **quiet, **size)
    rows = Rows()
    trainer = Trainer(model, args, train_dataset=rows, eval_dataset=Rows(4), processing_class=rows.tokenizer)
    trainer.train(resume_from_checkpoint=any(Path(args.output_dir).glob("checkpoint-*")))


def with_lightning(model):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch).loss

        validation_step = training_step

        def configure_optimizers(self):
            optimizer, scheduler = adamw(self)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    saving = lightning.pytorch.callbacks.ModelCheckpoint(
        "outputs", save_last=True, every_n_train_steps=witness.SAVE_EVERY, enable_version_counter=False
    )
    quiet = {"logger": False, "enable_progress_bar": False, "num_sanity_val_steps": 0}
    length = {"max_steps": witness.STEPS, "max_time": os.environ.get("MAX_TIME")}
    trainer = lightning.Trainer(
        **length, accumulate_grad_batches=ACCUMULATION, val_check_interval=77, callbacks=[saving], **quiet
    )
    trainer.fit(Module(), DataLoader(Rows(), MICRO_ROWS, shuffle=True), DataLoader(Rows(4), 4), ckpt_path="last")


def with_accelerate(model):
    from accelerate import Accelerator

    from atoll.integrations.accelerate import run_epochs

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
    folder = Path("outputs", os.environ["ATOLL_NAME"])
    loader = DataLoader(Rows(), MICRO_ROWS, shuffle=True)
    model, optimizer, scheduler, loader = accelerator.prepare(model, *adamw(model), loader)
    if (folder / "state").exists():
        accelerator.load_state(folder / "state")
    step = 0
    try:
        for _ in run_epochs(accelerator, steps=witness.STEPS):
            for batch in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(model(**batch).loss)
                    optimizer.step()
                    scheduler.step()
                    optimizer.zero_grad()
                step += accelerator.sync_gradients
                if accelerator.sync_gradients and step % witness.SAVE_EVERY == 0:
                    accelerator.save_state(folder / "state")
    except witness.FaultError as error:  # The script swallows it below, so Atoll would not see it.
        accelerator.learner.close(error)
        raise
    except SystemExit:  # A planned exit, as the guide has it.
        accelerator.learner.leave()
        raise
    accelerator.save_state(folder / "state")
    model.eval()(**next(iter(DataLoader(Rows(4), 4))))


def on_device(batch):
    return {name: values.to(DEVICE) for name, values in batch.items()}


def with_loop(model):
    """It passes no `resumed_step`, so only the run knows its numbers. After a failure, one start loads nothing."""
    import atoll

    folder = Path("outputs", os.environ["ATOLL_NAME"])
    failure = folder / "failed"
    model.to(DEVICE)
    optimizer = torch.optim.AdamW(model.parameters(), witness.LR, (0.9, witness.BETA2), 1e-8, witness.WEIGHT_DECAY)
    newest = max(folder.glob("checkpoint-*/model.safetensors"), default=None)
    if newest is not None and not failure.exists():
        optimizer.load_state_dict(torch.load(newest.with_name("optimizer.pt")))
    failure.unlink(missing_ok=True)

    def save(number):
        checkpoint = folder / f"checkpoint-{number:06}"
        checkpoint.mkdir(parents=True, exist_ok=True)
        torch.save(optimizer.state_dict(), checkpoint / "optimizer.pt")
        save_file(model.state_dict(), checkpoint / "unfinished")
        (checkpoint / "unfinished").replace(checkpoint / "model.safetensors")

    keeps_batch = "KEEP_BATCH" in os.environ
    recipe = {"batch_tokens": witness.RECIPE_BATCH_TOKENS, "micro_batch_tokens": MICRO_ROWS * witness.ROW_TOKENS}
    options = atoll.JoinOptions(compatibility_tag=f"tokenizer in {witness.TOKENIZER}")
    with atoll.join(
        model, optimizer, steps=witness.STEPS, options=options, **({} if keeps_batch else recipe)
    ) as learner:
        accumulation = ACCUMULATION if keeps_batch else learner.accumulation
        batches = learner.batches(DataLoader(Rows(), MICRO_ROWS, shuffle=True))
        while learner.running:
            optimizer.param_groups[0]["lr"] = witness.LR * (1 - learner.recipe_step / witness.STEPS)
            try:
                loss = sum(model(**on_device(next(batches))).loss for _ in range(accumulation)) / accumulation
            except witness.FaultError:
                failure.touch()
                raise
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            learner.step(witness.BATCH_ROWS * witness.ROW_TOKENS if keeps_batch else 1, loss)
            if learner.checkpoint_step % witness.SAVE_EVERY == 0 or not learner.running:
                save(learner.checkpoint_step)
    model.eval()(**on_device(next(iter(DataLoader(Rows(4), 4)))))


witness.watch_torch()
with contextlib.suppress(witness.FaultError):
    globals()[f"with_{sys.argv[1]}"](llama())
