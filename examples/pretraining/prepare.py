"""Write the data and the tokenizer of the small recipe, from Python's own documentation and library."""

import json
import random
from pathlib import Path
from pydoc_data.topics import topics

from tokenizers import ByteLevelBPETokenizer, processors

FILES = 20
HELD_OUT = 50
VOCABULARY = 2048


def paragraphs(texts):
    """Return the distinct paragraphs of medium length, shuffled in the same way on every machine."""
    candidates = {paragraph for text in texts for paragraph in text.split("\n\n")}
    found = sorted(paragraph for paragraph in candidates if 100 <= len(paragraph) <= 1000)
    random.Random(0).shuffle(found)
    return found


def write(path, texts):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))


library = sorted(Path(json.__file__).parents[1].glob("[a-z]*.py"))
sources = {"prose": paragraphs(topics.values()), "code": paragraphs(path.read_text("utf-8") for path in library)}
write(Path("data/held_out.jsonl"), (text for texts in sources.values() for text in texts[:HELD_OUT]))
for name, texts in sources.items():
    for file in range(FILES):
        write(Path(f"data/{name}/{name}-{file:02}.jsonl"), texts[HELD_OUT + file :: FILES])

tokenizer = ByteLevelBPETokenizer()
special = {"bos_token": "<s>", "eos_token": "</s>"}
training = (text for texts in sources.values() for text in texts[HELD_OUT:])
tokenizer.train_from_iterator(training, VOCABULARY, show_progress=False, special_tokens=list(special.values()))
start_token = ("<s>", tokenizer.token_to_id("<s>"))  # torchtitan trains with it, so the exported tokenizer must add it.
tokenizer.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[start_token])
Path("tokenizer").mkdir(exist_ok=True)
tokenizer.save("tokenizer/tokenizer.json")
Path("tokenizer/tokenizer_config.json").write_text(json.dumps(special | {"tokenizer_class": "PreTrainedTokenizerFast"}))
print("wrote data/ and tokenizer/")
