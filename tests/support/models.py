"""The programs of docs/guides/models.md. The models are fakes: real ones need PyTorch."""

import re
import shlex

from tests.support.pages import PAGES

PAGE = "docs/guides/models.md"
COMMANDS = {
    line.split()[0]: shlex.split(line)
    for line in re.findall(r"^barnacle (.*)$", PAGES[PAGE], re.MULTILINE)
}
"""The arguments of the page's `barnacle` commands, by subcommand."""

_FAKES = {
    "sentence_transformers.py": """
import numpy as np

class SentenceTransformer:
    def __init__(self, name): ...
    def encode(self, texts):
        return np.array([[len(text), 0.5] for text in texts], np.float32)
""",
    "writer.py": """
import time, api

def generate(prompt, *, max_tokens):
    try:
        yield from (" deep", " and", " wide")
        while prompt == "endless":
            time.sleep(0.01)
            yield "."
    finally:
        print("closed", prompt)

write = api.write.implement(generate)
""",
}


def save_programs(folder):
    programs = re.findall(r"This is `(\w+\.py)`:\n\n```py\n(.*?)^```", PAGES[PAGE], re.M | re.S)
    for name, text in (dict(programs) | _FAKES).items():
        (folder / name).write_text(text, encoding="utf-8")
