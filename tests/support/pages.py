"""The pages of the manual, and their code blocks."""

import re

from tests.support.ports import free_port
from tests.support.process import ROOT

PAGES = {
    path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8")
    for path in [*sorted(ROOT.glob("*.md")), *sorted(ROOT.glob("docs/**/*.md"))]
}
FENCE = re.compile(
    r"^(?:<!-- test: (?P<needs>.*?) -->\n)?```(?P<language>\w+)\n(?P<text>.*?)^```\n"
    r"(?:\n```text\n(?P<prints>.*?)^```\n)?"
    r"(?:\n```elixir\n(?P<session>iex>.*?)^```\n)?",
    re.MULTILINE | re.DOTALL,
)


class Block:
    """A fenced code block. ``line`` is the number of its first line on the page."""

    def __init__(self, page, found):
        self.page = page
        self.line = PAGES[page].count("\n", 0, found.start("text")) + 1
        self.text = found["text"]
        self.needs = found["needs"] or ""
        self.prints = found["prints"]
        self.session = found["session"]
        title = re.match(r"# (\w+\.py)\n", self.text)
        self.file_name = title and title[1]

    def requirements(self, what):
        needs = (item.strip().partition(" ") for item in self.needs.split(";"))
        return [value for key, _, value in needs if key == what]

    def code(self):
        """Return the code without `trio.run(main)`, padded to keep the page's line numbers."""
        text = re.sub(r"^trio\.run\(main\)$", "", self.text, flags=re.MULTILINE)
        for number in self.requirements("port"):
            text = text.replace(number, str(free_port()))
        return "\n" * (self.line - 1) + text

    def load(self, **replacements):
        """Run the block's definitions, replace some of its globals, and return all of them."""
        namespace = {}
        exec(compile(self.code(), self.page, "exec"), namespace)  # noqa: S102 - the manual's code
        namespace.update(replacements)
        return namespace


def blocks(language):
    return [
        Block(page, found)
        for page, text in PAGES.items()
        for found in FENCE.finditer(text)
        if found["language"] == language
    ]


def block_with(language, *fragments):
    """Return the only block in this language that contains all of the fragments."""
    [block] = [block for block in blocks(language) if all(text in block.text for text in fragments)]
    return block


def normalize(line):
    """Remove what varies between runs: numbers, padding and the codec in use."""
    line = re.sub("the (compiled|pure Python) codec.*", "the codec", line)
    line = re.sub("  latency .*", "", line)  # It is not known immediately.
    return re.sub(r"\s+", " ", re.sub(r"\d+(\.\d+)?", "0", line)).strip()
