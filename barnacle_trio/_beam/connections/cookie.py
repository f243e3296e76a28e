"""Reads, validates and selects cookies, and keeps them out of logs and errors.

Sources: OTP's documentation of the module ``auth`` and "Distributed Erlang", section "Security".
"""

import logging
import os
import re
import secrets
import stat
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import trio

from barnacle_trio._base.environment import is_quoted
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.matching import matcher
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.platform import files
from barnacle_trio._base.validation import decode_text, wrap_file_errors

logger = logging.getLogger("barnacle_trio.node")

COOKIE_VARIABLE = "BARNACLE_COOKIE"
MAX_COOKIE_LENGTH = 255  # characters, because a cookie is an atom
# A cookie with fewer characters is too weak for a node that other hosts can reach.
MIN_STRONG_COOKIE_LENGTH = 16
_MAX_FILE_BYTES = 1024  # more than a cookie needs, because editors add blank lines
_PRINTABLE = re.compile(rb"[ -~]+")
# The same format as in OTP: printable text that may contain spaces, then only spaces and newlines.
_FILE_FORMAT = re.compile(rb"([ -~]+)[ \n]*")
_TRAILING_LINE_ENDS = re.compile(r"[\r\n][ \r\n]*\Z")
# A whole cookie that a shell would have expanded: $(...), ${...}, or $NAME. A random password may
# start with a "$" too, so the last form must look like the name of a variable.
_UNEXPANDED = re.compile(rb"\$(\(.+\)|\{.+\}|[A-Z0-9_]*(_|COOKIE)[A-Z0-9_]*)")
_GENERATED_COOKIE_BYTES = 16
_FILE_COMPARISON_TIMEOUT = 1.0  # seconds; a home directory that hangs must not block the node
_FILE_ADVICE = f". To do without this file, pass cookie= or set {COOKIE_VARIABLE}"
_MOUNT_ADVICE = (
    f"If you cannot change the file, as on a read-only mount, put its content in {COOKIE_VARIABLE} "
    "or cookie=, or give its path to --cookie-file"
)
_SPACE_WARNING = "the cookie in %s begins or ends with a space, which counts as part of it"


def read_cookie_variable() -> str | None:
    """Return ``BARNACLE_COOKIE`` without trailing line ends, or None if it is unset or empty."""
    return _TRAILING_LINE_ENDS.sub("", os.environ.get(COOKIE_VARIABLE, "")) or None


def check_cookie_variable(cookie: str) -> None:
    """Validate the value of ``BARNACLE_COOKIE``, and log a warning about likely mistakes."""
    check_cookie(cookie, f"the cookie in {COOKIE_VARIABLE}")

    # The value is used unchanged, because other nodes may have the same one.
    if is_quoted(cookie):
        logger.warning("%s is enclosed in quotes, which are part of the cookie", COOKIE_VARIABLE)
    if cookie != cookie.strip():
        logger.warning(_SPACE_WARNING, COOKIE_VARIABLE)


async def describe_cookie_variable(cookie: str, from_flags: str | bytes | None) -> str:
    """Return a sentence for error messages, saying that the cookie is from ``BARNACLE_COOKIE``.

    If the variable overrides a different cookie in ``-setcookie`` (``from_flags``) or in the cookie
    file, the sentence says that too.
    """
    await trio.lowlevel.checkpoint()
    source = f"This node uses the cookie in {COOKIE_VARIABLE}"

    overridden = from_flags
    if overridden is None:
        with trio.move_on_after(_FILE_COMPARISON_TIMEOUT), suppress(ConfigurationError):
            overridden = await trio.to_thread.run_sync(find_cookie_file, abandon_on_cancel=True)

    same_cookie = cookie if isinstance(overridden, str) else cookie.encode()
    if overridden is None or overridden == same_cookie:
        return source
    location = "~/.erlang.cookie" if from_flags is None else "-setcookie"
    return f"{source}; {location} has a different one, which is used if the variable is unset"


def check_cookie(cookie: str | bytes, what: str = "the cookie") -> bytes:
    """Check that a cookie has 1 to 255 printable ASCII characters, and return it as bytes.

    Error messages refer to the cookie as ``what``, and never contain any part of it.
    """
    if not isinstance(cookie, str | bytes):
        raise ConfigurationError(f"{what} must be a str or bytes, got {type(cookie).__name__}")

    # A UnicodeEncodeError would contain the cookie, so non-ASCII text is checked separately.
    encoded = cookie.encode("ascii", "replace") if isinstance(cookie, str) else cookie
    if not encoded:
        raise ConfigurationError(f"{what} is empty")
    if len(encoded) > MAX_COOKIE_LENGTH:
        raise ConfigurationError(
            f"{what} has {len(encoded)} characters, but Erlang's limit is {MAX_COOKIE_LENGTH}"
        )
    if isinstance(cookie, str) and not cookie.isascii():
        raise ConfigurationError(f"{what} contains non-ASCII characters")
    if encoded[-1:] in b"\r\n":
        raise ConfigurationError(
            f"{what} ends with a newline; if it was read from a file, call .strip() on it"
        )
    if not _PRINTABLE.fullmatch(encoded):
        raise ConfigurationError(f"{what} contains a non-printable character")
    return encoded


class Cookies:
    """Selects the cookie for each peer. Cookies never appear in its repr or errors.

    ``peers`` maps node names or glob patterns (``"db*"``, ``"*@10.0.0.7"``) to cookies. An exact
    name takes precedence over patterns, and the first matching pattern over later ones.
    ``source`` is a sentence for error messages that says where the default cookie came from.
    """

    __slots__ = ("_cookies_by_name", "_default", "_glob_cookies", "_source")

    def __init__(
        self,
        default: str | bytes,
        peers: Mapping[str, str | bytes] | None = None,
        *,
        source: str | None = None,
    ) -> None:
        self._source = source
        self._default = check_cookie(default)
        self._cookies_by_name = {
            pattern: check_cookie(cookie, f"the cookie for {pattern}")
            for pattern, cookie in (peers or {}).items()
        }
        self._glob_cookies = [
            (matcher(pattern), cookie)
            for pattern, cookie in self._cookies_by_name.items()
            if "@" not in pattern or any(char in pattern for char in "*?[")
        ]

    def for_peer(self, name: NodeName) -> bytes:
        return self._specific_cookie(name) or self._default

    def hint(self, name: NodeName) -> str:
        """Return advice to append to the error when this peer rejects the cookie. May be empty."""
        if self._specific_cookie(name) is None:
            hint = "" if self._source is None else f". {self._source}"
            if self._default != self._default.strip(b"\"' "):
                hint += ". This node's cookie includes a quote or a space at its start or end"
            return hint
        return (
            f". This node has a specific cookie for {name}. Both nodes must use the same cookie, "
            "so override it on one side only"
        )

    def _specific_cookie(self, name: NodeName) -> bytes | None:
        exact = self._cookies_by_name.get(name)
        if exact is not None:
            return exact
        return next((cookie for matches, cookie in self._glob_cookies if matches(name)), None)

    def check_strength(self, *, beyond_loopback: bool, insecure_cookie: bool = False) -> None:
        """Raise `ConfigurationError` if a cookie is easy to guess.

        A short cookie is refused only if other hosts can reach the node.
        """
        if insecure_cookie:
            return

        cookies = (self._default, *self._cookies_by_name.values())
        if any(_UNEXPANDED.fullmatch(cookie.strip(b"\"' ")) for cookie in cookies):
            raise ConfigurationError(
                "the cookie is a reference such as ${NAME} or $(NAME) that was not expanded, so "
                "anyone can guess it: give the cookie itself (in Kubernetes, define NAME earlier "
                "in the same env list)"
            )

        # An attacker who observes one handshake can try millions of cookies per second offline.
        if beyond_loopback and any(len(cookie) < MIN_STRONG_COOKIE_LENGTH for cookie in cookies):
            raise ConfigurationError(
                f"the cookie has fewer than {MIN_STRONG_COOKIE_LENGTH} characters, but other "
                "hosts can reach this node: use a longer cookie, bind to loopback, or pass "
                "insecure_cookie=True"
            )

    def __repr__(self) -> str:
        return f"<Cookies: a default and {len(self._cookies_by_name)} for some peers>"


def read_cookie_file(environ: Mapping[str, str] | None = None) -> bytes:
    """Read the cookie file that this user's Erlang nodes use, or create one. This blocks.

    The file is ``.erlang.cookie`` in the home directory, or else in Erlang's configuration
    directory. Unlike Erlang, this function refuses a symbolic link, which could point anywhere.
    """
    environ = os.environ if environ is None else environ
    cookie = find_cookie_file(environ)
    if cookie is None:
        path = _cookie_paths(environ)[0]
        _create_file(path)
        cookie = _read_file(path)
        if cookie is None:
            raise ConfigurationError(f"the cookie file {path} was removed while it was read")
    return cookie


def find_cookie_file(environ: Mapping[str, str] | None = None) -> bytes | None:
    """Read the cookie like `read_cookie_file`, but return None if there is no file."""
    for path in _cookie_paths(os.environ if environ is None else environ):
        cookie = _read_file(path)
        if cookie is not None:
            return cookie
    return None


def _cookie_paths(environ: Mapping[str, str]) -> list[Path]:
    home = files.erlang_home(environ)
    if home is None:
        raise ConfigurationError(
            f"no cookie was given, and the cookie file cannot be found because "
            f"{files.HOME_VARIABLE} is not set: pass cookie= or set {COOKIE_VARIABLE}"
        )

    directories = [Path(home), *files.erlang_config_directories(home, environ)]
    return [directory / ".erlang.cookie" for directory in directories]


def _read_file(path: Path) -> bytes | None:
    # Do not follow a link or block on a pipe. Check the opened file, because the path can change.
    flags = os.O_RDONLY | files.BINARY | files.NO_FOLLOW | files.NON_BLOCKING
    with wrap_file_errors(f"the cookie file {path}", _FILE_ADVICE):
        if path.is_symlink():
            raise ConfigurationError(
                f"the cookie file {path} is a symbolic link (mounted secrets often are): "
                f"replace it with a regular file. {_MOUNT_ADVICE}"
            )

        try:
            descriptor = os.open(path, flags)
        except FileNotFoundError:
            return None

        try:
            _check_permissions(path, os.fstat(descriptor))
            content = os.read(descriptor, _MAX_FILE_BYTES + 1)
        finally:
            os.close(descriptor)

    if len(content) > _MAX_FILE_BYTES:
        raise ConfigurationError(f"the cookie file {path} is longer than {_MAX_FILE_BYTES} bytes")
    return parse_cookie_file(content, path)


def parse_cookie_file(content: bytes, path: Path) -> bytes:
    """Parse a cookie file in the format of OTP. Errors never contain any of the content."""
    try:
        content = decode_text(content).encode()
    except ValueError as error:
        raise ConfigurationError(f"the cookie file {path} cannot be used: {error}") from None
    if not content.strip(b"\n"):
        raise ConfigurationError(f"the cookie file {path} is empty")

    match = _FILE_FORMAT.fullmatch(content)
    if match is None:
        raise ConfigurationError(
            f"the cookie file {path} cannot be used: {_describe_format_error(content)}"
        )

    cookie = check_cookie(match[1], f"the cookie in {path}")
    if cookie != cookie.strip():
        logger.warning(_SPACE_WARNING, path)
    return cookie


def _describe_format_error(content: bytes) -> str:
    if content.startswith(b"\n"):
        return "it contains an empty line before the cookie"
    if len(content.strip().splitlines()) > 1:
        return "it contains more than one line"
    if b"\t" in content:
        return "it contains a tab"
    return "it contains a character that is not printable ASCII"


def _check_permissions(path: Path, info: os.stat_result) -> None:
    if not stat.S_ISREG(info.st_mode):
        raise ConfigurationError(f"the cookie file {path} is not a regular file")
    if files.belongs_to_another_user(info):
        raise ConfigurationError(
            f"the cookie file {path} belongs to another user; run chown on it. {_MOUNT_ADVICE}"
        )
    if files.HAS_FILE_MODES and info.st_mode & 0o077:
        raise ConfigurationError(
            f"the cookie file {path} is accessible to other users "
            f"(mode {stat.S_IMODE(info.st_mode):04o}); run chmod 400 on it. {_MOUNT_ADVICE}"
        )


def _create_file(path: Path) -> None:
    cookie = secrets.token_hex(_GENERATED_COOKIE_BYTES)
    temporary = path.with_name(f"{path.name}.{secrets.token_hex(8)}")
    with wrap_file_errors(f"the cookie file {path}", _FILE_ADVICE):
        descriptor = os.open(
            temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, files.SECRET_FILE_MODE
        )
        try:
            try:
                os.write(descriptor, cookie.encode("ascii"))
            finally:
                os.close(descriptor)

            # This never replaces a file, so two programs that start together use the same cookie.
            files.publish_file(temporary, path)
        except FileExistsError:
            return
        finally:
            temporary.unlink(missing_ok=True)
    logger.warning("no cookie was given or found, so a random one was written to %s", path)
