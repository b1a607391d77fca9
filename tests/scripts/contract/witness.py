"""The recipe of tests/integrations/contract/test_contract.py, and a record of what a program really does with it.

Each rank appends its events to NAME.RANK.events. The environment's SPLIT=1 doubles the batch.
"""

import json
import os
import time
from pathlib import Path

from atoll.learner.driver import Driver

LR = 2e-3
BETA2 = 0.95
WEIGHT_DECAY = 0.1
SAVE_EVERY = 20
FILES = 20
FILE_ROWS = 1000
ROW_TOKENS = 16
"""A row begins with <s>, its file and its line."""
SEEN_TOKEN = 5
"""Its embedding stands for the model."""
STEPS = int(os.environ.get("STEPS", 100))
IS_SPLIT = os.environ.get("SPLIT") == "1"
BATCH_ROWS = 8 if IS_SPLIT else 4
SEQUENCE_TOKENS = ROW_TOKENS * (1 + IS_SPLIT)
"""For the programs that pack rows."""
RECIPE_BATCH_TOKENS = int(os.environ.get("RECIPE_BATCH_TOKENS", 0))
"""If set, this is the config's global batch, and every second token is masked out of the loss."""
TOKENIZER = os.environ.get("TOKENIZER", "tokenizer")
THETA = int(os.environ.get("THETA", 10_000))
steps = 0
stepped_s = 0.0


class FaultError(Exception):
    """An error that the script or the program swallows."""


def is_due(event):
    """Return True once, after five steps of a start, if the test has created the file of this name."""
    if steps < 5 or not Path(event).exists():
        return False
    Path(event).unlink()
    return True


def text_of(file, line):
    return " ".join(map(str, [file, line, *range(ROW_TOKENS - 3)]))


def write(kind, **values):
    rank = os.environ.get("RANK") or os.environ.get("NODE_RANK", "0")
    with Path(f"{os.environ.get('ATOLL_NAME', 'alone')}.{rank}.events").open("a") as file:
        file.write(json.dumps({"kind": kind, "pid": os.getpid(), "step": steps, **values}) + "\n")


def trained_on(ids, loss, tokens=None):
    """Call this on one of the ranks that share a batch. ids: its tokens, without padding."""
    if is_due("fail"):
        raise FaultError("no data")
    if is_due("exit"):
        raise SystemExit(0)
    rows = [row[1:3] for row in ids.reshape(-1, ROW_TOKENS).tolist()]
    write("batch", rows=rows, tokens=tokens or ROW_TOKENS * len(rows), loss=float(loss))


def stepped(**adam):
    """Record the values that Adam really uses. The file `pace` holds the shortest duration of a step."""
    global steps, stepped_s
    write("adam", **adam)
    steps += 1
    time.sleep(max(0.0, stepped_s + float(Path("pace").read_text() or 0) - time.monotonic()))
    stepped_s = time.monotonic()


def watch_reports():
    step = Driver.step

    def report(driver, tokens, loss, skipped, decay):
        write("report", tokens=tokens, loss=loss, decay=dict(decay), progress=driver.status.progress)
        return step(driver, tokens, loss, skipped, decay)

    Driver.step = report


def has_gradient(parameter):
    return parameter.grad is not None and getattr(parameter.grad, "_local_tensor", parameter.grad).any()


def watch_torch():
    from torch.optim import Adam

    begin = Adam._init_group
    seen = []

    def begin_group(optimizer, group, *args):
        seen.extend([optimizer] * (not seen))
        is_first = optimizer is seen[0] and group is max(optimizer.param_groups, key=lambda each: each["weight_decay"])
        if is_first and any(map(has_gradient, group["params"])):  # torchtitan creates its state by a step without any
            count = max((int(state["step"]) for state in optimizer.state.values() if state), default=0)
            stepped(lr=group["lr"], beta2=group["betas"][1], weight_decay=group["weight_decay"], count=count)
        return begin(optimizer, group, *args)

    Adam._init_group = begin_group
    watch_reports()
