"""The options of ``barnacle serve``, combined with the environment when the node opens.

Until then, the user's code may still set variables, as `load_dotenv` does, or change the directory.
"""

import os
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from barnacle_trio import ConfigurationError, Node, Strategy, epmd, local_epmd
from barnacle_trio._base.environment import read_variable
from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.net.sockets import is_literal, is_loopback
from barnacle_trio._beam.connections.tls_options import expand_home
from barnacle_trio._calls.remote.function import with_max_concurrent
from barnacle_trio._calls.stored import STORE_VARIABLE
from barnacle_trio._calls.stored.databases.urls import parse_store
from barnacle_trio.strategies._spec import KINDS, parse_words, strategy_words
from ._modules import Function
from ._options import CookieOptions, NodeFlags, TlsFiles, choose_fixed_port, parse_listen


@dataclass(frozen=True, kw_only=True, repr=False)
class WorkerSettings:
    """What the command line says. ``directory`` is the one in which the command was started."""

    flags: NodeFlags
    strategy_words: Sequence[str]
    store: str | None
    limits: Mapping[str, int]
    grace: float
    allow_minority: bool
    page_address: tuple[str, int] | None
    directory: Path

    def check(self) -> None:
        """Raise `ConfigurationError` for the errors that can be found before the import."""
        self.flags.check()
        # `gossip` takes its secret from a variable.
        words = self.strategy_words
        if words and not any(word.lower().startswith("gossip") for word in words):
            parse_words(words)
        if self.store is not None:
            parse_store(self.store)

    async def open_node(self, default_name: str) -> AbstractAsyncContextManager[Node]:
        cookie, tls = self._anchor_all(self.flags.cookie), self._anchor_all(self.flags.tls)
        flags = replace(self.flags, cookie=cookie, tls=tls)
        return await flags.open(
            default_name, allow_cordon=True, allow_minority=self.allow_minority, store=self._url()
        )

    def store_label(self) -> str | None:
        """Describe the store, if there is one. This also imports the driver of its database."""
        url = self._url() or read_variable(STORE_VARIABLE)
        return None if url is None else parse_store(url).label

    def _url(self) -> str | None:
        kind, _, path = (self.store or "").strip().partition(":")
        return f"sqlite:{self._anchor(Path(path))}" if kind == "sqlite" else self.store

    @property
    def has_strategy(self) -> bool:
        return bool(strategy_words(self.strategy_words))

    def strategy(self) -> Strategy:
        if self.has_strategy:
            return parse_words([self._anchor_word(word) for word in self.strategy_words])
        # With a fixed port there is no port mapper to ask, so the worker waits for callers to dial.
        return local_epmd() if choose_fixed_port(self.flags.fixed_port) is None else epmd([])

    def page_token(self) -> str | None:
        """Return the page's token, or raise `ConfigurationError` if it is missing or weak."""
        if self.page_address is None:
            return None
        from barnacle_trio.page._auth import MIN_TOKEN_LENGTH, TOKEN_VARIABLE, read_token_variable

        host, port = self.page_address
        token = read_token_variable()
        if token is None and not is_loopback(host):
            raise ConfigurationError(
                f"other machines could read the page at {host}: set {TOKEN_VARIABLE} to a secret "
                f"of at least {MIN_TOKEN_LENGTH} characters, or use --page 127.0.0.1:{port}"
            )
        return token

    def apply_limits(self, functions: Sequence[Function]) -> list[Function]:
        names = [function.name for function in functions]
        for name in self.limits:
            if name not in names:
                raise ConfigurationError(
                    f"--max-concurrent names {shorten(name)}, which is not served "
                    f"(served: {', '.join(names)})"
                )
        return [
            with_max_concurrent(function, self.limits[name]) if name in self.limits else function
            for name, function in zip(names, functions, strict=True)
        ]

    def _anchor(self, path: Path) -> Path:
        """Return what a path meant before any `os.chdir`, unless only its new meaning exists."""
        original = self.directory / expand_home(path)
        # Unlike `Path.exists`, these do not raise for a folder that cannot be read.
        is_only_here = os.path.exists(path) and not os.path.exists(original)  # noqa: PTH110
        return path if Path.cwd() == self.directory or is_only_here else original

    def _anchor_all[Files: (CookieOptions, TlsFiles)](self, options: Files) -> Files:
        paths: dict[str, Any] = {
            name: self._anchor(value)
            for name, value in vars(options).items()
            if isinstance(value, Path)
        }
        return replace(options, **paths)

    def _anchor_word(self, word: str) -> str:
        name, _, file = word.partition(":")
        takes_file = name in KINDS and ":FILE" in KINDS[name].form
        if takes_file and file and not file.startswith("~"):
            return f"{name}:{self._anchor(Path(file))}"
        return word


def parse_limit(text: str) -> tuple[str, int]:
    name, _, count = text.rpartition("=")
    with suppress(ValueError):
        if name and int(count) > 0:
            return name, int(count)
    raise ConfigurationError(f"--max-concurrent expects FUNCTION=N with N > 0, got {shorten(text)}")


def parse_page_address(text: str) -> tuple[str, int]:
    from barnacle_trio.page._auth import check_extra

    check_extra("--page")
    host, port = parse_listen(text)
    host = "127.0.0.1" if host == "localhost" else host
    if not is_literal(host):
        raise ConfigurationError(
            "--page expects an IP address to listen on, such as 0.0.0.0, or [::] for IPv6, "
            f"got {shorten(host)}"
        )
    return host, port
