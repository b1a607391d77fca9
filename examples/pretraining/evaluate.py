"""Print the held-out loss of a run's model, in nats per token: atoll eval RUN -- python evaluate.py recipes:small"""

import argparse
import json
import signal
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("recipe", help="recipes:small or recipes:large")
parser.add_argument("model", help="the file or folder that `atoll eval` passes")
args = parser.parse_args()

signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that SIGTERM removes the temporary folder.
device = "cuda" if torch.cuda.is_available() else "cpu"
with TemporaryDirectory(dir=".", prefix=".evaluate-") as scratch:
    folder = f"{scratch}/model"
    export = ["export", args.model, "--like", args.recipe, "--to", folder]
    subprocess.run([sys.executable, "-m", "atoll", *export], check=True)
    model = AutoModelForCausalLM.from_pretrained(folder).to(device)
    tokenizer = AutoTokenizer.from_pretrained(folder)

loss_sum = 0.0
tokens = 0
texts = (json.loads(line)["text"] for line in Path("data/held_out.jsonl").read_bytes().splitlines())
for text in filter(None, texts):  # an empty text has no loss
    ids = tokenizer.encode(text)
    row = torch.tensor([ids[: model.config.max_position_embeddings]], device=device)
    with torch.no_grad():
        loss_sum += model(row, labels=row).loss.item() * (row.shape[1] - 1)
    tokens += row.shape[1] - 1
print(f"{loss_sum / tokens:.4f}")
