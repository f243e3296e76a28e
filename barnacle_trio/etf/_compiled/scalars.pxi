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
    UUID_CHARS = 36


cdef inline bint is_hyphen_at(Py_ssize_t index) noexcept:
    return index in (8, 13, 18, 23)


@cython.final
cdef class UuidLoop(ScalarLoop):
    """Converts a UUID. Its class is an argument, so that this module need not import it."""

    cdef object cls

    def __init__(self, fallback, direction, cls):
        ScalarLoop.__init__(self, fallback, direction)
        self.cls = cls

    cdef object run(self, object item, Progress* progress):
        result = self.format(item) if self.is_dump else self.parse(item)
        return self.fallback(item) if result is None else result

    cdef object format(self, object value):
        cdef const char* alphabet = b"0123456789abcdef"
        cdef char text[UUID_CHARS]
        cdef const unsigned char* octets
        cdef Py_ssize_t digit = 0, i

        if type(value) is not self.cls:
            return None
        number = value.int
        if type(number) is not int:
            return None
        data = <bytes>number.to_bytes(16)
        octets = <const unsigned char*>PyBytes_AS_STRING(data)
        for i in range(UUID_CHARS):
            if is_hyphen_at(i):
                text[i] = c"-"
            else:
                text[i] = alphabet[(octets[digit // 2] >> (0 if digit % 2 else 4)) & 15]
                digit += 1
        return PyBytes_FromStringAndSize(text, UUID_CHARS)

    cdef object parse(self, object term):
        cdef char digits[UUID_CHARS]
        cdef const char* text
        cdef Py_ssize_t size = 0, i

        if type(term) is not bytes or PyBytes_GET_SIZE(term) != UUID_CHARS:
            return None
        text = PyBytes_AS_STRING(term)
        for i in range(UUID_CHARS):
            if is_hyphen_at(i):
                if text[i] != c"-":
                    return None
            elif c"0" <= text[i] <= c"9" or c"a" <= text[i] <= c"f":
                digits[size] = text[i]
                size += 1
            else:
                return None
        digits[size] = 0
        return self.cls(None, None, None, None, PyLong_FromString(digits, NULL, 16))  # As ``int=``.


cdef class StructForm:
    """A usual form of a value that is sent as a struct, in which only some integers vary.

    Args:
      cls: the class of the values.
      example: the struct of one such value.
      varying: the keys of those integers, in their order in the struct.
    """

    cdef object cls
    cdef dict example
    cdef tuple keys, constants  # Of the example. A field that varies has `NO_TERM` as its constant.
    cdef tuple wires  # The encoded struct before, between and after the integers.
    cdef Py_ssize_t elements  # As the encoders count them.

    def __init__(self, cls, example, varying):
        self.cls, self.example, self.keys = cls, example, tuple(example)
        self.constants = tuple([no_term if key in varying else example[key] for key in example])
        self.elements = 2 * len(self.keys)
        self.elements += sum([len(item) for item in self.example.values() if type(item) is tuple])

        gap = encoded_type(b"<gap>")
        wire = write_term(b"", self.with_numbers([gap] * len(varying)), NO_LIMITS)
        self.wires = tuple(wire.split(gap.wire))

    cdef list numbers_of(self, object value):
        """Return the integers of an instance of the class, or None if it has another form."""
        raise NotImplementedError

    cdef object create(self, list numbers):
        """Return the value for some integers, or `NO_TERM`."""
        raise NotImplementedError

    cdef dict with_numbers(self, list numbers):
        """Return the struct. Microseconds are in a pair, whose second item is constant."""
        cdef dict struct = self.example.copy()
        cdef Py_ssize_t used = 0, i

        for i in range(len(self.keys)):
            if self.constants[i] is no_term:
                old, number = struct[self.keys[i]], numbers[used]
                struct[self.keys[i]] = (number, old[1]) if type(old) is tuple else number
                used += 1
        return struct

    cdef object load(self, dict struct):
        """Return the value of a struct that has the example's keys in order, or `NO_TERM`."""
        cdef list numbers = []
        cdef Py_ssize_t i = 0

        if len(struct) != len(self.keys):
            return no_term
        for key, item in struct.items():
            if key is not self.keys[i]:
                return no_term
            constant = self.constants[i]
            if constant is no_term:
                if type(self.example[key]) is tuple:
                    item = item[0] if type(item) is tuple and len(<tuple>item) == 2 else None
                if type(item) is not int:
                    return no_term
                numbers.append(item)
            elif type(item) is not type(constant) or (item is not constant and item != constant):
                return no_term
            i += 1
        return self.create(numbers)

    cdef bint write(self, Packer* packer, list numbers) except -1:
        cdef EncodeBuffer* w = &packer.buffer
        cdef Py_ssize_t i

        packer.spent_elements += 2 * len(self.keys)
        w.elements -= self.elements
        if w.elements < 0 or w.depth < 2:
            return False
        for i in range(len(numbers)):
            if not append_wire(w, <bytes>self.wires[i]) or not write_value(w, numbers[i]):
                return False
        return append_wire(w, <bytes>self.wires[len(numbers)])

    cdef object read(self, DecodeCursor* r, bytes data):
        cdef list numbers
        cdef Py_ssize_t i

        if not skip_wire(r, <bytes>self.wires[0]):
            return no_term
        numbers = []
        for i in range(1, len(self.wires)):
            number = read_value(r, data, <object>r.limits)
            if type(number) is not int or not skip_wire(r, <bytes>self.wires[i]):
                return no_term
            numbers.append(number)
        return self.create(numbers)


@cython.final
cdef class TimeForm(StructForm):
    """A date or a time, whose integers are its attributes, and the first arguments of its class.

    ``required`` has the other attributes of such a value, and ``further_args`` the other arguments.
    """

    cdef tuple names, required
    cdef list further_args

    def __init__(self, cls, example, varying, required, *further_args):
        StructForm.__init__(self, cls, example, varying)
        self.names = tuple([intern(key.name) for key in varying])
        self.required, self.further_args = tuple(required.items()), list(further_args)

    cdef list numbers_of(self, object value):
        for name, expected in self.required:
            if getattr(value, name) is not expected:
                return None
        return [getattr(value, name) for name in self.names]

    cdef object create(self, list numbers):
        for argument in self.further_args:
            numbers.append(argument)
        try:
            return PyObject_CallObject(self.cls, tuple(numbers))
        except (ValueError, OverflowError):
            return no_term


cdef enum:
    MAX_DECIMAL_CHARS = 18  # So many digits fit into 64 bits.


@cython.final
cdef class DecimalForm(StructForm):
    """A short `Decimal` in plain notation. It has a sign, a coefficient and an exponent."""

    cdef list numbers_of(self, object value):
        cdef str text = str(value)
        cdef long long coefficient = 0
        cdef int sign = 1, exponent = 0
        cdef bint is_fraction = False
        cdef Py_UCS4 character

        if len(text) > MAX_DECIMAL_CHARS:
            return None
        for character in text:
            if "0" <= character <= "9":
                coefficient = 10 * coefficient + (<int>character - ord("0"))
                exponent -= is_fraction
            elif character == ".":
                is_fraction = True
            elif character == "-":
                sign = -1
            else:
                return None
        return [sign, coefficient, exponent]

    cdef object create(self, list numbers):
        sign, coefficient, exponent = numbers
        if sign not in (1, -1) or not -MAX_DECIMAL_CHARS <= exponent <= 0:
            return no_term
        if coefficient < 0 or coefficient.bit_length() > 64:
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
        cdef StructForm form

        for form in self.forms:
            if self.is_dump:
                if type(item) is form.cls and (numbers := form.numbers_of(item)) is not None:
                    self.count(2 * len(form.keys), progress)
                    return form.with_numbers(numbers)
            elif type(item) is dict and (value := form.load(<dict>item)) is not no_term:
                return value
        return self.fallback(item)

    cdef bint write(self, Packer* packer, object value) except -1:
        cdef StructForm form

        for form in self.forms:
            if type(value) is form.cls and (numbers := form.numbers_of(value)) is not None:
                return form.write(packer, numbers)
        struct = self.fallback(value)
        packer.spent_elements += 2 * len(struct)
        return write_value(&packer.buffer, struct)

    cdef object read(self, DecodeCursor* r, bytes data):
        cdef Py_ssize_t start = r.offset
        cdef StructForm form

        for form in self.forms:
            if (value := form.read(r, data)) is not no_term:
                return value
            r.offset = start
        return ScalarLoop.read(self, r, data)
