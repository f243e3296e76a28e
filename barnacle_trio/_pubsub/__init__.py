"""Publish and subscribe, compatible with `Phoenix.PubSub`.

`pubsub.py` has the public class. `adapter.py` receives from other nodes, `publisher.py` sends to
them, `bursts.py` combines its writes, and `notices.py` reports what they may have missed;
`protocol.py` has the names that they share. `subscription.py` buffers the messages of a subscriber.
`topic.py` converts the messages of typed topics, and `channel_events.py` the events of Phoenix
channels. `publish_only.py` has the broadcast of the blocking client.
"""
