"""A helper for tests that make a node drop messages on purpose."""


def take_drop(sender):
    """Return the drop for which a node's block would raise, and let the block end normally."""
    drops = sender._runtime.peers.drops
    drop, drops.first_drop = drops.first_drop, None
    return drop
