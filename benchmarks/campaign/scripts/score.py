"""Export, evaluate and sample models: python score.py RESULTS.json MODEL...

A model is a file of `atoll export`, or a checkpoint of plain torchtitan. One process scores all of them, because its
imports take longer than an evaluation.
"""

import json
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from safetensors.torch import save_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from transformers import AutoTokenizer, LlamaForCausalLM

from atoll.cli.main import main as atoll

PROMPT = "    def __init__(self"
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


def weights_of_checkpoint(checkpoint, scratch):
    dcp_to_torch_save(checkpoint, scratch / "state.pt")
    state = torch.load(scratch / "state.pt")
    save_file({name: value for name, value in state.items() if name.endswith(".weight")}, scratch / "model.safetensors")
    return scratch / "model.safetensors"


@torch.no_grad()
def held_out_loss(model, tokenizer):
    loss_sum = 0.0
    tokens = 0
    for line in Path("data/held_out.jsonl").read_text().splitlines():
        ids = tokenizer.encode(json.loads(line)["text"])[: model.config.max_position_embeddings]
        row = torch.tensor([ids], device=DEVICE)
        loss_sum += model(row, labels=row).loss.item() * (len(ids) - 1)
        tokens += len(ids) - 1
    return loss_sum / tokens


def sample(model, tokenizer):
    torch.manual_seed(0)
    prompt = torch.tensor([tokenizer.encode(PROMPT)], device=DEVICE)
    [ids] = model.generate(prompt, max_new_tokens=40, do_sample=True, temperature=0.6)
    return tokenizer.decode(ids, skip_special_tokens=True)


def score(source, scratch):
    file = weights_of_checkpoint(source, scratch) if source.is_dir() else source
    folder = scratch / "exported"
    status = atoll(["export", str(file), "--like", "campaign:model", "--to", str(folder)])
    if status:
        sys.exit(status)
    model = LlamaForCausalLM.from_pretrained(folder, dtype=torch.float32).to(DEVICE)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    return {"loss": held_out_loss(model, tokenizer), "sample": sample(model, tokenizer)}


results, *models = map(Path, sys.argv[1:])
scores = []
for source in models:
    with TemporaryDirectory() as scratch:
        scores.append(score(source, Path(scratch)))
results.write_text(json.dumps(scores))
