"""A live web page that shows a node and its cluster. Requires the ``page`` extra."""

# `_server.py` serves the page, `_http.py` speaks HTTP, and `_auth.py` decides who may read.
# `_probes.py` answers `/ready` and `/live`, and `_actions.py` runs the actions of the buttons.
# `_functions.py` keeps the table of functions up to date. `static/` has what the browser runs.

from barnacle_trio._base import exports as _exports
from ._server import serve_page

__all__ = ["serve_page"]

_exports.set_public_module(__name__, __all__)
