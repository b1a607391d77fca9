"""Runs examples/language_model/pretrain.py, and records the rows that it reads. The file `slow` slows it down."""

import json
import os
import runpy
import sys
import time
from pathlib import Path

EXAMPLE = Path(__file__).parents[2] / "examples/language_model"
sys.path.insert(0, str(EXAMPLE))

import checkpoints  # noqa: E402
import shards  # noqa: E402

read_rows = shards.read_rows


def recorded_rows(paths):
    reader = {"site": os.environ["ATOLL_NAME"], "rank": int(os.environ["RANK"]), "pid": os.getpid()}
    for row in read_rows(paths):
        with open("rows.jsonl", "a") as file:
            file.write(json.dumps(reader | {"row": row[:2].tolist()}) + "\n")
        time.sleep(1.0 if os.path.exists("slow") else 0.0)
        yield row


def oldest(folder):
    return min(folder.glob("step_*.safetensors"), default=None)


shards.read_rows = recorded_rows
if os.environ["RANK"] == "1":
    checkpoints.newest = oldest  # As if another process had saved before rank 0 looked.
runpy.run_path(str(EXAMPLE / "pretrain.py"), run_name="__main__")
