r"""The External Term Format: encodes Python values as Erlang terms, and decodes them.

    encode((Atom("ok"), [1, 2.5], {"key": None}))
    decode(b"\x83h\x02w\x02oka\x01")     # (Atom('ok'), 1)

=================================  ======================================================
Erlang                             Python
=================================  ======================================================
``nil``, ``true``, ``false``       `None`, `True`, `False`
any other atom, ``undefined`` too  `Atom`
integer, float                     `int`, `float`
binary                             `bytes`; a `str` is encoded as its UTF-8
bit string                         `BitString`
tuple, list                        `tuple`, `list`
``"text"``, a list of integers     `list` of `int`
``[a | b]``                        `ImproperList`
map                                `dict`, or `Map` where a `dict` would merge distinct keys
pid, reference, port               `Pid`, `Reference`, `Port`
``fun m:f/1``, a closure           `Export`, `Fun`
=================================  ======================================================

Encoding a value and decoding the result gives an equal value, except where Erlang does not
distinguish two Python values:

- `str` comes back as `bytes`.
- ``Atom("true")`` comes back as `True`.
- An instance of a subclass comes back as its base type.
- A `Map` that a `dict` can hold comes back as a `dict`.

Decoding a peer's bytes and encoding the result gives the same term, but not always the same
bytes: a term can have several encodings, and `encode` always chooses the same one.
"""

# the terms            `_terms.py`, `_tags.py`
# the reference codec  `_encode.py`; `_decode.py` with `_scalars.py`; `_split.py` avoids the copy of
#                      a large binary
# the compiled codec   `_quick.pyx`, which includes the files in `_compiled/`; `_speed.py` loads it,
#                      if it is built and enabled
# errors and limits    `_errors.py`; `_position.py` finds the value that could not be encoded

from barnacle_trio._base import exports as _exports
from ._decode import decode, decode_prefix
from ._encode import Map, encode
from ._errors import DecodeError, EncodeError, Limits
from ._terms import Atom, BitString, Export, Fun, ImproperList, Pid, Port, Reference

__all__ = [
    "Atom",
    "BitString",
    "DecodeError",
    "EncodeError",
    "Export",
    "Fun",
    "ImproperList",
    "Limits",
    "Map",
    "Pid",
    "Port",
    "Reference",
    "decode",
    "decode_prefix",
    "encode",
]

_exports.set_public_module(__name__, __all__)
