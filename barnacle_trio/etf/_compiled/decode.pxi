# Decodes terms. The reference is _decode.py.

# -- atom lookup table ----------------------------------------------------------------------------

cdef struct AtomSlot:
    PyObject* wire
    const char* text  # The content of `wire`.
    Py_ssize_t size
    PyObject* value


# A cache in front of `atom_cache`, with a pair of slots for each hash. A hit needs no bytes object
# for the key. A peer that provokes collisions only makes the lookup as slow as that in the dict.
cdef enum:
    ATOM_SLOT_COUNT = 512
cdef AtomSlot atom_slots[ATOM_SLOT_COUNT]
cdef Py_ssize_t last_atom_cache_size = 0


cdef void fill_slot(AtomSlot* slot, PyObject* wire, PyObject* value) noexcept:
    """Store owned references in a slot, or clear it if they are NULL.

    The old content is released last, because releasing it can run arbitrary code.
    """
    cdef PyObject* old_wire = slot.wire
    cdef PyObject* old_value = slot.value

    slot.wire = wire
    slot.text = NULL if wire is NULL else PyBytes_AS_STRING(<object>wire)
    slot.size = 0 if wire is NULL else PyBytes_GET_SIZE(<object>wire)
    slot.value = value
    if old_wire is not NULL:
        Py_DECREF(<object>old_wire)
        Py_DECREF(<object>old_value)


cdef void sync_atom_slots() noexcept:
    """Clear the slots if `atom_cache` has shrunk, which means that it was cleared."""
    global last_atom_cache_size
    cdef Py_ssize_t cache_size = PyDict_Size(cached_atoms)
    cdef Py_ssize_t previous_size = last_atom_cache_size
    cdef Py_ssize_t i

    last_atom_cache_size = cache_size
    if cache_size < previous_size:
        for i in range(ATOM_SLOT_COUNT):
            fill_slot(&atom_slots[i], NULL, NULL)


# -- decode ---------------------------------------------------------------------------------------

cdef struct DecodeCursor:
    const unsigned char* p
    Py_ssize_t size
    Py_ssize_t offset
    Py_ssize_t elements
    int depth
    int bignum_bytes  # The size of the largest bignum that is decoded.
    PyObject* limits
    # A list: the `DecodeState` that counts new atoms, then the cache keys that this term added.
    # It is NULL until the first new atom.
    PyObject* new_entries
    # A binary that is not in the data, and the offset of the two bytes that stand for it, or -1.
    PyObject* binary
    Py_ssize_t binary_offset


cdef inline uint32_t u32(const unsigned char* q) noexcept nogil:
    return (<uint32_t>q[0] << 24) | (<uint32_t>q[1] << 16) | (<uint32_t>q[2] << 8) | q[3]


cdef inline double f64(const unsigned char* q) noexcept nogil:
    cdef uint64_t bits = (<uint64_t>u32(q) << 32) | u32(q + 4)
    cdef double number

    memcpy(&number, &bits, 8)
    return number


cdef inline bint are_equal(const char* a, const char* b, size_t size) noexcept:
    """Compare bytes. For the size of a typical atom, two overlapping loads save the call."""
    if 4 <= size <= 8:
        return not (memcmp(a, b, 4) or memcmp(a + size - 4, b + size - 4, 4))
    if 8 < size <= 16:
        return not (memcmp(a, b, 8) or memcmp(a + size - 8, b + size - 8, 8))
    return not memcmp(a, b, size)


cdef inline bint skip_bytes(DecodeCursor* r, const char* expected, Py_ssize_t size) noexcept:
    """Advance past these bytes, if they come next."""
    if size > r.size - r.offset or not are_equal(<const char*>r.p + r.offset, expected, size):
        return False
    r.offset += size
    return True


cdef inline bint skip_wire(DecodeCursor* r, bytes wire) noexcept:
    return skip_bytes(r, PyBytes_AS_STRING(wire), PyBytes_GET_SIZE(wire))


cdef inline Py_ssize_t read_header(DecodeCursor* r, unsigned char tag) noexcept:
    """Advance past this tag and return its size, or return -1 if that cannot fit the data."""
    cdef const unsigned char* q = r.p + r.offset
    cdef Py_ssize_t available = r.size - r.offset

    if available < 5 or q[0] != tag or u32(q + 1) > <size_t>(available - 5):
        return -1
    r.offset += 5
    return u32(q + 1)


cdef inline bint enter_container(DecodeCursor* r, Py_ssize_t count) noexcept nogil:
    """Enter a container of ``count`` terms. Returns whether it fits the data and the limits."""
    r.elements -= count
    r.depth -= 1
    return count <= r.size - r.offset and r.elements >= 0 and r.depth >= 0


cdef object decode_new_atom(DecodeCursor* r, bytes wire):
    """Decode and cache a new atom, and record it so that `finish_term` can undo that."""
    cdef list new_entries

    if r.new_entries is NULL:
        new_entries = [DecodeState(<object>r.limits, ())]
        Py_INCREF(new_entries)
        r.new_entries = <PyObject*>new_entries
    else:
        new_entries = <list>r.new_entries
    value = cache_atom(wire, 0, new_entries[0])  # Raises if the term has too many new atoms.
    new_entries.append(wire)
    return value


cdef void finish_term(DecodeCursor* r, bint succeeded) noexcept:
    """Keep the term's new cache entries, or remove them if the term was declined.

    The Python codec must see the same atoms as new, so that it enforces `Limits.max_atoms`.
    """
    cdef list new_entries
    cdef Py_ssize_t i

    if r.new_entries is NULL:
        return
    new_entries = <list>r.new_entries
    r.new_entries = NULL
    Py_DECREF(new_entries)
    if not succeeded:
        for wire in new_entries[1:]:
            cached_atoms.pop(wire, None)
            cached_pids.pop(wire, None)
        for i in range(ATOM_SLOT_COUNT):
            fill_slot(&atom_slots[i], NULL, NULL)


cdef inline uint32_t hash_key(const unsigned char* q, Py_ssize_t size) noexcept:
    """Hash an encoded atom or binary, which has at least two bytes."""
    cdef uint64_t multiplier = 0x9E3779B97F4A7C15ULL, result = size, word = 0
    cdef Py_ssize_t i

    if size < 4:
        word = q[size - 1]
    elif size < 8:
        word = <uint64_t>u32(q) << 32 | u32(q + size - 4)
    else:
        for i in range(0, size - 8, 8):
            memcpy(&word, q + i, 8)
            result = (result ^ word) * multiplier
            result ^= result >> 32
        memcpy(&word, q + size - 8, 8)
    return ((result ^ word) * multiplier) >> 32


cdef inline AtomSlot* slots_for(uint32_t hash_value) noexcept:
    return &atom_slots[2 * (hash_value >> 24)]  # The highest bits depend on all bytes.


cdef inline PyObject* find_atom(AtomSlot* pair, const unsigned char* q, Py_ssize_t size) noexcept:
    if pair[0].size == size and are_equal(pair[0].text, <const char*>q, size):
        return pair[0].value
    if pair[1].size == size and are_equal(pair[1].text, <const char*>q, size):
        return pair[1].value
    return NULL


cdef inline object lookup_atom(DecodeCursor* r, const unsigned char* q, Py_ssize_t size):
    """Return the value of the atom in the ``size`` bytes at ``q``, which include the tag."""
    cdef AtomSlot* pair = slots_for(hash_key(q, size))
    cdef PyObject* value = find_atom(pair, q, size)

    return load_atom(r, pair, q, size) if value is NULL else <object>value


cdef object load_atom(DecodeCursor* r, AtomSlot* pair, const unsigned char* q, Py_ssize_t size):
    """Return the value of an atom that is not in its slots, and replace the older one with it."""
    cdef object wire = PyBytes_FromStringAndSize(<const char*>q, size), found
    cdef PyObject* value = PyDict_GetItem(cached_atoms, wire)

    if value is NULL:
        return decode_new_atom(r, wire)
    found = <object>value
    Py_INCREF(wire)
    Py_INCREF(found)
    pair[0], pair[1] = pair[1], pair[0]
    fill_slot(&pair[0], <PyObject*>wire, value)
    return found


cdef object read_value(DecodeCursor* r, bytes data, object limits):
    """Decode the next term and advance past it, or return `NO_TERM`."""
    cdef const unsigned char* q = r.p + r.offset
    cdef Py_ssize_t available = r.size - r.offset, count, i, end
    cdef PyObject* cached
    cdef object value, key, result
    cdef list items
    cdef dict pairs
    cdef uint64_t bits
    cdef double number
    cdef unsigned char tag

    if available < 2:
        if available == 1 and q[0] == NIL_EXT:
            r.offset += 1
            return []
        return no_term

    tag = q[0]
    if tag == SMALL_ATOM_UTF8_EXT:
        end = 2 + q[1]
        if end > available:
            return no_term
        r.offset += end
        return lookup_atom(r, q, end)

    if tag == SMALL_INTEGER_EXT:
        r.offset += 2
        return q[1]

    if tag == NIL_EXT:
        r.offset += 1
        return []

    if tag == SMALL_TUPLE_EXT:
        count = q[1]
        r.offset += 2
        if not count:
            return ()
        return read_tuple(r, data, limits, count)

    if r.offset == r.binary_offset:
        r.offset += 2
        return <object>r.binary

    if available < 3:
        return no_term

    if tag == STRING_EXT:
        count = (q[1] << 8) | q[2]
        r.elements -= count
        if count > available - 3 or r.elements < 0:
            return no_term
        items = PyList_New(count)
        for i in range(count):
            value = q[3 + i]
            Py_INCREF(value)
            PyList_SET_ITEM(items, i, value)
        r.offset += 3 + count
        return items

    if available < 5:
        return no_term

    if tag == BINARY_EXT:
        count = u32(q + 1)
        if count > available - 5:
            return no_term
        r.offset += 5 + count
        return PyBytes_FromStringAndSize(<const char*>q + 5, count)

    if tag == INTEGER_EXT:
        r.offset += 5
        return <int32_t>u32(q + 1)

    if tag == MAP_EXT:
        count = u32(q + 1)
        r.offset += 5
        if not count:
            return {}
        if not enter_container(r, 2 * count):
            return no_term
        pairs = {}
        for i in range(count):
            # In a large map, accept only key types whose hashes a peer cannot make collide.
            if count > MAX_HASH_COLLISIONS and r.offset < r.size and r.p[r.offset] not in (
                SMALL_INTEGER_EXT, INTEGER_EXT, BINARY_EXT, SMALL_ATOM_UTF8_EXT
            ):
                return no_term
            key = read_value(r, data, limits)
            if key is no_term:
                return no_term
            value = read_value(r, data, limits)
            if value is no_term:
                return no_term
            pairs[key] = value
        if PyDict_Size(pairs) != count:
            return no_term
        r.depth += 1
        return pairs

    if tag == LIST_EXT:
        count = u32(q + 1)
        r.offset += 5
        if not count or not enter_container(r, count):
            return no_term
        items = PyList_New(count)
        for i in range(count):
            value = read_value(r, data, limits)
            if value is no_term:
                return no_term
            Py_INCREF(value)
            PyList_SET_ITEM(items, i, value)
        if r.offset >= r.size:
            return no_term
        tag = r.p[r.offset]
        if tag == NIL_EXT:
            r.offset += 1
            r.depth += 1
            return items
        if tag == STRING_EXT or tag == LIST_EXT:
            return no_term
        value = read_value(r, data, limits)
        if value is no_term:
            return no_term
        r.depth += 1
        result = new_object(improper_type)
        set_slot(result, "elements", tuple(items))
        set_slot(result, "tail", value)
        return result

    if tag == NEW_FLOAT_EXT:
        if available < 9:
            return no_term
        number = f64(q + 1)
        if not isfinite(number):
            return no_term
        r.offset += 9
        return number

    if tag == NEW_PID_EXT:
        end = 15 + q[2]
        if end > available or q[1] != SMALL_ATOM_UTF8_EXT:
            return no_term
        key = PyBytes_FromStringAndSize(<const char*>q, end)
        cached = PyDict_GetItem(cached_pids, key)
        if cached is not NULL:
            r.offset += end
            return <object>cached
        value = lookup_atom(r, q + 1, end - 13)
        if type(value) is not atom_type:
            return no_term
        r.offset += end
        if PyDict_Size(cached_pids) >= MAX_CACHED_PIDS:
            # The Python function clears the full cache.
            return cache_pid(data, r.offset - end, DecodeState(limits, ()))[0]
        result = new_object(pid_type)
        set_slot(result, "node", value)
        set_slot(result, "id", u32(q + end - 12))
        set_slot(result, "serial", u32(q + end - 8))
        set_slot(result, "creation", u32(q + end - 4))
        set_slot(result, "wire", key)
        cached_pids[key] = result
        if r.new_entries is not NULL:  # Its node may be one of the new atoms.
            (<list>r.new_entries).append(key)
        return result

    if tag == NEWER_REFERENCE_EXT:
        return read_reference(r, q, available)

    if tag == NEW_FUN_EXT:
        return read_fun(r, data, limits, q, available)

    if tag == EXPORT_EXT:
        return read_export(r, q, available)

    if tag == LARGE_TUPLE_EXT:
        count = u32(q + 1)
        r.offset += 5
        if not count:
            return ()
        return read_tuple(r, data, limits, count)

    if tag == SMALL_BIG_EXT and q[1] <= r.bignum_bytes and q[1] <= available - 3:
        bits = 0
        for i in range(q[1]):
            bits |= <uint64_t>q[3 + i] << 8 * i
        r.offset += 3 + q[1]
        return -<object>bits if q[2] else bits

    # Use only the Python readers for terms without atoms, because new atoms are counted per term.
    if tag not in (BIT_BINARY_EXT, FLOAT_EXT, SMALL_BIG_EXT, LARGE_BIG_EXT):
        return no_term
    value, r.offset = readers[tag](data, r.offset + 1, DecodeState(limits, ()))
    return value if r.offset <= r.size else no_term  # The reader may have run into the next frame.


cdef object read_reference(DecodeCursor* r, const unsigned char* q, Py_ssize_t available):
    """Decode a reference, if it has the encoding that `Reference` itself produces."""
    cdef Py_ssize_t words = (q[1] << 8) | q[2], end, i
    cdef object node, result
    cdef tuple ids

    if available < 5 or not 1 <= words <= 5 or q[3] != SMALL_ATOM_UTF8_EXT:
        return no_term
    end = 5 + q[4]
    if end + 4 + 4 * words > available:
        return no_term
    node = lookup_atom(r, q + 3, end - 3)
    if type(node) is not atom_type:
        return no_term
    ids = PyTuple_New(words)
    for i in range(words):
        result = u32(q + end + 4 + 4 * i)
        Py_INCREF(result)
        PyTuple_SET_ITEM(ids, i, result)
    result = new_object(reference_type)
    set_slot(result, "node", node)
    set_slot(result, "creation", u32(q + end))
    set_slot(result, "ids", ids)
    end += 4 + 4 * words
    set_slot(result, "wire", PyBytes_FromStringAndSize(<const char*>q, end))
    r.offset += end
    return result


cdef object read_fun(
    DecodeCursor* r, bytes data, object limits, const unsigned char* q, Py_ssize_t available
):
    """Validate a closure, and return a `Fun` that holds its bytes."""
    global cached_fun
    cdef Py_ssize_t start = r.offset, count, i, size
    cdef object value = cached_fun
    cdef bytes wire

    if available < 32:
        return no_term
    if value is not None:  # The global names of a cluster usually all carry the same fun.
        wire = value.wire
        size = PyBytes_GET_SIZE(wire)
        if (
            size <= available
            and not memcmp(q, PyBytes_AS_STRING(wire), size)
            and enter_container(r, 3)
        ):
            r.depth += 1
            r.offset += size
            return value
    count = u32(q + 26)
    if count > 255 or q[30] != SMALL_ATOM_UTF8_EXT or 32 + q[31] > available:
        return no_term
    if type(lookup_atom(r, q + 30, 2 + q[31])) is not atom_type:
        return no_term
    r.offset += 32 + q[31]
    # The free variables follow the old index, the old unique number and a pid.
    if not enter_container(r, count + 3):
        return no_term
    for i in range(count + 3):
        value = read_value(r, data, limits)
        if value is no_term:
            return no_term
        if i < 2 and type(value) is not int:
            return no_term
        if i == 2 and type(value) is not pid_type:
            return no_term
    r.depth += 1
    if u32(q + 1) != r.offset - start - 1:
        return no_term
    if start < r.binary_offset < r.offset:  # The fun's bytes would lack the binary.
        return no_term
    value = new_object(fun_type)
    set_slot(value, "wire", PyBytes_FromStringAndSize(<const char*>q, r.offset - start))
    if not count and r.offset - start < MAX_CACHED_FUN_BYTES:
        cached_fun = value
    return value


cdef object read_export(DecodeCursor* r, const unsigned char* q, Py_ssize_t available):
    """Decode ``fun Module:Function/Arity``."""
    cdef Py_ssize_t function_start, end
    cdef object module, function, result

    if q[1] != SMALL_ATOM_UTF8_EXT or 4 + q[2] >= available:
        return no_term
    function_start = 3 + q[2]
    if q[function_start] != SMALL_ATOM_UTF8_EXT:
        return no_term
    if function_start + 4 + q[function_start + 1] > available:
        return no_term
    end = function_start + 2 + q[function_start + 1]
    module = lookup_atom(r, q + 1, function_start - 1)
    function = lookup_atom(r, q + function_start, end - function_start)
    if type(module) is not atom_type or type(function) is not atom_type:
        return no_term
    if q[end] != SMALL_INTEGER_EXT:
        return no_term
    result = new_object(export_type)
    set_slot(result, "module", module)
    set_slot(result, "function", function)
    set_slot(result, "arity", q[end + 1])
    set_slot(result, "wire", PyBytes_FromStringAndSize(<const char*>q, end + 2))
    r.offset += end + 2
    return result


cdef object read_tuple(DecodeCursor* r, bytes data, object limits, Py_ssize_t count):
    cdef tuple items
    cdef object value
    cdef Py_ssize_t i

    if not enter_container(r, count):
        return no_term
    items = PyTuple_New(count)
    for i in range(count):
        value = read_value(r, data, limits)
        if value is no_term:
            return no_term
        Py_INCREF(value)
        PyTuple_SET_ITEM(items, i, value)
    r.depth += 1
    return items


cdef inline int start_decoding(
    DecodeCursor* r, bytes data, Py_ssize_t offset, Py_ssize_t end, object limits
) except -1:
    """Set up a cursor for ``data[offset:end]``. The caller must end with `finish_term`."""
    sync_atom_slots()
    load_limits(limits)
    r.p = <const unsigned char*>PyBytes_AS_STRING(data)
    r.size = end
    r.offset = offset
    r.elements = c_limits.elements
    r.depth = c_limits.depth
    r.bignum_bytes = c_limits.bignum_bytes
    r.limits = <PyObject*>limits
    r.new_entries = NULL
    r.binary = NULL
    r.binary_offset = -1
    return 0


cdef object decode_range(
    bytes data, Py_ssize_t offset, Py_ssize_t end, object limits, Py_ssize_t* after,
    bytes binary=None, Py_ssize_t binary_offset=-1, object layout=None,
):
    """Decode a term in ``data[offset:end]`` and store its end in ``after``, or return `NO_TERM`."""
    cdef DecodeCursor r
    cdef object value
    cdef Py_ssize_t max_bytes
    cdef bint gc_was_enabled

    start_decoding(&r, data, offset, end, limits)
    max_bytes = c_limits.max_bytes  # Copy it: another thread may load other limits meanwhile.
    r.binary = <PyObject*>binary
    r.binary_offset = binary_offset

    # A term has no cycles, so its many allocations should not provoke a search for them.
    gc_was_enabled = end - offset > LARGE_BINARY_BYTES and PyGC_Disable()
    try:
        value = read_value(&r, data, limits) if layout is None else read_or_skip(&r, data, layout)
    except Exception:  # Raised by a Python reader, a hash or a comparison.
        value = no_term
    finally:
        if gc_was_enabled:
            PyGC_Enable()
    if value is no_term or r.offset - offset > max_bytes:
        finish_term(&r, False)
        return no_term
    finish_term(&r, True)
    after[0] = r.offset
    return value


def read_term(bytes data, Py_ssize_t offset, object limits):
    """Return the term at ``offset`` (without a version byte) and the offset after it, or None."""
    cdef Py_ssize_t after = 0

    if offset < 0:
        return None
    value = decode_range(data, offset, PyBytes_GET_SIZE(data), limits, &after)
    return None if value is no_term else (value, after)


def read_around(bytes data, bytes binary, Py_ssize_t binary_offset, object limits):
    """Like `read_term` at offset 0, but the two bytes at ``binary_offset`` stand for ``binary``.

    These bytes must be an ATOM_CACHE_REF, at an offset where a term begins.
    """
    cdef Py_ssize_t after = 0

    value = decode_range(data, 0, PyBytes_GET_SIZE(data), limits, &after, binary, binary_offset)
    return None if value is no_term else (value, after)


def read_whole(object data, object limits, object layout=None):
    """Decode a complete term with its version byte, or return `NO_TERM`.

    For ``layout``, see `read_or_skip`.
    """
    cdef Py_ssize_t after = 0, size

    if type(data) is not bytes:
        return no_term
    size = PyBytes_GET_SIZE(data)
    if size < 2 or <unsigned char>PyBytes_AS_STRING(data)[0] != VERSION_BYTE:
        return no_term
    value = decode_range(data, 1, size, limits, &after, None, -1, layout)
    return value if after == size else no_term
