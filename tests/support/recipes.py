"""Read the recipes of docs/guides/strategies.md, so that tests run them as they are written."""

import re

from tests.support.process import ROOT

PAGE = ROOT / "docs/guides/strategies.md"


def section(heading):
    """Return the text under a second-level heading."""
    _, found, rest = PAGE.read_text().partition(f"\n## {heading}\n")
    assert found, f"{PAGE} has no section {heading!r}"
    return rest.partition("\n## ")[0]


PLATFORMS = dict(
    re.findall(r"^\| (\w.*?) \| `(.*?)` \|", section("Choosing a strategy"), re.MULTILINE)
)
"""The strategy for each platform, as a Python expression."""
