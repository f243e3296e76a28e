# Lists of records that stay encoded, so that the loops need not create a term for each record.

cdef enum:
    MIN_DIRECT_ITEMS = 8  # For a shorter list, the direct path costs more than it saves.
    MAX_PACKED_DEPTH = 16
    MAX_SKIPPED_KEYS = 64


def unpack_list(term):
    """Return the list of terms for which a `PackedList` or an `UnreadList` stands."""
    from barnacle_trio.etf._decode import decode_bare  # It imports this module.

    if type(term) is PackedList:
        return (<PackedList>term).unpack()
    return decode_bare(term.data, term.offset, limits=NO_LIMITS)[0]


# -- sending --------------------------------------------------------------------------------------

@cython.final
cdef class PackedList:
    """A list to be sent, whose first ``count`` items are encoded. ``rest`` has the other terms.

    Both encoders treat it exactly like the result of `unpack_list`, also in their limits.
    """

    cdef unsigned char* data
    cdef Py_ssize_t size, count
    cdef Py_ssize_t elements  # Within the encoded items, as the encoders count them.
    cdef list rest

    def __dealloc__(self):
        PyMem_Free(self.data)

    cdef list unpack(self):
        items = PyBytes_FromStringAndSize(<const char*>self.data, self.size)
        wire = b"%c%b%b%c" % (LIST_EXT, (<object>self.count).to_bytes(4), items, NIL_EXT)
        return unpack_list(unread_type(wire, 0)) + self.rest

    cdef bint write(self, EncodeBuffer* w) except -1:
        cdef Py_ssize_t length = self.count + len(self.rest)

        if not append_header(w, LIST_EXT, length) or not open_container(w, length + self.elements):
            return False
        if w.depth < MAX_PACKED_DEPTH or not w.allows_bignums:
            return False
        if not append_bytes(w, self.data, self.size):
            return False
        for term in self.rest:
            if not write_value(w, term):
                return False
        w.depth += 1
        return append_bytes(w, b"j", 1)


# -- receiving ------------------------------------------------------------------------------------

cdef object read_or_skip(DecodeCursor* r, bytes data, object layout):
    """Like `read_value`, but return an `UnreadList` for a list of records, if that is faster.

    ``layout`` says where those lists are. It is None for nowhere, True for this term, or a dict
    with the layouts of some items of a list or a map, by index or key.
    """
    cdef DecodeCursor start = r[0]
    cdef Py_ssize_t count

    if layout is True:
        if read_header(r, LIST_EXT) >= MIN_DIRECT_ITEMS:
            r.offset = start.offset
            if skip_value(r):
                return unread_type(data, start.offset)
    elif layout is not None:
        if (count := read_header(r, LIST_EXT)) > 0:
            return read_list_with_layout(r, data, <dict?>layout, count)
        if 0 < (count := read_header(r, MAP_EXT)) <= MAX_HASH_COLLISIONS:
            return read_map_with_layout(r, data, <dict?>layout, count)

    r.offset, r.elements, r.depth = start.offset, start.elements, start.depth
    return read_value(r, data, <object>r.limits)


cdef object read_list_with_layout(DecodeCursor* r, bytes data, dict layout, Py_ssize_t count):
    cdef list items = []
    cdef Py_ssize_t i

    if not enter_container(r, count):
        return no_term
    for i in range(count):
        item = read_or_skip(r, data, layout.get(i))
        if item is no_term:
            return no_term
        items.append(item)
    r.depth += 1
    return items if skip_bytes(r, b"j", 1) else no_term


cdef object read_map_with_layout(DecodeCursor* r, bytes data, dict layout, Py_ssize_t count):
    cdef dict pairs = {}

    if not enter_container(r, 2 * count):
        return no_term
    for _ in range(count):
        key = read_value(r, data, <object>r.limits)
        if key is no_term:
            return no_term
        pairs[key] = item = read_or_skip(r, data, layout.get(key))
        if item is no_term:
            return no_term
    r.depth += 1
    return pairs if len(pairs) == count else no_term


cdef inline bint skip_value(DecodeCursor* r) except -1:
    """Advance past a term without creating it. Returns True only if `read_value` would succeed."""
    cdef const unsigned char* q = r.p + r.offset
    cdef Py_ssize_t available = r.size - r.offset, size

    if available < 2:
        return skip_bytes(r, b"j", 1)

    if q[0] == SMALL_INTEGER_EXT:
        size = 2
    elif q[0] == INTEGER_EXT:
        size = 5
    elif q[0] == BINARY_EXT and available >= 5 and u32(q + 1) <= available:
        size = 5 + <Py_ssize_t>u32(q + 1)
    elif q[0] == SMALL_ATOM_UTF8_EXT and (size := 2 + q[1]) <= available:
        check_atom(r, q, size, hash_key(q, size))
    elif q[0] == NEW_FLOAT_EXT and available >= 9 and isfinite(f64(q + 1)):
        size = 9
    elif q[0] == NIL_EXT:
        size = 1
    elif q[0] == SMALL_BIG_EXT and available >= 5 and (
        q[1] <= r.bignum_bytes or q[1] <= (<object>r.limits).max_bignum_bytes
    ):
        size = 3 + q[1]
    else:
        return skip_container(r)
    r.offset += size
    return size <= available


cdef inline int check_atom(
    DecodeCursor* r, const unsigned char* q, Py_ssize_t size, uint32_t hash_value
) except -1:
    """Validate and count an atom, if it is new."""
    if find_atom(slots_for(hash_value), q, size) is NULL:
        load_atom(r, slots_for(hash_value), q, size)
    return 0


cdef bint skip_container(DecodeCursor* r) except -1:
    """Skip a tuple, a map or a list. At least two bytes must be left."""
    cdef const unsigned char* q = r.p + r.offset
    cdef Py_ssize_t count

    if q[0] == SMALL_TUPLE_EXT:
        r.offset += 2
        return skip_items(r, q[1])
    if (count := read_header(r, MAP_EXT)) >= 0:
        return skip_pairs(r, count)
    count = read_header(r, LIST_EXT)
    return count > 0 and skip_items(r, count) and skip_bytes(r, b"j", 1)


cdef bint skip_items(DecodeCursor* r, Py_ssize_t count) except -1:
    if not enter_container(r, count):
        return False
    for _ in range(count):
        if not skip_value(r):
            return False
    r.depth += 1
    return True


cdef bint skip_pairs(DecodeCursor* r, Py_ssize_t count) except -1:
    """Skip the content of a map, if its keys are atoms or binaries, and certainly distinct."""
    cdef uint32_t hashes[MAX_SKIPPED_KEYS]
    cdef uint64_t seen = 0, bit  # A bit for each hash, which saves most comparisons.
    cdef Py_ssize_t i, j

    if count > MAX_SKIPPED_KEYS or not enter_container(r, 2 * count):
        return False
    for i in range(count):
        if not skip_key(r, &hashes[i]):
            return False
        bit = <uint64_t>1 << (hashes[i] >> 26)
        if seen & bit:
            for j in range(i):
                if hashes[j] == hashes[i]:
                    return False
        seen |= bit
        if not skip_value(r):
            return False
    r.depth += 1
    return True


cdef inline bint skip_key(DecodeCursor* r, uint32_t* hash_value) except -1:
    """Skip an atom or a binary, and store its hash."""
    cdef const unsigned char* q = r.p + r.offset
    cdef Py_ssize_t available = r.size - r.offset, size

    if available >= 2 and q[0] == SMALL_ATOM_UTF8_EXT and (size := 2 + q[1]) <= available:
        hash_value[0] = hash_key(q, size)
        check_atom(r, q, size, hash_value[0])
    elif (size := read_header(r, BINARY_EXT)) >= 0:
        hash_value[0] = hash_key(q, 5 + size)
    else:
        return False
    r.offset += size
    return True
