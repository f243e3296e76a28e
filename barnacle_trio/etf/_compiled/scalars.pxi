# Shortcuts for the usual values of enums, UUIDs, dates and the like. Any other value goes to the
# Python function, which must have no side effects. See `add_shortcuts` in _conversion/steps.py.

cdef class ScalarLoop(Loop):
    """What the loops for scalars share: on the direct path, they go through a term."""

    def __init__(self, fallback, direction):
        Loop.__init__(self, fallback, direction)
        self.is_direct = True

    cdef bint write(self, Packer* packer, object value) except -1:
        cdef Progress progress = Progress(0, False)

        return write_value(&packer.buffer, self.run(value, &progress))

    cdef object read(self, DecodeCursor* r, bytes data):
        cdef Progress progress = Progress(0, False)

        term = read_value(r, data, <object>r.limits)
        return no_term if term is no_term else self.run(term, &progress)


@cython.final
cdef class ChoiceLoop(ScalarLoop):
    """Converts an enum or a `Literal`. ``pairs`` has its values, each with its term."""

    cdef list pairs  # This keeps the ids valid.
    cdef dict table

    def __init__(self, fallback, direction, pairs):
        ScalarLoop.__init__(self, fallback, direction)
        self.pairs = [(value, term) for value, term in pairs if self.is_plain_term(term)]
        if self.is_dump:
            self.table = {self.key_for(value): term for value, term in self.pairs}
        else:
            self.table = {term: value for value, term in self.pairs}

    cdef inline bint is_plain_term(self, object term) noexcept:
        return type(term) is atom_type or type(term) is bytes or type(term) is int

    cdef inline object key_for(self, object value):
        """The hash of an enum's member is slow, and 1 must not match True."""
        return value if type(value) is str else <size_t><PyObject*>value

    cdef object run(self, object item, Progress* progress):
        cdef PyObject* found = NULL

        if self.is_dump:
            found = PyDict_GetItem(self.table, self.key_for(item))
        elif self.is_plain_term(item):
            found = PyDict_GetItem(self.table, item)
        return self.fallback(item) if found is NULL else <object>found


cdef enum:
    UUID_DIGITS = 32
    UUID_CHARS = 36

# The position of each digit in the text of a UUID. The others are hyphens.
cdef unsigned char uuid_positions[UUID_DIGITS]
uuid_positions[:] = [index for index in range(UUID_CHARS) if index not in (8, 13, 18, 23)]


@cython.final
cdef class UuidLoop(ScalarLoop):
    """Converts a UUID. Its class is an argument, so that this module need not import it."""

    cdef object cls

    def __init__(self, fallback, direction, cls):
        ScalarLoop.__init__(self, fallback, direction)
        self.cls = cls

    cdef object run(self, object item, Progress* progress):
        cdef char text[UUID_CHARS]

        result = no_term
        if self.is_dump:
            if self.format(item, text):
                result = PyBytes_FromStringAndSize(text, UUID_CHARS)
        elif type(item) is bytes and PyBytes_GET_SIZE(item) == UUID_CHARS:
            result = self.parse(<const unsigned char*>PyBytes_AS_STRING(item))
        return self.fallback(item) if result is no_term else result

    cdef bint write(self, Packer* packer, object value) except -1:
        cdef char text[UUID_CHARS]

        if self.format(value, text):
            return append_binary(&packer.buffer, text, UUID_CHARS)
        return ScalarLoop.write(self, packer, value)

    cdef object read(self, DecodeCursor* r, bytes data):
        cdef Py_ssize_t start = r.offset

        if read_header(r, BINARY_EXT) == UUID_CHARS:
            if (value := self.parse(r.p + r.offset)) is not no_term:
                r.offset += UUID_CHARS
                return value
        r.offset = start
        return ScalarLoop.read(self, r, data)

    cdef bint format(self, object value, char* text) except -1:
        cdef const char* alphabet = b"0123456789abcdef"
        cdef uint64_t high, low
        cdef int i

        if type(value) is not self.cls:
            return False
        number = value.int
        if type(number) is not int:
            return False
        high = PyLong_AsUnsignedLongLongMask(number >> 64)
        low = PyLong_AsUnsignedLongLongMask(number)
        memset(text, c"-", UUID_CHARS)
        for i in range(16):
            text[uuid_positions[i]] = alphabet[(high >> (60 - 4 * i)) & 15]
            text[uuid_positions[16 + i]] = alphabet[(low >> (60 - 4 * i)) & 15]
        return True

    cdef object parse(self, const unsigned char* text):
        """Return the UUID for `UUID_CHARS` characters in lower case, or `NO_TERM`."""
        cdef char digits[UUID_DIGITS + 1]
        cdef unsigned char digit
        cdef int is_valid = text[8] == text[13] == text[18] == text[23] == c"-", i

        for i in range(UUID_DIGITS):  # Branches on random digits would be mispredicted.
            digits[i] = digit = text[uuid_positions[i]]
            is_valid &= (<unsigned char>(digit - c"0") < 10) | (<unsigned char>(digit - c"a") < 6)
        if not is_valid:
            return no_term
        digits[UUID_DIGITS] = 0
        return self.cls(None, None, None, None, PyLong_FromString(digits, NULL, 16))  # As ``int=``.


cdef enum:
    MAX_STRUCT_NUMBERS = 7


@cython.final
cdef class StructField:
    cdef object key, term
    cdef Py_ssize_t index  # Among the integers that vary, or -1 if the term is constant.

    def __init__(self, key, term, varying):
        self.key, self.term = key, term
        self.index = varying.index(key) if key in varying else -1


cdef class StructForm:
    """A usual form of a value that is sent as a struct, in which only some integers vary.

    Args:
      cls: the class of the values.
      example: the struct of one such value. Microseconds are in a pair with a constant.
      varying: the keys of those integers, in their order in the struct.
      marker: a key that stands for another form if it is the first one.
    """

    cdef object cls, marker
    cdef dict example, fields_by_key
    cdef tuple varying, fields
    cdef tuple wires  # The encoded struct before, between and after the integers.
    cdef Py_ssize_t count  # Of the integers.
    cdef Py_ssize_t elements  # As the encoders count them.

    def __init__(self, cls, example, varying, marker=None):
        assert len(varying) <= MAX_STRUCT_NUMBERS
        self.cls, self.example, self.varying, self.marker = cls, example, varying, marker
        self.fields = tuple([StructField(key, example[key], varying) for key in example])
        self.fields_by_key = dict(zip(example, self.fields))
        self.count = len(varying)
        self.elements = 2 * len(example)
        self.elements += sum([len(item) for item in self.example.values() if type(item) is tuple])

        gap, struct = encoded_type(b"<gap>"), example.copy()
        for key in varying:
            struct[key] = (gap, struct[key][1]) if type(struct[key]) is tuple else gap
        self.wires = tuple(write_term(b"", struct, NO_LIMITS).split(gap.wire))

    cdef bint get_numbers(self, object value, long long* numbers) except -1:
        """Store the integers of an instance of the class. Returns False if it has another form."""
        raise NotImplementedError

    cdef object create(self, const long long* numbers):
        """Return the value for some integers, or `NO_TERM`."""
        raise NotImplementedError

    cdef dict dump(self, const long long* numbers):
        cdef dict struct = self.example.copy()
        cdef Py_ssize_t i

        for i in range(self.count):
            key = self.varying[i]
            old = struct[key]
            struct[key] = (numbers[i], (<tuple>old)[1]) if type(old) is tuple else numbers[i]
        return struct

    cdef object load(self, dict struct):
        """Return the value of a struct that has the example's keys, or `NO_TERM`."""
        cdef long long numbers[MAX_STRUCT_NUMBERS]
        cdef PyObject* key
        cdef PyObject* item
        cdef Py_ssize_t position = 0, i = 0
        cdef int overflow = 0
        cdef StructField field

        if len(struct) != len(self.fields):
            return no_term
        while i < len(self.fields) and PyDict_Next(struct, &position, &key, &item):
            field = <StructField>self.fields[i]
            if <object>key is not field.key:  # Elixir has an order of its own.
                if type(<object>key) is not atom_type or (i == 0 and <object>key is self.marker):
                    return no_term
                field = self.fields_by_key.get(<object>key)
                if field is None:
                    return no_term
            term = <object>item
            if field.index >= 0:
                if type(field.term) is tuple:
                    term = (<tuple>term)[0] if type(term) is tuple and len(term) == 2 else None
                if type(term) is not int:
                    return no_term
                numbers[field.index] = PyLong_AsLongLongAndOverflow(term, &overflow)
                if overflow:
                    return no_term
            elif term is not field.term:
                if type(term) is not type(field.term) or term != field.term:
                    return no_term
            i += 1
        return self.create(numbers)

    cdef bint write(self, Packer* packer, const long long* numbers) except -1:
        cdef EncodeBuffer* w = &packer.buffer
        cdef Py_ssize_t i

        packer.spent_elements += 2 * len(self.fields)
        w.elements -= self.elements
        if w.elements < 0 or w.depth < 2:
            return False
        for i in range(self.count):
            if not append_wire(w, <bytes>self.wires[i]) or not append_integer(w, numbers[i]):
                return False
        return append_wire(w, <bytes>self.wires[self.count])

    cdef object read(self, DecodeCursor* r):
        cdef long long numbers[MAX_STRUCT_NUMBERS]
        cdef Py_ssize_t i

        for i in range(self.count):
            if not skip_wire(r, <bytes>self.wires[i]) or not read_small_integer(r, &numbers[i]):
                return no_term
        return self.create(numbers) if skip_wire(r, <bytes>self.wires[self.count]) else no_term


cdef inline bint read_small_integer(DecodeCursor* r, long long* number) noexcept:
    """Advance past an integer of up to 32 bits, if that comes next."""
    cdef const unsigned char* q = r.p + r.offset
    cdef Py_ssize_t available = r.size - r.offset

    if available >= 2 and q[0] == SMALL_INTEGER_EXT:
        number[0] = q[1]
        r.offset += 2
    elif available >= 5 and q[0] == INTEGER_EXT:
        number[0] = <int32_t>u32(q + 1)
        r.offset += 5
    else:
        return False
    return True


@cython.final
cdef class TimeForm(StructForm):
    """A date or a time, whose integers are its attributes, and the first arguments of its class.

    ``required`` has the other attributes of such a value, and ``further_args`` the other arguments.
    ``namespace`` is where the Python functions look the class up, and where freezegun replaces it.
    """

    cdef tuple attributes, required, further_args
    cdef dict namespace
    cdef object class_name

    def __init__(self, cls, example, varying, namespace, required, *further_args, marker=None):
        StructForm.__init__(self, cls, example, varying, marker)
        self.attributes = tuple([getattr(cls, key.name) for key in varying])
        self.required = tuple([(getattr(cls, name), required[name]) for name in required])
        self.further_args = further_args
        self.namespace, self.class_name = namespace, intern(cls.__name__)

    cdef bint get_numbers(self, object value, long long* numbers) except -1:
        cdef Py_ssize_t i

        for attribute, expected in self.required:
            if read_attribute(attribute, value) is not expected:
                return False
        for i in range(self.count):
            numbers[i] = read_attribute(self.attributes[i], value)
        return True

    cdef object create(self, const long long* numbers):
        cdef tuple arguments = PyTuple_New(self.count + len(self.further_args))
        cdef Py_ssize_t i

        for i in range(len(arguments)):
            argument = <object>numbers[i] if i < self.count else self.further_args[i - self.count]
            Py_INCREF(argument)
            PyTuple_SET_ITEM(arguments, i, argument)
        if self.namespace[self.class_name] is not self.cls:
            return no_term
        try:
            return PyObject_CallObject(self.cls, arguments)
        except (ValueError, OverflowError):
            return no_term


cdef inline object read_attribute(object descriptor, object value):
    """Like `getattr`, without the search for the descriptor."""
    cdef void* get = PyType_GetSlot(Py_TYPE(descriptor), Py_tp_descr_get)

    return (<DescriptorGetter>get)(descriptor, value, type(value))


cdef enum:
    MAX_DECIMAL_CHARS = 18  # So many digits fit into 64 bits.


@cython.final
cdef class DecimalForm(StructForm):
    """A short `Decimal` in plain notation. It has a sign, a coefficient and an exponent."""

    cdef bint get_numbers(self, object value, long long* numbers) except -1:
        cdef str text = str(value)
        cdef long long coefficient = 0
        cdef int sign = 1, exponent = 0
        cdef bint is_fraction = False
        cdef Py_UCS4 character

        if len(text) > MAX_DECIMAL_CHARS:
            return False
        for character in text:
            if "0" <= character <= "9":
                coefficient = 10 * coefficient + (<int>character - ord("0"))
                exponent -= is_fraction
            elif character == ".":
                is_fraction = True
            elif character == "-":
                sign = -1
            else:
                return False
        numbers[0], numbers[1], numbers[2] = sign, coefficient, exponent
        return True

    cdef object create(self, const long long* numbers):
        sign, coefficient, exponent = numbers[0], numbers[1], numbers[2]
        if sign not in (1, -1) or coefficient < 0 or not -MAX_DECIMAL_CHARS <= exponent <= 0:
            return no_term
        return self.cls(f"{'-' if sign < 0 else ''}{coefficient}E{exponent}")


@cython.final
cdef class StructLoop(ScalarLoop):
    """Converts a value that is sent as a struct. It has a shortcut for each of the ``forms``."""

    cdef tuple forms

    def __init__(self, fallback, direction, forms):
        ScalarLoop.__init__(self, fallback, direction)
        self.forms = tuple(forms)

    cdef object run(self, object item, Progress* progress):
        cdef long long numbers[MAX_STRUCT_NUMBERS]
        cdef StructForm form

        for form in self.forms:
            if self.is_dump:
                if type(item) is form.cls and form.get_numbers(item, numbers):
                    self.count(2 * len(form.fields), progress)
                    return form.dump(numbers)
            elif type(item) is dict and (value := form.load(<dict>item)) is not no_term:
                return value
        return self.fallback(item)

    cdef bint write(self, Packer* packer, object value) except -1:
        cdef long long numbers[MAX_STRUCT_NUMBERS]
        cdef StructForm form

        for form in self.forms:
            if type(value) is form.cls and form.get_numbers(value, numbers):
                return form.write(packer, numbers)
        struct = self.fallback(value)
        packer.spent_elements += 2 * len(struct)
        return write_value(&packer.buffer, struct)

    cdef object read(self, DecodeCursor* r, bytes data):
        cdef Py_ssize_t start = r.offset
        cdef StructForm form

        for form in self.forms:
            if (value := form.read(r)) is not no_term:
                return value
            r.offset = start
        return ScalarLoop.read(self, r, data)
