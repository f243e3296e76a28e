# The loops of _conversion/containers.py, and what they share with those of records and scalars.
#
# `Loop.run` converts between values and terms. It declines by calling the Python function, and only
# before it has converted an item, so that no item is converted twice.
#
# A long list of records takes the *direct path* instead, between values and bytes. `Loop.write` and
# `Loop.read` have no side effects, so they may decline or raise at any point. The list then goes on
# with `run`, from the item that was declined.

cdef enum:
    MIN_COUNTED_BYTES = 64  # As in _conversion/budget.py.
    MAX_UNSPENT_ELEMENTS = 1000
    MAX_PACKED_BINARY_BYTES = 512  # The direct path copies a binary once more than a term does.


cdef struct Progress:
    # The elements that nested loops have converted. Spending them for each record would take a
    # third of the time.
    Py_ssize_t unspent
    bint may_pack  # Whether only an encoder will see the term, so that it may have a `PackedList`.


cdef struct Packer:
    EncodeBuffer buffer
    Py_ssize_t spent_elements  # What the Python loops would have spent of the budget.
    Py_ssize_t spent_bytes


cdef class Loop:
    """The equivalent of ``fallback``, which is the ``dump`` or ``load`` function of a type."""

    cdef object fallback, error_type, spend_elements, pack_within_budget
    cdef bint is_dump
    cdef bint is_direct  # Whether it has `write` or `read`.
    cdef bint has_direct_fields  # Whether it is a record, whose lists take the direct path.
    # Where the lists are that take the direct path, or None. See `read_or_skip`.
    cdef readonly object layout

    def __init__(self, fallback, direction):
        self.fallback = fallback
        self.is_dump, self.error_type, self.spend_elements, self.pack_within_budget = direction

    def convert(self, value, /):
        return self.start(value, False)

    def convert_and_pack(self, value, /):
        return self.start(value, True)

    @cython.final
    cdef inline object start(self, object value, bint may_pack):
        cdef Progress progress = Progress(0, may_pack)

        try:
            result = self.run(value, &progress)
        except self.error_type:
            self.settle(&progress)  # The Python loops would have met the limit before this error.
            raise
        self.settle(&progress)
        return result

    cdef object run(self, object value, Progress* progress):
        return self.fallback(value)

    cdef bint write(self, Packer* packer, object value) except -1:
        """Append the encoded result of `run`. Returns False to decline."""
        return False

    cdef object read(self, DecodeCursor* r, bytes data):
        """Return the result of `run` for a term that `skip_value` accepts, or `NO_TERM`."""
        return no_term

    @cython.final
    cdef inline int settle(self, Progress* progress) except -1:
        if progress.unspent and self.is_dump:
            self.spend_elements(progress.unspent)
            progress.unspent = 0
        return 0

    @cython.final
    cdef inline int count(self, Py_ssize_t elements, Progress* progress) except -1:
        progress.unspent += elements
        if progress.unspent > MAX_UNSPENT_ELEMENTS:
            self.spend_elements(progress.unspent)
            progress.unspent = 0
        return 0


def loop_of(convert):
    """Return the `Loop` that does the work of a function, or None."""
    owner = getattr(convert, "__self__", None)
    return owner if isinstance(owner, Loop) else getattr(convert, "shortcut", None)


cdef inline bint open_packed(
    Packer* packer, unsigned char tag, Py_ssize_t size, Py_ssize_t elements
) noexcept:
    """Begin a list or a map. Its end must increment the depth again."""
    packer.spent_elements += elements
    return append_header(&packer.buffer, tag, size) and open_container(&packer.buffer, elements)


@cython.final
cdef class Step:
    """A `Step` of _conversion/steps.py. For a field of a record, it also has the name and key."""

    cdef object unchanged, convert, scalar
    cdef bint keeps_none, is_direct
    cdef Loop loop
    cdef object name, key
    cdef bytes key_wire  # If the key is an atom.
    cdef const char* key_text  # The content of `key_wire`.
    cdef Py_ssize_t key_size
    cdef object default  # From `UnsetFields.defaults`, or `NO_TERM`.

    def __init__(self, unchanged, convert, scalar, keeps_none, name=None, key=None):
        self.unchanged, self.convert, self.scalar = unchanged, convert, scalar
        self.keeps_none = keeps_none
        self.name, self.key, self.default = name, key, no_term
        if type(key) is atom_type:
            self.key_wire = atom_wire(key)
            self.key_text, self.key_size = PyBytes_AS_STRING(self.key_wire), len(self.key_wire)
        self.loop = loop_of(convert)
        if self.loop is None:
            self.is_direct = scalar is not None or unchanged in (int, bool, bytes)
        else:
            self.is_direct = self.loop.is_direct

    cdef inline bint keeps(self, object item) noexcept:
        return type(item) is self.unchanged or (item is None and self.keeps_none)

    cdef inline bint skip_key(self, DecodeCursor* r) noexcept:
        return skip_bytes(r, self.key_text, self.key_size)

    cdef inline object run(self, object item, Progress* progress):
        if self.keeps(item):
            return item
        if self.loop is not None:
            return self.loop.run(item, progress)
        converted = convert_scalar(item) if type(item) is self.scalar else no_term
        return self.convert(item) if converted is no_term else converted

    cdef inline bint write(self, Packer* packer, object item) except -1:
        if self.keeps(item):
            if type(item) is bytes and PyBytes_GET_SIZE(item) > MAX_PACKED_BINARY_BYTES:
                return False
        elif self.loop is not None:
            return self.loop.write(packer, item)
        elif self.scalar is float:
            if type(item) is not float or not isfinite(item):
                return write_value(&packer.buffer, self.convert(item))
            return append_float(&packer.buffer, item)
        elif self.scalar is not str or type(item) is not str:
            return False
        elif len(<str>item) >= MIN_COUNTED_BYTES:
            packer.spent_bytes += len(<str>item)
        return write_value(&packer.buffer, item)

    cdef inline object read(self, DecodeCursor* r, bytes data):
        if self.keeps_none and skip_bytes(r, b"w\3nil", 5):
            return None
        if self.loop is not None:
            return self.loop.read(r, data)
        if self.scalar is bytes:
            return read_text(r)
        item = read_value(r, data, <object>r.limits)
        if self.scalar is float and item is not no_term:
            return item if type(item) is float else self.convert(item)
        return item if self.keeps(item) else no_term


cdef inline object read_text(DecodeCursor* r):
    cdef Py_ssize_t size = read_header(r, BINARY_EXT)

    if size < 0:
        return no_term
    r.offset += size
    return PyUnicode_DecodeUTF8(<const char*>r.p + r.offset - size, size, NULL)


cdef inline object convert_scalar(object item):
    """Convert a float, a str or the bytes of a str, or return `NO_TERM`."""
    if type(item) is float:
        return item if isfinite(item) else no_term
    try:
        if type(item) is bytes:
            return (<bytes>item).decode("utf-8")
        return PyUnicode_AsUTF8String(item) if len(<str>item) < MIN_COUNTED_BYTES else no_term
    except UnicodeError:
        return no_term


# The items of a record or a dict are held in an array of owned references, which takes a fraction
# of the time of a list. A short one is on the stack.

cdef enum:
    MAX_LOCAL_ITEMS = 12


cdef struct LocalItems:
    PyObject* items[MAX_LOCAL_ITEMS]


cdef inline PyObject** new_items(Py_ssize_t count, LocalItems* local) except NULL:
    cdef PyObject** items

    if count <= MAX_LOCAL_ITEMS:
        memset(local, 0, sizeof(LocalItems))  # A constant size is several times faster.
        return local.items
    items = <PyObject**>PyMem_Calloc(count, sizeof(PyObject*))
    if items is NULL:
        raise MemoryError
    return items


cdef inline void set_item(PyObject** items, Py_ssize_t index, object item) noexcept:
    cdef PyObject* old = items[index]

    Py_INCREF(item)
    items[index] = <PyObject*>item
    if old is not NULL:
        Py_DECREF(<object>old)


cdef inline void free_items(PyObject** items, Py_ssize_t count) noexcept:
    cdef Py_ssize_t i

    for i in range(count):
        if items[i] is not NULL:
            Py_DECREF(<object>items[i])
    if count > MAX_LOCAL_ITEMS:
        PyMem_Free(items)


cdef tuple items_as_tuple(PyObject** items, Py_ssize_t count):
    cdef tuple result = PyTuple_New(count)
    cdef Py_ssize_t i

    for i in range(count):
        Py_INCREF(<object>items[i])
        PyTuple_SET_ITEM(result, i, <object>items[i])
    return result


@cython.final
cdef class SequenceLoop(Loop):
    """Converts between a list of terms and a ``cls``, which is `list` or `tuple`."""

    cdef Step step
    cdef object source_class, result_class

    def __init__(self, fallback, direction, step, cls):
        Loop.__init__(self, fallback, direction)
        self.step = Step(*step)
        self.source_class, self.result_class = (cls, list) if self.is_dump else (list, cls)
        self.is_direct = self.step.is_direct
        if self.step.loop is not None and self.step.loop.has_direct_fields:
            self.layout = True

    cdef object run(self, object value, Progress* progress):
        cdef PackedList packed
        cdef list converted

        if type(value) is not self.source_class:
            if type(value) is unread_type and self.layout is True and not self.is_dump:
                return self.load_unread(value.data, value.offset, progress)
            return self.fallback(value)

        self.count(len(value), progress)
        if progress.may_pack and self.layout is True and len(value) >= MIN_DIRECT_ITEMS:
            self.settle(progress)
            packed = self.pack_within_budget(self.pack, value)
            if packed is not None:
                packed.rest = self.convert_items(value[packed.count:], packed.count, progress)
                return packed
        converted = self.convert_items(value, 0, progress)
        return converted if self.result_class is list else tuple(converted)

    cdef inline list convert_items(self, object items, Py_ssize_t first_index, Progress* progress):
        cdef list converted = []

        try:
            for item in items:
                converted.append(self.step.run(item, progress))
        except self.error_type as error:
            error._prepend_key(first_index + len(converted))
            raise
        return converted

    def pack(self, items, max_elements, max_bytes):
        """Encode items until one is declined, or would exceed a limit.

        Return a `PackedList` without its rest, or None, and the elements and bytes to spend.
        """
        cdef PackedList packed = PackedList()
        cdef Packer packer
        cdef Py_ssize_t spent_elements = 0, spent_bytes = 0, all_elements
        cdef unsigned char first_buffer[512]

        memset(&packer, 0, sizeof(packer))
        packer.buffer.p = first_buffer
        packer.buffer.capacity = sizeof(first_buffer)
        packer.buffer.max_bytes = min(max_bytes, MAX_INT32)
        packer.buffer.elements = all_elements = min(max_elements, MAX_INT32)
        packer.buffer.depth = MAX_PACKED_DEPTH
        packer.buffer.allows_bignums = True
        packer.buffer.min_part_bytes = MEDIUM_BINARY_BYTES  # Without a list of parts, it declines.
        if not grow(&packer.buffer, 1):  # This moves it to the heap.
            return None, 0, 0

        try:
            for item in items:
                if not self.step.write(&packer, item):
                    break
                if packer.buffer.size > packer.buffer.max_bytes:
                    break
                packed.count += 1
                packed.size = packer.buffer.size
                packed.elements = all_elements - packer.buffer.elements
                spent_elements, spent_bytes = packer.spent_elements, packer.spent_bytes
        except Exception:
            pass  # `run` raises it again, with its position.
        finally:
            packed.data = packer.buffer.heap
        return packed if packed.count else None, spent_elements, spent_bytes

    cdef object load_unread(self, bytes data, Py_ssize_t offset, Progress* progress):
        cdef RecordLoader loader = <RecordLoader?>self.step.loop
        cdef DecodeCursor r
        cdef list converted = []
        cdef bint is_direct = True

        if not 0 <= offset < PyBytes_GET_SIZE(data):
            raise IndexError(offset)
        start_decoding(&r, data, offset, PyBytes_GET_SIZE(data), NO_LIMITS)
        try:
            for _ in range(read_header(&r, LIST_EXT)):
                if self.step.keeps_none and skip_bytes(&r, b"w\3nil", 5):
                    converted.append(None)
                else:
                    converted.append(loader.load_next(&r, data, &is_direct, progress))
        except self.error_type as error:
            error._prepend_key(len(converted))
            raise
        finally:
            finish_term(&r, True)
        return converted if self.result_class is list else tuple(converted)

    cdef bint write(self, Packer* packer, object value) except -1:
        cdef Py_ssize_t size, i = 0

        if type(value) is not self.source_class:
            return False
        size = len(value)
        if size:
            if not open_packed(packer, LIST_EXT, size, size):
                return False
            for item in value:
                if not self.step.write(packer, item):
                    return False
                i += 1
            packer.buffer.depth += 1
        return i == size and append_bytes(&packer.buffer, b"j", 1)

    cdef object read(self, DecodeCursor* r, bytes data):
        cdef list items = []

        for _ in range(read_header(r, LIST_EXT)):
            item = self.step.read(r, data)
            if item is no_term:
                return no_term
            items.append(item)
        if not skip_bytes(r, b"j", 1):
            return no_term
        return items if self.result_class is list else tuple(items)


@cython.final
cdef class TextDictLoop(Loop):
    """Converts a ``dict[str, T]``. Different strings have different UTF-8, so no keys can clash."""

    cdef Step step
    cdef object key_class

    def __init__(self, fallback, direction, step):
        Loop.__init__(self, fallback, direction)
        self.step = Step(*step)
        self.key_class = str if self.is_dump else bytes
        self.is_direct = self.step.is_direct

    cdef object run(self, object value, Progress* progress):
        cdef Py_ssize_t size, i
        cdef LocalItems local
        cdef PyObject** items  # For each entry: its key, the converted key, and its value.
        cdef dict converted

        if type(value) is not dict:
            return self.fallback(value)
        converted = {}
        size = len(<dict>value)
        items = new_items(3 * size, &local)
        try:
            if not self.read_entries(<dict>value, items, size):
                return self.fallback(value)
            self.count(2 * size, progress)
            for i in range(size):
                try:
                    item = self.step.run(<object>items[3 * i + 2], progress)
                except self.error_type as error:
                    error._prepend_key(<object>items[3 * i])
                    raise
                converted[<object>items[3 * i + 1]] = item
            return converted
        finally:
            free_items(items, 3 * size)

    cdef bint read_entries(self, dict source, PyObject** items, Py_ssize_t size) except -1:
        cdef Py_ssize_t i = 0

        for key, item in source.items():
            converted_key = convert_scalar(key) if type(key) is self.key_class else no_term
            if converted_key is no_term or i == size:
                return False
            set_item(items, 3 * i, key)
            set_item(items, 3 * i + 1, converted_key)
            set_item(items, 3 * i + 2, item)
            i += 1
        return i == size

    cdef bint write(self, Packer* packer, object value) except -1:
        cdef Py_ssize_t size, i = 0

        if type(value) is not dict:
            return False
        size = len(<dict>value)
        if not open_packed(packer, MAP_EXT, size, 2 * size):
            return False
        for key, item in (<dict>value).items():
            if type(key) is not str or len(<str>key) >= MIN_COUNTED_BYTES:
                return False
            if not write_value(&packer.buffer, key) or not self.step.write(packer, item):
                return False
            i += 1
        packer.buffer.depth += 1
        return i == size

    cdef object read(self, DecodeCursor* r, bytes data):
        cdef Py_ssize_t size = read_header(r, MAP_EXT)
        cdef dict converted = {}

        for _ in range(size):
            key = read_text(r)
            item = no_term if key is no_term else self.step.read(r, data)
            if item is no_term:
                return no_term
            converted[key] = item
        return no_term if size < 0 else converted


def sequence_converter(*args):
    return SequenceLoop(*args).convert


def text_dict_converter(*args):
    return TextDictLoop(*args).convert
