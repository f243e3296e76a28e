# Encodes terms. The reference is _encode.py.
#
# A term that contains a large binary is returned in parts, which alternate between the bytes from
# the buffer and the uncopied content of a large or medium binary. Any other term is returned whole,
# because sending it in many parts can take longer than copying it.

cdef object start_over = object()  # A result of `encode_with_prefix`. See `add_part`.


cdef struct EncodeBuffer:
    unsigned char* p
    Py_ssize_t size
    Py_ssize_t capacity
    Py_ssize_t max_bytes
    Py_ssize_t elements
    int depth
    bint allows_bignums  # Whether the limits allow 64-bit integers.
    unsigned char* heap  # The buffer, once it has moved from the stack to the heap.
    PyObject* parts  # The list of the parts so far, or NULL if the result cannot have parts.
    Py_ssize_t min_part_bytes  # Medium binaries are parts only once a large binary was found.
    Py_ssize_t medium_bytes  # The total size of the medium binaries that were copied until then.
    bint should_start_over


cdef bint grow(EncodeBuffer* w, Py_ssize_t more) noexcept:
    """Grow the buffer to fit ``more`` bytes. Returns False if that exceeds the limit or fails."""
    cdef Py_ssize_t capacity = w.capacity * 2
    cdef unsigned char* p

    if more > w.max_bytes - w.size:
        return False
    while capacity < w.size + more:
        capacity *= 2
    p = <unsigned char*>PyMem_Realloc(w.heap, capacity)
    if p is NULL:
        return False
    if w.heap is NULL:
        memcpy(p, w.p, w.size)
    w.p = p
    w.heap = p
    w.capacity = capacity
    return True


cdef inline void copy_bytes(unsigned char* to, const unsigned char* source, size_t size) noexcept:
    """Like `memcpy`. For the size of a typical key, two overlapping moves save the call."""
    if 4 <= size <= 8:
        memcpy(to, source, 4)
        memcpy(to + size - 4, source + size - 4, 4)
    elif 8 < size <= 16:
        memcpy(to, source, 8)
        memcpy(to + size - 8, source + size - 8, 8)
    else:
        memcpy(to, source, size)


cdef inline void store_u32(unsigned char* q, uint32_t word) noexcept:
    q[0], q[1], q[2], q[3] = word >> 24, (word >> 16) & 255, (word >> 8) & 255, word & 255


cdef inline unsigned char* extend(EncodeBuffer* w, Py_ssize_t size) noexcept:
    """Add ``size`` bytes for the caller to fill. Returns their address, or NULL if `grow` fails."""
    if size > w.capacity - w.size and not grow(w, size):
        return NULL
    w.size += size
    return w.p + w.size - size


cdef inline bint append_bytes(EncodeBuffer* w, const void* source, Py_ssize_t size) noexcept:
    cdef unsigned char* q = extend(w, size)

    if q is NULL:
        return False
    copy_bytes(q, <const unsigned char*>source, size)
    return True


cdef inline bint append_word(EncodeBuffer* w, unsigned char tag, uint32_t word) noexcept:
    cdef unsigned char* q = extend(w, 5)

    if q is NULL:
        return False
    q[0] = tag
    store_u32(q + 1, word)
    return True


cdef inline bint append_header(EncodeBuffer* w, unsigned char tag, Py_ssize_t size) noexcept:
    """Append a tag and a 32-bit size."""
    return size <= <Py_ssize_t>0x7FFFFFFF and append_word(w, tag, size)


cdef inline bint append_wire(EncodeBuffer* w, bytes wire) noexcept:
    return wire is not None and append_bytes(w, PyBytes_AS_STRING(wire), PyBytes_GET_SIZE(wire))


cdef inline bytes atom_wire(object atom):
    return read_wire_slot(wire_slot, atom, atom_type)


cdef inline bint open_container(EncodeBuffer* w, Py_ssize_t count) noexcept:
    w.elements -= count
    w.depth -= 1
    return w.elements >= 0 and w.depth >= 0


cdef enum:
    KEY_UNAMBIGUOUS = 0
    KEY_ATOM = 1
    KEY_CONSTANT = 2  # True, False and None, which are encoded as atoms.
    KEY_STR = 4
    KEY_BYTES = 8
    KEY_OTHER = 16


cdef bint write_value(EncodeBuffer* w, object term) except -1:
    """Append a term. Returns False to decline it."""
    cdef object kind = type(term), key, value
    cdef Py_ssize_t size = 0, i
    cdef const char* text
    cdef unsigned char scratch[2]
    cdef long long number
    cdef int overflow = 0, key_flags = 0

    if kind is atom_type:
        return append_wire(w, atom_wire(term))

    if kind is int:
        number = PyLong_AsLongLongAndOverflow(term, &overflow)
        return not overflow and append_integer(w, number)

    if kind is str:
        size = len(<str>term)
        if size >= w.min_part_bytes:
            return add_part(w, term, size)
        if not PyUnicode_IS_COMPACT_ASCII(term):
            # PyUnicode_AsUTF8AndSize would keep a UTF-8 copy alive inside the str.
            return write_bytes(w, PyUnicode_AsUTF8String(term))
        text = PyUnicode_AsUTF8AndSize(term, &size)
        return append_binary(w, text, size)

    if kind is bytes:
        return write_bytes(w, <bytes>term)

    if kind is tuple:
        size = len(<tuple>term)
        if size < 256:
            scratch[0] = SMALL_TUPLE_EXT
            scratch[1] = <unsigned char>size
            if not append_bytes(w, scratch, 2):
                return False
        elif not append_header(w, LARGE_TUPLE_EXT, size):
            return False
        if not size:
            return True
        if not open_container(w, size):
            return False
        for i in range(size):
            if not write_value(w, <object>PyTuple_GET_ITEM(term, i)):
                return False
        w.depth += 1
        return True

    if kind is list:
        size = len(<list>term)
        scratch[0] = NIL_EXT
        if not size:
            return append_bytes(w, scratch, 1)
        if not append_header(w, LIST_EXT, size) or not open_container(w, size):
            return False
        i = 0
        for value in <list>term:
            if not write_value(w, value):
                return False
            i += 1
        w.depth += 1
        return i == size and append_bytes(w, scratch, 1)

    if kind is dict:
        size = len(<dict>term)
        if not append_header(w, MAP_EXT, size):
            return False
        if not size:
            return True
        if not open_container(w, size * 2):
            return False
        i = 0
        for key, value in (<dict>term).items():
            key_flags |= key_flag(key)
            if key_flags & KEY_OTHER:  # Decline now, before large values are copied in vain.
                return False
            if type(key) is atom_type:  # This saves a call for the key of a record.
                if not append_wire(w, atom_wire(key)):
                    return False
            elif not write_value(w, key):
                return False
            if not write_value(w, value):
                return False
            i += 1
        w.depth += 1
        # Decline if two keys could be the same term in Erlang.
        return (
            i == size
            and not (key_flags & KEY_ATOM and key_flags & KEY_CONSTANT)
            and not (key_flags & KEY_STR and key_flags & KEY_BYTES)
        )

    if kind is pid_type:
        return append_wire(w, term.wire)

    if kind is bool:
        return append_bytes(w, b"w\4true", 6) if term else append_bytes(w, b"w\5false", 7)

    if term is None:
        return append_bytes(w, b"w\3nil", 5)

    if kind is float:
        return append_float(w, term)

    if kind is reference_type or kind is port_type or kind is export_type or kind is fun_type:
        return append_wire(w, term.wire)

    if kind is encoded_type:
        return append_wire(w, term.wire)

    if kind is PackedList:
        return (<PackedList>term).write(w)

    if kind is unread_type:
        return write_value(w, unpack_list(term))

    if kind is improper_type:
        size = len(<tuple?>term.elements)
        if not append_header(w, LIST_EXT, size) or not open_container(w, size):
            return False
        for value in <tuple?>term.elements:
            if not write_value(w, value):
                return False
        if not write_value(w, term.tail):
            return False
        w.depth += 1
        return True
    # A subclass (a named tuple, an enum) counts as one level more, as in the Python code.
    if not open_container(w, 1) or not write_value(w, to_base_type(term)):
        return False
    w.depth += 1
    return True


cdef inline int key_flag(object key):
    """Return the KEY_ flag for the type of a map key."""
    kind = type(key)
    if kind is atom_type:
        return KEY_ATOM
    if kind is str:
        return KEY_STR
    if kind is bytes:
        return KEY_BYTES
    if kind is bool or key is None:
        return KEY_CONSTANT
    if kind is int or kind is pid_type or kind is reference_type or kind is float:
        return KEY_UNAMBIGUOUS
    return KEY_OTHER


cdef inline bint append_integer(EncodeBuffer* w, long long number) noexcept:
    cdef unsigned char scratch[11]
    cdef Py_ssize_t size = 0

    if 0 <= number <= 255:
        scratch[0] = SMALL_INTEGER_EXT
        scratch[1] = <unsigned char>number
        return append_bytes(w, scratch, 2)
    if -0x80000000LL <= number <= 0x7FFFFFFFLL:
        return append_word(w, INTEGER_EXT, <uint32_t>number)
    if number < -0x7FFFFFFFFFFFFFFFLL or not w.allows_bignums:
        return False
    scratch[0] = SMALL_BIG_EXT
    scratch[2] = number < 0
    if number < 0:
        number = -number
    while number:
        scratch[3 + size] = number & 255
        number >>= 8
        size += 1
    scratch[1] = <unsigned char>size
    return append_bytes(w, scratch, 3 + size)


cdef inline bint append_float(EncodeBuffer* w, double number) noexcept:
    cdef unsigned char* q = extend(w, 9) if isfinite(number) else NULL
    cdef uint64_t bits

    if q is NULL:
        return False
    memcpy(&bits, &number, 8)
    q[0] = NEW_FLOAT_EXT
    store_u32(q + 1, bits >> 32)
    store_u32(q + 5, <uint32_t>bits)
    return True


cdef inline bint append_binary(EncodeBuffer* w, const char* text, Py_ssize_t size) noexcept:
    if size >= MEDIUM_BINARY_BYTES:
        w.medium_bytes += size
    return append_header(w, BINARY_EXT, size) and append_bytes(w, text, size)


cdef inline bint write_bytes(EncodeBuffer* w, bytes data) except -1:
    """Append a binary, or make it a part of its own."""
    cdef Py_ssize_t size = PyBytes_GET_SIZE(data)

    if size >= w.min_part_bytes:
        return add_part(w, data, size)
    return append_binary(w, PyBytes_AS_STRING(data), size)


cdef bint add_part(EncodeBuffer* w, object content, Py_ssize_t size) except -1:
    """Move the buffer to the parts, followed by ``content``: bytes or a str of length ``size``."""
    if w.parts is NULL or not append_header(w, BINARY_EXT, size) or size > w.max_bytes - w.size:
        return False

    # If the buffer holds mostly medium binaries, encoding the term again with these binaries as
    # parts is cheaper than copying them a second time.
    if w.medium_bytes > w.size // 2:
        w.should_start_over = True
        return False

    (<list>w.parts).append(PyBytes_FromStringAndSize(<const char*>w.p, w.size))
    (<list>w.parts).append(content)
    w.max_bytes -= w.size + size
    w.size = 0
    w.medium_bytes = 0
    w.min_part_bytes = MEDIUM_BINARY_BYTES
    return True


cdef bint encode_text_parts(list parts, Py_ssize_t spare_bytes) except -1:
    """Replace each str with its UTF-8. Returns False if that adds more than ``spare_bytes``.

    This is the last step, so that these strings are not encoded in vain if the term is declined.
    """
    cdef Py_ssize_t i

    for i in range(1, len(parts), 2):
        text = parts[i]
        if type(text) is not str:
            continue

        data = PyUnicode_AsUTF8String(text)
        spare_bytes -= len(data) - len(text)
        if spare_bytes < 0:
            return False
        parts[i] = data
        if len(data) != len(text):
            # The previous part ends with the binary's size, which has counted characters so far.
            before = memoryview(parts[i - 1])
            parts[i - 1] = b"".join((before[:len(before) - 4], len(data).to_bytes(4)))
    return True


cdef object encode_with_prefix(
    bytes prefix, object term, object limits, bint framed, int outer_elements,
    Py_ssize_t min_part_bytes=LARGE_BINARY_BYTES,
):
    """Return ``prefix`` followed by the term, or None. If ``framed``, prepend their length.

    Unless ``framed``, the result can also be a list of parts, or `start_over`.
    """
    cdef unsigned char stack_buffer[512]
    cdef EncodeBuffer w
    cdef Py_ssize_t size, max_bytes
    cdef list parts = None if framed else []

    w.p = stack_buffer
    w.size = 4 if framed else 0
    w.capacity = 512
    w.heap = NULL
    w.parts = NULL if framed else <PyObject*>parts
    w.min_part_bytes = min_part_bytes
    w.medium_bytes = 0
    w.should_start_over = False
    load_limits(limits)
    # Copy the limit, because another thread may load other limits meanwhile.
    max_bytes = c_limits.max_bytes + PyBytes_GET_SIZE(prefix)
    w.max_bytes = LARGE_BINARY_BYTES if framed else max_bytes
    w.elements = c_limits.elements - outer_elements
    w.depth = c_limits.depth - outer_elements
    w.allows_bignums = c_limits.bignum_bytes > 0
    try:
        if not append_wire(&w, prefix) or not write_value(&w, term) or w.size > w.max_bytes:
            return start_over if w.should_start_over else None
        if framed:
            size = w.size - 4
            if size > max_bytes:
                return None
            w.p[0] = 0
            w.p[1] = (size >> 16) & 255
            w.p[2] = (size >> 8) & 255
            w.p[3] = size & 255
        if not parts:
            return PyBytes_FromStringAndSize(<const char*>w.p, w.size)
        if w.size:
            parts.append(PyBytes_FromStringAndSize(<const char*>w.p, w.size))
        return parts if encode_text_parts(parts, w.max_bytes - w.size) else None
    except Exception:
        return None
    finally:
        PyMem_Free(w.heap)


def write_term(bytes prefix, object term, object limits):
    """Return ``prefix`` followed by the term (without a version byte), or None.

    A term that contains a large binary is returned as a list of parts, to avoid copying it.
    """
    encoded = encode_with_prefix(prefix, term, limits, False, 0)
    if encoded is start_over:  # This happens only once, because now no medium binary is copied.
        return encode_with_prefix(prefix, term, limits, False, 0, MEDIUM_BINARY_BYTES)
    return encoded


def write_frame(bytes prefix, object term, object limits, int outer_elements=0):
    """Like `write_term`, but prepend the length to make a frame. Large terms are declined.

    ``outer_elements`` is the number of terms in ``prefix`` that count towards the limits on
    elements and depth.
    """
    return encode_with_prefix(prefix, term, limits, True, outer_elements)
