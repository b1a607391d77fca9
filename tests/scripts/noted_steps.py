"""A learner of any number of ranks, with short timeouts. Each rank appends its PID to NAME.RANK.steps at every step.

It fails for good once the file NAME.fails exists.
"""

import os
import time
from datetime import timedelta

import torch

import atoll
from atoll.errors import RefusedError

torch.set_num_threads(1)
torch.manual_seed(0)
name = os.environ["ATOLL_NAME"]
timeout_s = float(os.environ.get("TIMEOUT_S", "100"))
model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo", timeout=timedelta(seconds=timeout_s))
    model = torch.nn.parallel.DistributedDataParallel(model)
else:
    import no_compiler  # noqa: F401 (DDP needs the real one)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

learner = atoll.join(model, optimizer, timeout_s=timeout_s, options=atoll.JoinOptions(offline_timeout_s=timeout_s))
torch.manual_seed(learner.data_seed)
with learner, open(f"{name}.{os.environ.get('RANK', '0')}.steps", "a", buffering=1) as log:
    while learner.running:
        if os.path.exists(f"{name}.fails"):
            raise RefusedError("this site cannot go on")
        inputs = torch.randn(8, 8)
        loss = (model(inputs) - inputs).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        time.sleep(0.05)
        print(os.getpid(), file=log)
        learner.step(tokens=8, loss=loss)
