"""Finds the examples and the documentation's programs of each release."""

import ast
import re
from dataclasses import dataclass, field
from functools import cache

from tests.compatibility.releases import MISSING_HISTORY, RELEASES, TODAY, read_files
from tests.support.process import ROOT
from tests.support.scale import LONG

LANGUAGES = ("python", "py", "ipython", "console")

# The format of the released pages. It is fixed, whatever today's pages look like.
FENCE = re.compile(
    r"^(?:<!-- test: (?P<needs>.*?) -->\n)?```(?P<language>\w+)\n(?P<text>.*?)^```\n"
    r"(?:\n```text\n(?P<output>.*?)^```\n)?"
    r"(?:\n```elixir\n(?P<session>iex>.*?)^```\n)?",
    re.MULTILINE | re.DOTALL,
)


@dataclass(frozen=True)
class Program:
    """An example, or a code block of a page. Programs are equal if they do and promise the same."""

    release: str = field(compare=False)
    path: str = field(compare=False)
    line: int | None = field(compare=False)
    text: str = field(compare=False)

    kind: str
    """``example``, or the language of the code block."""
    code: str
    """The code without comments, docstrings and layout."""
    setup: str = ""
    """The ``<!-- test: ... -->`` comment above a code block."""
    output: str | None = None
    session: str | None = None
    """Text with the ``iex>`` commands to run against the program, and their results."""

    def __str__(self):
        location = f"{self.release}:{self.path}"
        return location if self.line is None else f"{location}:{self.line}"

    @property
    def requirements(self):
        """The (keyword, argument) pairs of the comment, such as ``("peer", "a@127.0.0.1")``."""
        parts = [part.strip().partition(" ") for part in self.setup.split(";") if part]
        return [(keyword, argument) for keyword, _, argument in parts]

    @property
    def file_name(self):
        """The name in a block's first line. Such a block is one of a page's several files."""
        title = re.match(r"# (\w+\.py)\n", self.text)
        return title[1] if title and self.kind == "python" else None

    def needs(self, keyword):
        return [argument for found, argument in self.requirements if found == keyword]


def read_sources(release):
    """Return the text of each page and of each Python file of the examples."""
    if release == TODAY:
        paths = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.py")]
        return {path.relative_to(ROOT).as_posix(): path.read_text() for path in paths}

    return {
        path: content.decode()
        for path, content in read_files(release, "README.md", "docs", "examples").items()
        if path.endswith(".py" if path.startswith("examples/") else ".md")
    }


@cache
def _normalize(text):
    tree = ast.parse(text)
    for node in ast.walk(tree):
        is_string_statement = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        if is_string_statement:
            node.value.value = ""
    return ast.dump(tree)


def _code_blocks(release, path, page):
    for match in FENCE.finditer(page):
        language = match["language"]
        if language not in LANGUAGES:
            continue

        text = match["text"]
        yield Program(
            release=release,
            path=path,
            line=page.count("\n", 0, match.start("text")) + 1,
            text=text,
            kind=language,
            code=_normalize(text) if language == "python" else text,
            setup=match["needs"] or "",
            output=match["output"],
            session=match["session"],
        )


def _example_file(release, path, text):
    docstring = ast.get_docstring(ast.parse(text)) or ""
    shown = re.search(rf"^    \$ python {path}.*\n((?:    .*\n?)+)", docstring, re.MULTILINE)
    session = re.findall(r"^ *iex> .*\n.*\n?", docstring, re.MULTILINE)

    return Program(
        release=release,
        path=path,
        line=None,
        text=text,
        kind="example",
        code=_normalize(text),
        output=re.sub(r"(?m)^ +", "", shown[1]).rstrip() + "\n" if shown else None,
        session="".join(session) or None,
    )


@cache
def programs_of(release):
    """Return the programs of a release. A subfolder of `examples/` is one program."""
    programs = []
    folders = {}

    for path, text in sorted(read_sources(release).items()):
        folder = path.rpartition("/")[0]
        if path.endswith(".md"):
            programs.extend(_code_blocks(release, path, text))
        elif folder == "examples":
            programs.append(_example_file(release, path, text))
        else:
            folders.setdefault(folder, []).append(_normalize(text))

    for folder, modules in folders.items():
        programs.append(Program(release, folder, None, "", "example", "\n".join(modules)))

    return programs


def released_programs():
    """Return each distinct released program once, under the oldest release that has it."""
    if MISSING_HISTORY:
        return []
    return list(dict.fromkeys(program for release in RELEASES for program in programs_of(release)))


def programs_to_run(*kinds):
    """Return the released programs that today's tests do not run; in a long run, all of them."""
    current = set() if LONG or MISSING_HISTORY else set(programs_of(TODAY))
    return [
        program
        for program in released_programs()
        if program.kind in kinds and program not in current and program.file_name is None
    ]
