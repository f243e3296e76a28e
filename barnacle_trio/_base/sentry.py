"""Keeps the Sentry data of concurrent calls apart, if the program has initialized Sentry."""

import sys
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

_NO_SCOPE = nullcontext()


def fork_sentry_scope() -> AbstractContextManager[object]:
    """Give the current context a Sentry scope of its own, until the returned object is exited.

    The scope starts with the program's user and tags, and without breadcrumbs. A copy of the
    context keeps it, so an error that is logged there later gets its data.
    """
    sentry_sdk: Any = sys.modules.get("sentry_sdk")
    # Before 2.0, sentry-sdk has no isolation scopes.
    if not hasattr(sentry_sdk, "isolation_scope") or not sentry_sdk.is_initialized():
        return _NO_SCOPE

    stack = ExitStack()
    stack.enter_context(sentry_sdk.isolation_scope()).clear_breadcrumbs()
    return stack
