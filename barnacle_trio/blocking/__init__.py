"""A client for synchronous programs: scripts, WSGI applications, notebooks and the REPL.

::

    from barnacle_trio import blocking, local_epmd

    cluster = blocking.Client(local_epmd(), cookie="my_cookie")
    order = cluster.run(discount, order, percent=5)
"""

from barnacle_trio._util import exports as _exports
from ._client import Client
from ._current import current_client
from ._reachability import ClusterUnreachable

__all__ = ["Client", "ClusterUnreachable", "current_client"]

_exports.set_public_module(__name__, __all__)
