# Converts records. The reference is `_map_conversion` in _conversion/records.py.

cdef class RecordLoop(Loop):
    """What `RecordDumper` and `RecordLoader` share."""

    cdef tuple fields  # A `Step` for each.
    cdef Py_ssize_t size
    cdef dict template  # Has the keys of the dict that is built, so that a copy need not grow.
    cdef object unset, flags_key

    def __init__(self, fallback, direction, steps, unset):
        cdef Step field

        Loop.__init__(self, fallback, direction)
        self.fields = tuple([Step(*step) for step in steps])
        self.size = len(self.fields)
        self.template = dict.fromkeys([self.result_key(i) for i in range(self.size)])
        self.unset = unset
        self.flags_key = None if unset is None else unset.key
        self.has_direct_fields = True
        layout = {}
        for field in self.fields:
            self.has_direct_fields &= field.is_direct and field.key_wire is not None
            if field.key_wire is not None and field.loop is not None and field.loop.layout:
                layout[field.key] = field.loop.layout
        self.layout = layout or None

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
    cdef int convert_fields(self, PyObject** items, Progress* progress) except -1:
        """Replace each item with the result of its field's conversion."""
        cdef Py_ssize_t i = 0

        try:
            for i in range(self.size):
                if not (<Step>self.fields[i]).keeps(<object>items[i]):
                    set_item(items, i, (<Step>self.fields[i]).run(<object>items[i], progress))
        except self.error_type as error:
            error._prepend_name((<Step>self.fields[i]).name)
            raise
        return self.count(2 * self.size, progress)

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
    cdef frozenset exempt, settings  # Of `OtherAttributes`, or None if only `check` can tell.
    cdef object check
    cdef bint is_dict, is_model, has_plain_fields, requires_flags, is_stored
    cdef dict template_with_flags

    def __init__(self, fallback, direction, steps, record, unset, requires_flags):
        RecordLoop.__init__(self, fallback, direction, steps, unset)
        self.classes = tuple(record.classes)
        self.check = record.check
        if record.other_attributes is not None and not record.other_attributes.slots:
            self.exempt = record.other_attributes.exempt
            self.settings = record.other_attributes.settings
            self.is_stored = record.other_attributes.is_stored
        self.is_dict = dict in record.classes
        self.is_model = record.unset is not None
        self.has_plain_fields = record.has_plain_fields
        self.requires_flags = requires_flags
        self.template_with_flags = self.template | {self.flags_key: None}
        if self.is_model and not self.has_plain_fields:  # Reading a field may run user code.
            self.has_direct_fields = False
        self.is_direct = self.has_direct_fields

    cdef object run(self, object value, Progress* progress):
        cdef LocalItems local
        cdef PyObject** items = new_items(self.size, &local)
        cdef dict term

        try:
            if not self.read_fields(value, items):
                return self.fallback(value)
            if self.check is not None and self.may_fail_check(value):
                self.check(value)
            self.convert_fields(items, progress)
            flags = None if self.unset is None else self.unset_flags(value)
            if flags is None:
                return self.fill_dict(self.template.copy(), items)
            term = self.template_with_flags.copy()
            term[self.flags_key] = flags
            return self.fill_dict(term, items)
        finally:
            free_items(items, self.size)

    cdef bint write(self, Packer* packer, object value) except -1:
        return self.write_map(packer, value, None)

    cdef bint write_map(self, Packer* packer, object value, NamedRecordLoop named) except -1:
        cdef EncodeBuffer* w = &packer.buffer
        cdef bytes flags
        cdef dict source
        cdef bint has_last_entry
        cdef Step field

        if not self.has_class(value) or (self.check is not None and self.may_fail_check(value)):
            return False
        source = self.dict_of(value)
        flags = None if self.unset is None else self.unset_flags(value)
        has_last_entry = flags is not None or named is not None
        if not open_packed(packer, MAP_EXT, self.size + has_last_entry, 2 * self.size):
            return False
        for field in self.fields:
            item = getattr(value, field.name) if source is None else source[field.name]
            if not append_bytes(w, field.key_text, field.key_size) or not field.write(packer, item):
                return False
        if named is not None:
            if not append_entry(w, named.key, named.label_for(flags)):
                return False
        elif flags is not None and not append_entry(w, self.flags_key, flags):
            return False
        w.depth += 1
        return True

    cdef inline bint has_class(self, object value) noexcept:
        cdef Py_ssize_t i

        for i in range(len(self.classes)):
            if <PyObject*>Py_TYPE(value) == PyTuple_GET_ITEM(self.classes, i):
                return True
        return False

    cdef inline dict dict_of(self, object value):
        """Return the dict that has the fields of a record, or None if they are attributes."""
        if self.has_plain_fields:
            return <dict?>get_slot(value, "__dict__")
        return <dict?>value if self.is_dict else None

    cdef bint may_fail_check(self, object value) except -1:
        """Return False if the record certainly passes its check, to save the call."""
        if self.is_model:  # The check of a model looks only for extra fields.
            return bool(get_slot(value, "__pydantic_extra__"))
        if self.is_dict:  # That of a `TypedDict` looks only for further keys.
            return len(value) != self.size
        if self.exempt is None:
            return True
        for name in <dict?>value.__dict__:
            if name in self.exempt:
                continue
            if self.is_stored or not name.startswith("_") or name in self.settings:
                return True
        return False

    cdef bint read_fields(self, object value, PyObject** items) except -1:
        """Read all fields of an instance. Returns False to decline."""
        cdef Py_ssize_t i

        if not self.has_class(value):
            return False
        try:
            if (source := self.dict_of(value)) is not None:
                return self.read_dict(source, items) >= 0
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


cdef bint append_entry(EncodeBuffer* w, object key, object term) except -1:
    """Append a key and a term, for which the budget has not been charged, to a map."""
    w.elements -= 2
    return w.elements >= 0 and write_value(w, key) and write_value(w, term)


cdef bytes zero_bytes(Py_ssize_t size):
    """Return a new object, which may be modified until it is shared."""
    cdef bytes data = PyBytes_FromStringAndSize(NULL, size)

    memset(PyBytes_AS_STRING(data), 0, size)
    return data


@cython.final
cdef class RecordLoader(RecordLoop):
    """Converts a map to a record."""

    cdef object name, create, create_from_args, model_attributes, raise_rejected
    cdef bint may_change_fields
    # For each position in a map, the field that was there last. Elixir has an order of its own.
    cdef unsigned char last_order[MAX_SKIPPED_KEYS]

    def __init__(self, fallback, direction, steps, record, raise_rejected):
        cdef Step field

        RecordLoop.__init__(self, fallback, direction, steps, record.unset)
        self.name = record.name
        self.create = record.create
        self.create_from_args = record.create_from_args
        self.model_attributes = getattr(record.create, "model_attributes", None)
        self.raise_rejected = raise_rejected
        self.may_change_fields = record.may_change_fields
        # An inner record is discarded if a later field of the outer one is declined.
        has_finalizer = any([hasattr(cls, "__del__") for cls in record.classes])
        self.is_direct = self.has_direct_fields and not (self.may_change_fields or has_finalizer)
        if self.unset is not None:
            for field in self.fields:
                field.default = self.unset.defaults.get(field.name, no_term)

    cdef object run(self, object term, Progress* progress):
        cdef LocalItems local
        cdef PyObject** items = new_items(self.size, &local)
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

            self.convert_fields(items, progress)
            instance = self.create_instance(items, <bytes>flags)
            return self.fallback(term) if instance is no_term else instance
        finally:
            free_items(items, self.size)

    cdef object read(self, DecodeCursor* r, bytes data):
        cdef LocalItems local
        cdef PyObject** items = new_items(self.size, &local)

        try:
            flags = self.read_fields(r, data, items)
            return no_term if flags is no_term else self.create_instance(items, <bytes>flags)
        finally:
            free_items(items, self.size)

    cdef object load_next(self, DecodeCursor* r, bytes data, bint* is_direct, Progress* progress):
        """Like `read`, but it never declines, so the record's constructor may have side effects.

        It clears ``is_direct`` if it needs a term, because the next records probably do too.
        """
        cdef LocalItems local
        cdef PyObject** items = new_items(self.size, &local)
        cdef DecodeCursor start = r[0]

        flags = instance = no_term
        try:
            try:
                if is_direct[0]:
                    flags = self.read_fields(r, data, items)
            except Exception:
                pass  # `run` raises it again, with its position.
            if flags is not no_term:
                self.count(2 * self.size, progress)
                instance = self.create_instance(items, <bytes>flags)
        finally:
            free_items(items, self.size)
        if instance is not no_term:
            return instance

        is_direct[0] = False
        r.offset, r.elements, r.depth = start.offset, start.elements, start.depth
        term = read_value(r, data, <object>r.limits)
        if term is no_term:  # The term is valid, so nothing else can have failed.
            raise MemoryError
        return self.run(term, progress) if flags is no_term else self.fallback(term)

    cdef object read_fields(self, DecodeCursor* r, bytes data, PyObject** items):
        """Convert a map that has all fields. Return its flags or None, or `NO_TERM`."""
        cdef Py_ssize_t size = read_header(r, MAP_EXT), found = 0, in_order = 0, position, i

        if not self.size <= size <= MAX_SKIPPED_KEYS:
            return no_term
        flags = None
        for position in range(size):
            if (i := self.read_key(r, position)) >= 0:
                item = (<Step>self.fields[i]).read(r, data)
                if item is no_term or items[i] is not NULL:
                    return no_term
                set_item(items, i, item)
                found += 1
                in_order += i == position
            elif self.unset is not None and skip_wire(r, atom_wire(self.flags_key)):
                # Flags must follow exactly these fields, in this order.
                flags = read_value(r, data, <object>r.limits)
                if not (type(flags) is bytes and len(flags) == size - 1 == in_order == self.size):
                    return no_term
            elif not skip_items(r, 2):  # A newer sender may have further fields.
                return no_term
        return flags if found == self.size else no_term

    cdef inline Py_ssize_t read_key(self, DecodeCursor* r, Py_ssize_t position) noexcept:
        """Advance past the key of a field and return its index, or return -1."""
        cdef Py_ssize_t i = self.last_order[position]

        if i < self.size and (<Step>self.fields[i]).skip_key(r):
            return i
        for i in range(self.size):
            if (<Step>self.fields[i]).skip_key(r):
                self.last_order[position] = i
                return i
        return -1

    cdef object create_instance(self, PyObject** items, bytes flags):
        """Create the record from its converted fields, or return `NO_TERM`."""
        if flags is not None:
            return self.create_with_unset(items, flags)
        if self.create_from_args is not None:
            return self.call_constructor(None, items)
        return self.call_constructor(self.fill_dict(self.template.copy(), items), items)

    cdef object call_constructor(self, dict values, PyObject** items):
        """Create an instance from ``values``, or if that is None, from positional arguments."""
        try:
            if values is None:
                return PyObject_CallObject(self.create_from_args, items_as_tuple(items, self.size))
            return self.create_from_dict(values)
        except Exception as error:
            self.raise_rejected(self.name, error, items_as_tuple(items, self.size))

    cdef inline object create_from_dict(self, dict values):
        if self.model_attributes is None:
            return self.create(values)
        return self.model_attributes["__pydantic_validator__"].validate_python(values)

    cdef object create_with_unset(self, PyObject** items, bytes flags):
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
            instance = self.create_from_dict(values)
        except Exception:  # The default of an unset field need not be a valid input.
            return no_term

        if self.may_change_fields:
            self.unset.restore(instance, others)
        else:
            fields_set = <set?>get_slot(instance, "__pydantic_fields_set__")
            for name in others:
                fields_set.discard(name)
        return instance


@cython.final
cdef class NamedRecordLoop(Loop):
    """The equivalent of `with_class_name` in _conversion/class_names.py, around another loop."""

    cdef RecordLoop record
    cdef object key, name, add_label

    def __init__(self, fallback, direction, record, key, name, add_label):
        Loop.__init__(self, fallback, direction)
        self.record, self.key, self.name, self.add_label = record, key, name, add_label
        if self.is_dump:  # These terms arrive in messages, which have been decoded.
            self.is_direct = self.has_direct_fields = self.record.has_direct_fields
            self.layout = self.record.layout

    cdef object run(self, object item, Progress* progress):
        cdef dict term

        if not self.is_dump:
            is_usual = type(item) is dict and self.is_complete(<dict>item)
            return self.record.run(item, progress) if is_usual else self.fallback(item)

        term = <dict?>self.record.run(item, progress)
        if len(term) != self.record.size or self.record.unset and self.record.flags_key in term:
            return self.add_label(term)
        term[self.key] = self.name
        return term

    cdef bint is_complete(self, dict term) except -1:
        """Return whether a map names this class, and has all of its fields."""
        cdef Step field

        label = term.get(self.key)
        if type(label) is not bytes or label != self.name:
            return False
        for field in self.record.fields:
            if field.key not in term:
                return False
        return True

    cdef bint write(self, Packer* packer, object value) except -1:
        return (<RecordDumper?>self.record).write_map(packer, value, self)

    cdef object label_for(self, bytes flags):
        if flags is None:
            return self.name
        return [self.name, *compress(self.record.template, flags)]


def named_record_converter(convert, direction, convert_fields, *args):
    record = loop_of(convert_fields)
    if not isinstance(record, RecordLoop):
        return convert
    return NamedRecordLoop(convert, direction, record, *args).convert


def record_dumper(*args):
    return RecordDumper(*args).convert


def record_loader(*args):
    return RecordLoader(*args).convert
