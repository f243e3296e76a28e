# The loops of _conversion/records.py and containers.py. They decline by calling the Python
# function, and only before they have converted an item, so that no item is converted twice.

cdef enum:
    MIN_COUNTED_BYTES = 64  # As in _conversion/budget.py.
    MAX_UNSPENT_ELEMENTS = 1000


cdef class Loop:
    """The equivalent of ``fallback``, which is the ``dump`` or ``load`` function of a container.

    Nested loops call each other's `run`, and add up the elements that they have converted in
    ``unspent``, because spending them for each record would take a third of the time.
    """

    cdef object fallback, error_type, spend_elements
    cdef bint is_dump

    def __init__(self, fallback, direction):
        self.fallback = fallback
        self.is_dump, self.error_type, self.spend_elements = direction

    def convert(self, value, /):
        cdef Py_ssize_t unspent = 0

        try:
            result = self.run(value, &unspent)
        except self.error_type:
            self.settle(unspent)  # The Python loops would have met the limit before this error.
            raise
        self.settle(unspent)
        return result

    cdef object run(self, object value, Py_ssize_t* unspent):
        return self.fallback(value)

    @cython.final
    cdef inline int settle(self, Py_ssize_t unspent) except -1:
        if unspent and self.is_dump:
            self.spend_elements(unspent)
        return 0

    @cython.final
    cdef inline int count(self, Py_ssize_t elements, Py_ssize_t* unspent) except -1:
        unspent[0] += elements
        if unspent[0] > MAX_UNSPENT_ELEMENTS:
            self.spend_elements(unspent[0])
            unspent[0] = 0
        return 0


@cython.final
cdef class Step:
    """A `Step` of _conversion/steps.py. For a field of a record, it also has the name and key."""

    cdef object unchanged, convert, scalar
    cdef bint keeps_none
    cdef Loop loop  # If `convert` is the method of one.
    cdef object name, key
    cdef object default  # From `UnsetFields.defaults`, or `NO_TERM`.

    def __init__(self, unchanged, convert, scalar, keeps_none, name=None, key=None):
        self.unchanged, self.convert, self.scalar = unchanged, convert, scalar
        self.keeps_none = keeps_none
        self.name, self.key, self.default = name, key, no_term
        owner = getattr(convert, "__self__", None)
        self.loop = owner if isinstance(owner, Loop) else None

    cdef inline bint keeps(self, object item) noexcept:
        return type(item) is self.unchanged or (item is None and self.keeps_none)

    cdef inline object run(self, object item, Py_ssize_t* unspent):
        if self.keeps(item):
            return item
        if self.loop is not None:
            return self.loop.run(item, unspent)
        converted = convert_scalar(item) if type(item) is self.scalar else no_term
        return self.convert(item) if converted is no_term else converted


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
# of the time of a list.

cdef inline PyObject** new_items(Py_ssize_t count) except NULL:
    cdef PyObject** items = <PyObject**>PyMem_Calloc(count + 1, sizeof(PyObject*))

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

    cdef object run(self, object value, Py_ssize_t* unspent):
        cdef list converted

        if type(value) is not self.source_class:
            return self.fallback(value)
        self.count(len(value), unspent)
        converted = []
        try:
            for item in value:
                converted.append(self.step.run(item, unspent))
        except self.error_type as error:
            error._prepend_key(len(converted))
            raise
        return converted if self.result_class is list else tuple(converted)


@cython.final
cdef class TextDictLoop(Loop):
    """Converts a ``dict[str, T]``. Different strings have different UTF-8, so no keys can clash."""

    cdef Step step
    cdef object key_class

    def __init__(self, fallback, direction, step):
        Loop.__init__(self, fallback, direction)
        self.step = Step(*step)
        self.key_class = str if self.is_dump else bytes

    cdef object run(self, object value, Py_ssize_t* unspent):
        cdef Py_ssize_t size, i
        cdef PyObject** items  # For each entry: its key, the converted key, and its value.
        cdef dict converted

        if type(value) is not dict:
            return self.fallback(value)
        converted = {}
        size = len(<dict>value)
        items = new_items(3 * size)
        try:
            if not self.read_entries(<dict>value, items, size):
                return self.fallback(value)
            self.count(2 * size, unspent)
            for i in range(size):
                try:
                    item = self.step.run(<object>items[3 * i + 2], unspent)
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
