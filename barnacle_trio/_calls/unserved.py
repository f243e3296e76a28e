"""Explains why a job, a call or a stream has found no worker."""

from collections.abc import Iterable

MAX_LISTED_NAMES = 20


def describe_unserved(subject: str, served: Iterable[str], node: str | None = None) -> str:
    """Say that ``node``, or any node, does not serve ``subject``. List what is served instead.

    The names in ``served`` come from peers, so they must be escaped already.
    """
    names = sorted(served)
    if len(names) > MAX_LISTED_NAMES:
        names[MAX_LISTED_NAMES:] = ["..."]

    problem = "no connected node serves" if node is None else f"{node} does not serve"
    return f"{problem} {subject} (served: {', '.join(names) or 'none'})"


def describe_cordoned(subject: str) -> str:
    """Say that only cordoned nodes serve ``subject``."""
    return (
        f"every connected node that serves {subject} is cordoned: "
        "run `barnacle uncordon NODE`, or start another worker"
    )
