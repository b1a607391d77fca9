"""Real text that needs no download: paragraphs from the sources of Python's library and of PyTorch.

The example's own text is too small for an hour without repeats.
"""

from __future__ import annotations

import json
import random
from collections.abc import Iterable
from pathlib import Path

import torch

from benchmarks.recipe.text_files import STDLIB, Texts

FILE_DOCUMENTS = 50
"""Files are small, so that every site needs a new one during an outage of the data."""
HELD_OUT_DOCUMENTS = 150
FILES_MAX = 400


def write_corpus(folder: Path) -> None:
    """Write held_out.jsonl, and a folder of shuffled files for each source. No paragraph appears twice."""
    library = Texts()
    library.add(STDLIB)
    python = _paragraphs(content for _, content in library.files)
    pytorch = _paragraphs(path.read_bytes() for path in Path(torch.__file__).parent.rglob("*.py"))
    held_out = []
    for source, paragraphs in (("python", python), ("pytorch", pytorch - python)):
        texts = sorted(paragraphs)
        random.Random(0).shuffle(texts)
        held_out += texts[:HELD_OUT_DOCUMENTS]
        starts = range(HELD_OUT_DOCUMENTS, len(texts), FILE_DOCUMENTS)
        for number, start in enumerate(starts[:FILES_MAX]):
            _write(folder / source / f"{source}-{number:03}.jsonl", texts[start : start + FILE_DOCUMENTS])
    _write(folder / "held_out.jsonl", held_out)


def _paragraphs(files: Iterable[bytes]) -> set[str]:
    paragraphs = (paragraph for content in files for paragraph in content.split(b"\n\n"))
    return {paragraph.decode() for paragraph in paragraphs if paragraph.isascii() and 100 <= len(paragraph) <= 1000}


def _write(path: Path, texts: list[str]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
