"""A user's script with a Trainer. With --die, it is killed once in the middle of a checkpoint."""

import os
import signal
import sys
from pathlib import Path

import torch.distributed as dist
from transformers import Trainer

from atoll.integrations.transformers import AtollCallback
from tests.scripts.tiny_gpt2 import trainer_of


class Mortal(Trainer):
    def save_model(self, *args, **kwargs):
        super().save_model(*args, **kwargs)
        if "--die" in sys.argv and self.state.global_step == 80 and not Path("died").exists():
            Path("died").touch()
            os.kill(os.getpid(), signal.SIGKILL)


saving = {"save_strategy": "steps", "save_steps": 40, "save_total_limit": 1}
trainer_of(Path("out"), AtollCallback(), kind=Mortal, num_train_epochs=24, **saving).train(resume_from_checkpoint=True)
if dist.is_initialized():  # A rank that exits with a live process group can abort (PyTorch's issue 190489).
    dist.barrier()
    dist.destroy_process_group()
