"""What a connected peer is and what it supports, as the flags of the handshake show."""

from barnacle_trio._beam.protocol.frames import Flag, is_beam, is_foreign, supports_monitors


class Capabilities:
    """The capabilities of one peer, from the flags that it offered and those that both nodes have.

    They are computed once, because tests of a `Flag` are too slow for every message.
    """

    def __init__(self, *, offered: int, agreed: Flag) -> None:
        self.agreed = agreed
        self.agreed_bits = int(agreed)
        self.uses_dist_header = Flag.FRAGMENTS in agreed
        # Without EXIT_PAYLOAD, an exit reason is part of the control term, which cannot be split.
        self.supports_fragments = self.uses_dist_header and Flag.EXIT_PAYLOAD in agreed

        # Exactly one of the first three is true.
        self.is_beam = is_beam(offered)
        self.is_foreign = is_foreign(offered)
        self.runs_library = not (self.is_beam or self.is_foreign)
        self.is_c_or_java = not supports_monitors(agreed)
