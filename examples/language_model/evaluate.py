"""Print the loss of a model on held-out text, in nats per byte: python evaluate.py model.safetensors"""

import argparse
import os
from pathlib import Path

import torch
import torch.nn.functional as F

from data import LENGTH, existing_file, read_text, windows
from model import load_model


def model_file(name: str) -> Path:
    """Return the checkpoint that was saved last in a folder or its subfolders, or else the file of this name."""
    files = Path(name).rglob("step_*.safetensors")
    return max(files, key=os.path.getmtime, default=None) or existing_file(name)


parser = argparse.ArgumentParser(description="Print the loss of a model on held-out text, in nats per byte.")
parser.add_argument("model", type=model_file, help="model.safetensors, or a folder of checkpoints")
parser.add_argument("--data", type=existing_file, nargs="+", default=[], help="the files given to train.py")
args = parser.parse_args()

model = load_model(args.model)
_, heldout = read_text(args.data)
starts = torch.linspace(0, len(heldout) - LENGTH - 1, 512).long()  # every model gets the same windows
losses = []
with torch.no_grad():
    for batch_starts in starts.split(32):
        inputs, targets = windows(heldout, batch_starts, LENGTH)
        losses.append(F.cross_entropy(model(inputs).flatten(0, 1), targets.flatten()))
print(f"{torch.stack(losses).mean():.4f}")
