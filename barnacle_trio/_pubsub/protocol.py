"""The names that adapters use among themselves."""

from typing import Final

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio.etf import Atom

SCOPE: Final = "Elixir.Phoenix.PubSub"

# `{forward_to_local, Topic, Message, Dispatcher}` is a broadcast.
FORWARD: Final = Atom("forward_to_local")
# The dispatcher is the Elixir module to which the receiving adapter passes the message. The adapter
# crashes if its node does not have that module.
TO_SUBSCRIBERS: Final = Atom("Elixir.Phoenix.PubSub")
TO_CHANNELS: Final = Atom("Elixir.Phoenix.Channel.Server")

# `{barnacle_missed, Topics}` tells a Python node that it may have missed broadcasts on a list of
# topics, or on any topic if `Topics` is nil.
MISSED: Final = Atom("barnacle_missed")
# `{barnacle_unsent, [{Topic, Age}]}` tells a Python node that it did not get a broadcast that was
# made `Age` seconds ago, which is a float. The topic nil stands for any topic.
UNSENT: Final = Atom("barnacle_unsent")


def check_pubsub_name(parameter: str, name: object) -> str:
    """Check the name of a pubsub, and return it without the prefix of Elixir's modules."""
    if not (type(name) is str and 0 < len(name) <= 200):
        raise ConfigurationError(
            f"{parameter} must be a module name such as 'MyApp.PubSub', got {safe_repr(name)}"
        )
    return name.removeprefix("Elixir.")


def group_name(name: str, number: int) -> str:
    """Return the name of an adapter's group, which is also the name of its process."""
    suffix = f"_{number}" if number > 1 else ""
    return f"Elixir.{name}.Adapter{suffix}"
