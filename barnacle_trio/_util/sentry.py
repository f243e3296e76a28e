"""Keeps the Sentry data of concurrent calls apart, if the program has imported Sentry."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager, ExitStack, nullcontext

_NO_SCOPE = nullcontext()


def fork_sentry_scope() -> AbstractContextManager[object]:
    """Give the current context a Sentry scope of its own, until the returned object is exited.

    The scope starts with the program's user and tags, and without breadcrumbs. A copy of the
    context keeps it, so an error that is logged there later gets its data.
    """
    isolation_scope = getattr(sys.modules.get("sentry_sdk"), "isolation_scope", None)
    if isolation_scope is None:  # Before 2.0, sentry-sdk lacks it.
        return _NO_SCOPE

    stack = ExitStack()
    stack.enter_context(isolation_scope()).clear_breadcrumbs()
    return stack
