"""The wire format of a connection: flags, frames and control messages. This does no I/O."""
