"""Text that needs no download: the source code that is installed with this Python."""

import random
import sysconfig
from collections.abc import Iterator
from itertools import batched
from pathlib import Path

import numpy as np

SUFFIXES = (".py", ".pyi", ".pyx", ".h", ".hpp", ".cuh", ".rst", ".md")
FILE_BYTES = range(1_000, 400_000)
"""Smaller files are mostly license headers, and larger ones generated tables."""
TOKENIZER_FILES = 500
HELD_OUT_SHARE = 0.02
TRAINING = "training.npy"
HELD_OUT = "held_out.npy"


def source_texts() -> Iterator[str]:
    """Yield each distinct file once, in a fixed random order."""
    roots = {Path(sysconfig.get_path("stdlib")), Path(np.__file__).parents[1]}
    found = (folder / name for root in roots for folder, _, names in root.walk() for name in names)
    paths = sorted({path for path in found if path.suffix in SUFFIXES and path.is_file()})
    random.Random(0).shuffle(paths)
    seen = set()
    for path in paths:
        text = path.read_text(errors="ignore")
        if len(text) in FILE_BYTES and text not in seen:
            seen.add(text)
            yield text


def write_corpus(folder: Path, vocabulary: int, tokens: int) -> int:
    """Write about this many BPE tokens for training, or all that there are, and return their number.

    Whole files are held out.
    """
    from tokenizers import ByteLevelBPETokenizer, Tokenizer

    tokenizer = None
    files: list[np.ndarray] = []
    for texts in batched(source_texts(), TOKENIZER_FILES, strict=False):
        if tokenizer is None:
            untrained = ByteLevelBPETokenizer()
            untrained.train_from_iterator(texts, vocab_size=vocabulary, show_progress=False)
            tokenizer = Tokenizer.from_str(untrained.to_str())
        files += [np.array(encoding.ids, np.int16) for encoding in tokenizer.encode_batch_fast(texts)]
        held_out_files = round(HELD_OUT_SHARE * len(files))
        if sum(map(len, files[:-held_out_files])) >= tokens:
            break
    training = np.concatenate(files[:-held_out_files])
    np.save(folder / TRAINING, training)
    np.save(folder / HELD_OUT, np.concatenate(files[-held_out_files:]))
    return len(training)
