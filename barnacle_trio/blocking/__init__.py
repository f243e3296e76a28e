"""A client for synchronous programs: scripts, WSGI applications, notebooks and the REPL.

::

    from barnacle_trio import blocking, local_epmd

    cluster = blocking.Client(local_epmd(), cookie="my_cookie")
    order = cluster.run(discount, order, percent=5)
"""

# Start with `_client.py`, the public class. Its node runs in a background thread.
#
# the thread         `_loop.py` runs Trio, and `_session.py` opens the node; `_hosts.py` detects the
#                    programs in which the thread cannot run; `_poller.py` speeds up a series
#                    of calls
# the caller's side  `_call.py` (`run`), `_feeder.py` (`run_many`), `_stream.py` (`stream`);
#                    `_operation.py` runs one operation in the loop
# no connected node  `_reachability.py` limits the wait, and explains it
# `current_client`   `_current.py`

# A child that is forked while another thread imports a module can never import that module itself.
# So load this now, and not at the first conversion of a value.
from barnacle_trio._base import exports as _exports
from barnacle_trio._conversion import registry as _registry  # noqa: F401
from ._client import Client
from ._current import current_client
from ._reachability import ClusterUnreachable

__all__ = ["Client", "ClusterUnreachable", "current_client"]

_exports.set_public_module(__name__, __all__)
