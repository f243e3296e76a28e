"""Lists the fields of a function's records, and finds those that another version has replaced."""

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from barnacle_trio._conversion.base import Conversion, Style

# The outermost records within an annotation, such as both in ``list[Circle | Square]``. They are
# indexes into a list of layouts, because a record can contain itself.
type Records = tuple[int, ...]
# A field, and the field that another version has instead, each as ``Class.field``.
type Replacement = tuple[str, str]

_EXTRA_ITEMS = "**"  # Like a field's name, for the records in the extra items of a `TypedDict`.


class Layout(NamedTuple):
    """The fields of one record class, each with the records within its annotation."""

    name: str
    is_positional: bool  # Whether it travels as a tuple, without the names of its fields.
    fields: tuple[tuple[str, Records], ...]


def describe_records(
    annotations: Sequence[Any], style: Style
) -> tuple[list[Records], tuple[Layout, ...]]:
    """Return the records within each annotation, and the layouts, starting with the outermost."""
    from barnacle_trio._conversion.registry import conversion_for

    found: list[Conversion] = []
    indexes: dict[int, int] = {}  # By the identity of the fields, which a constraint's copy shares.

    def number(conversion: Conversion) -> Records:
        records = {id(_fields_of(record)): record for record in _records_in(conversion, set())}
        for key, record in records.items():
            if key not in indexes:
                indexes[key] = len(found)
                found.append(record)
        return tuple(indexes[key] for key in records)

    outermost = [number(conversion_for(annotation, style)) for annotation in annotations]
    layouts: list[Layout] = []
    while len(layouts) < len(found):
        record = found[len(layouts)]
        fields = tuple((name, number(field)) for name, field in _fields_of(record).items())
        if record.extra_items is not None and (records := number(record.extra_items)):
            fields += ((_EXTRA_ITEMS, records),)
        layouts.append(Layout(record.name, bool(record.tuple_fields), fields))
    return outermost, tuple(layouts)


def _fields_of(conversion: Conversion) -> Mapping[str, Conversion]:
    return conversion.fields or conversion.tuple_fields


def _records_in(conversion: Conversion, seen: set[Conversion]) -> Iterator[Conversion]:
    if _fields_of(conversion):
        yield conversion
    elif conversion not in seen:  # An alias can be recursive.
        seen.add(conversion)
        parts = (*conversion.delegates, *conversion.elements, conversion.extra_items)
        for part in filter(None, parts):
            yield from _records_in(part, seen)


def find_replaced_field(
    our_layouts: Sequence[Layout], ours: Records, their_layouts: Sequence[Layout], theirs: Records
) -> Replacement | None:
    """Return one of our fields, and the field that their version has instead.

    ``ours`` and ``theirs`` are the records of the same parameter or result. Return None if, at any
    depth, at most one version of each record has fields that the other lacks.
    """
    pending = [(ours, theirs)]
    compared = set()
    while pending:
        ours, theirs = pending.pop()
        for pair in _match_records(our_layouts, ours, their_layouts, theirs):
            if pair in compared:
                continue
            compared.add(pair)

            one, other = our_layouts[pair[0]], their_layouts[pair[1]]
            if names := _replaced_names(one, other):
                return f"{one.name}.{names[0]}", f"{other.name}.{names[1]}"
            inner = dict(other.fields)
            pending += [(records, inner[name]) for name, records in one.fields if name in inner]
    return None


def _match_records(
    our_layouts: Sequence[Layout], ours: Records, their_layouts: Sequence[Layout], theirs: Records
) -> list[tuple[int, int]]:
    """Pair the two versions of each record: by the name of the class, or else by their order."""
    # A large declaration leaves out its last layouts.
    our_known = [index for index in ours if index < len(our_layouts)]
    their_known = [index for index in theirs if index < len(their_layouts)]
    candidates: defaultdict[str, deque[int]] = defaultdict(deque)
    for index in their_known:
        candidates[their_layouts[index].name].append(index)

    pairs: dict[int, int] = {}
    for index in our_known:
        if namesakes := candidates[our_layouts[index].name]:
            pairs[index] = namesakes.popleft()

    # If each side has equally many others, their classes were probably renamed.
    paired = set(pairs.values())
    our_others = [index for index in our_known if index not in pairs]
    their_others = [index for index in their_known if index not in paired]
    if len(ours) == len(theirs) and len(our_others) == len(their_others):
        pairs.update(zip(our_others, their_others, strict=True))
    return list(pairs.items())


def _replaced_names(one: Layout, other: Layout) -> tuple[str, str] | None:
    ours, theirs = dict(one.fields), dict(other.fields)
    if one.is_positional:
        pairs = (pair for pair in zip(ours, theirs, strict=False) if pair[0] != pair[1])
        return next(pairs, None)

    only_ours = [name for name in ours if name not in theirs]
    only_theirs = [name for name in theirs if name not in ours]
    return (only_ours[0], only_theirs[0]) if only_ours and only_theirs else None
