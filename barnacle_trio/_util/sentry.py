"""Keeps the Sentry data of concurrent calls apart, if the program has initialized Sentry."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager, ExitStack, nullcontext
from contextvars import copy_context
from typing import Any

_NO_SCOPE = nullcontext()


def fork_sentry_scope() -> AbstractContextManager[object]:
    """Give the current context a Sentry scope of its own, until the returned object is exited.

    The scope starts with the program's user and tags, and without breadcrumbs. A copy of the
    context keeps it, so an error that is logged there later gets its data.
    """
    sentry_sdk: Any = sys.modules.get("sentry_sdk")
    # Before 2.0, sentry-sdk has no isolation scopes.
    if not hasattr(sentry_sdk, "isolation_scope") or not _has_client(sentry_sdk.Scope):
        return _NO_SCOPE

    stack = ExitStack()
    stack.enter_context(sentry_sdk.isolation_scope()).clear_breadcrumbs()
    return stack


def _has_client(scope_class: Any) -> bool:
    """Return whether the global scope, or a scope of this context, has an active client.

    Without one, ``is_initialized()`` and the getters of a context's scopes create a dummy client.
    With sentry-sdk 3, that adds a third to the cost of a small call.
    """
    values = (scope_class.get_global_scope(), *copy_context().values())
    # `isinstance` would evaluate a lazy object in another variable, such as Django's user.
    return any(type(value) is scope_class and value.client.is_active() for value in values)
