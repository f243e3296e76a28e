# Converts records. The reference is `_map_conversion` in _conversion/records.py.

cdef class RecordLoop(Loop):
    """What `RecordDumper` and `RecordLoader` share."""

    cdef tuple fields  # A `Step` for each.
    cdef Py_ssize_t size
    cdef dict template  # Has the keys of the dict that is built, so that a copy need not grow.
    cdef object unset, flags_key

    def __init__(self, fallback, direction, steps, unset):
        Loop.__init__(self, fallback, direction)
        self.fields = tuple([Step(*step) for step in steps])
        self.size = len(self.fields)
        self.template = dict.fromkeys([self.result_key(i) for i in range(self.size)])
        self.unset = unset
        self.flags_key = None if unset is None else unset.key

    @cython.final
    cdef inline object source_key(self, Py_ssize_t i):
        return (<Step>self.fields[i]).name if self.is_dump else (<Step>self.fields[i]).key

    @cython.final
    cdef inline object result_key(self, Py_ssize_t i):
        return (<Step>self.fields[i]).key if self.is_dump else (<Step>self.fields[i]).name

    @cython.final
    cdef Py_ssize_t read_dict(self, dict source, PyObject** items) noexcept:
        """Read all fields. Returns how many of them begin the dict in order, or -1 to decline."""
        cdef Py_ssize_t position = 0, in_order = 0, i
        cdef PyObject* key
        cdef PyObject* item

        while in_order < self.size and PyDict_Next(source, &position, &key, &item):
            if <object>key is not self.source_key(in_order):
                break
            set_item(items, in_order, <object>item)
            in_order += 1
        for i in range(in_order, self.size):
            item = PyDict_GetItem(source, self.source_key(i))
            if item is NULL:
                return -1
            set_item(items, i, <object>item)
        return in_order

    @cython.final
    cdef int convert_fields(self, PyObject** items, Py_ssize_t* unspent) except -1:
        """Replace each item with the result of its field's conversion."""
        cdef Py_ssize_t i = 0

        try:
            for i in range(self.size):
                if not (<Step>self.fields[i]).keeps(<object>items[i]):
                    set_item(items, i, (<Step>self.fields[i]).run(<object>items[i], unspent))
        except self.error_type as error:
            error._prepend_name((<Step>self.fields[i]).name)
            raise
        return self.count(2 * self.size, unspent)

    @cython.final
    cdef dict fill_dict(self, dict result, PyObject** items):
        """Fill and return the copy of a template."""
        cdef Py_ssize_t i

        for i in range(self.size):
            result[self.result_key(i)] = <object>items[i]
        return result


@cython.final
cdef class RecordDumper(RecordLoop):
    """Converts a record to a map."""

    cdef tuple classes
    cdef frozenset class_attributes
    cdef object check
    cdef bint is_dict, is_model, has_plain_fields, requires_flags
    cdef dict template_with_flags

    def __init__(self, fallback, direction, steps, record, unset, requires_flags):
        RecordLoop.__init__(self, fallback, direction, steps, unset)
        self.classes = tuple(record.classes)
        self.check = record.check
        self.class_attributes = frozenset(record.class_attributes)
        self.is_dict = dict in record.classes
        self.is_model = record.unset is not None
        self.has_plain_fields = record.has_plain_fields
        self.requires_flags = requires_flags
        self.template_with_flags = self.template | {self.flags_key: None}

    cdef object run(self, object value, Py_ssize_t* unspent):
        cdef PyObject** items = new_items(self.size)
        cdef dict term

        try:
            if not self.read_fields(value, items):
                return self.fallback(value)
            if self.check is not None and self.may_fail_check(value):
                self.check(value)
            self.convert_fields(items, unspent)
            flags = None if self.unset is None else self.unset_flags(value)
            if flags is None:
                return self.fill_dict(self.template.copy(), items)
            term = self.template_with_flags.copy()
            term[self.flags_key] = flags
            return self.fill_dict(term, items)
        finally:
            free_items(items, self.size)

    cdef bint may_fail_check(self, object value) except -1:
        """Return False if the record certainly passes its check, to save the call."""
        if self.is_model:  # The check of a model looks only for extra fields.
            return bool(get_slot(value, "__pydantic_extra__"))
        if not self.class_attributes:
            return True
        for name in <dict?>value.__dict__:  # A class can have many more constants than fields.
            if name in self.class_attributes:
                return True
        return False

    cdef bint read_fields(self, object value, PyObject** items) except -1:
        """Read all fields of an instance. Returns False to decline."""
        cdef Py_ssize_t i

        for cls in self.classes:
            if type(value) is cls:
                break
        else:
            return False

        try:
            if self.has_plain_fields:
                return self.read_dict(<dict?>get_slot(value, "__dict__"), items) >= 0
            if self.is_dict:
                return self.read_dict(<dict?>value, items) >= 0
            for i in range(self.size):
                set_item(items, i, getattr(value, (<Step>self.fields[i]).name))
        except Exception:
            return False
        return True

    cdef bytes unset_flags(self, object instance):
        """The equivalent of `UnsetFields.flags`. With `requires_flags`, it never returns None."""
        cdef bytes flags = zero_bytes(self.size) if self.requires_flags else None
        cdef object fields_set = get_slot(instance, "__pydantic_fields_set__")
        cdef Py_ssize_t i

        for i in range(self.size):
            name = (<Step>self.fields[i]).name
            if not (name in <set>fields_set if type(fields_set) is set else name in fields_set):
                if flags is None:
                    flags = zero_bytes(self.size)
                PyBytes_AS_STRING(flags)[i] = 1
        return flags


cdef bytes zero_bytes(Py_ssize_t size):
    """Return a new object, which may be modified until it is shared."""
    cdef bytes data = PyBytes_FromStringAndSize(NULL, size)

    memset(PyBytes_AS_STRING(data), 0, size)
    return data


@cython.final
cdef class RecordLoader(RecordLoop):
    """Converts a map to a record."""

    cdef object name, create, create_from_args, raise_rejected
    cdef bint may_change_fields

    def __init__(self, fallback, direction, steps, record, raise_rejected):
        cdef Step field

        RecordLoop.__init__(self, fallback, direction, steps, record.unset)
        self.name = record.name
        self.create = record.create
        self.create_from_args = record.create_from_args
        self.raise_rejected = raise_rejected
        self.may_change_fields = record.may_change_fields
        if self.unset is not None:
            for field in self.fields:
                field.default = self.unset.defaults.get(field.name, no_term)

    cdef object run(self, object term, Py_ssize_t* unspent):
        cdef PyObject** items = new_items(self.size)
        cdef Py_ssize_t in_order

        try:
            in_order = self.read_dict(<dict>term, items) if type(term) is dict else -1
            if in_order < 0:
                return self.fallback(term)
            flags = None
            if self.unset is not None and len(<dict>term) > self.size:
                flags = (<dict>term).get(self.flags_key)
            # Flags must follow exactly these fields, in this order.
            if flags is not None and not (
                type(flags) is bytes
                and len(<bytes>flags) == len(<dict>term) - 1 == in_order == self.size
            ):
                return self.fallback(term)

            self.convert_fields(items, unspent)
            if flags is not None:
                return self.create_with_unset(term, items, <bytes>flags)
            if self.create_from_args is not None:
                return self.call_constructor(None, items)
            return self.call_constructor(self.fill_dict(self.template.copy(), items), items)
        finally:
            free_items(items, self.size)

    cdef object call_constructor(self, dict values, PyObject** items):
        """Create an instance from ``values``, or if that is None, from positional arguments."""
        try:
            if values is None:
                return PyObject_CallObject(self.create_from_args, items_as_tuple(items, self.size))
            return self.create(values)
        except Exception as error:
            self.raise_rejected(self.name, error, items_as_tuple(items, self.size))

    cdef object create_with_unset(self, object term, PyObject** items, bytes flags):
        """Create a model, with the equivalents of `UnsetFields.omit_defaults` and `restore`."""
        cdef const char* is_unset = PyBytes_AS_STRING(flags)
        cdef dict values = {}, others = None
        cdef Step field
        cdef Py_ssize_t i

        for i in range(self.size):
            field = <Step>self.fields[i]
            item = <object>items[i]
            if is_unset[i]:
                default = field.default
                if item is default or type(item) is type(default) and item == default:
                    continue
                if others is None:
                    others = {}
                others[field.name] = item
            values[field.name] = item

        if others is None:
            return self.call_constructor(values, items)
        try:
            instance = self.create(values)
        except Exception:
            instance = no_term
        if instance is no_term:  # The default of an unset field need not be a valid input.
            return self.fallback(term)

        if self.may_change_fields:
            self.unset.restore(instance, others)
        else:
            fields_set = <set?>get_slot(instance, "__pydantic_fields_set__")
            for name in others:
                fields_set.discard(name)
        return instance


def sequence_converter(*args):
    return SequenceLoop(*args).convert


def text_dict_converter(*args):
    return TextDictLoop(*args).convert


def record_dumper(*args):
    return RecordDumper(*args).convert


def record_loader(*args):
    return RecordLoader(*args).convert
