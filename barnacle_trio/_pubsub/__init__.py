"""Publish and subscribe, compatible with `Phoenix.PubSub`.

`pubsub` has the public class. `adapter` receives from other nodes, `publisher` sends to them, and
`notices` reports what they may have missed. `subscription` buffers the messages of a subscriber.
`topic` converts the messages of typed topics, and `channel_events` the events of Phoenix channels.
"""
