"""A live web page that shows a node and its cluster. Requires the ``page`` extra."""

from barnacle_trio._base import exports as _exports
from ._server import serve_page

__all__ = ["serve_page"]

_exports.set_public_module(__name__, __all__)
