# Handles incoming frames. The reference is _beam/processes/router.py.

cdef enum:
    MESSAGE = 1
    MONITOR
    DEMONITOR
    REPLY


# The control messages that `parse_signal` knows: 1000 * the size of the tuple + the operation.
cdef enum:
    FORM_SEND_SENDER = 3022
    FORM_ALIAS_SEND = 3033
    FORM_REG_SEND = 4006
    FORM_MONITOR_P = 4019
    FORM_DEMONITOR_P = 4020
    FORM_ALTACT_SIG_SEND = 4037


cdef enum:
    OP_PAYLOAD_MONITOR_P_EXIT = 28
    OP_SPAWN_REQUEST = 29
    OP_SPAWN_REPLY = 31
    ALTACT_FLAG_ALIAS = 4


# The kind of a control message, and the offsets of its fields in the frame's body.
cdef struct Signal:
    int kind
    Py_ssize_t sender
    Py_ssize_t to  # The receiver's pid, name or alias.
    Py_ssize_t to_end
    Py_ssize_t end  # The end of the control message.


cdef inline Py_ssize_t atom_end(
    const unsigned char* q, Py_ssize_t offset, Py_ssize_t size
) noexcept:
    """Return the offset after the atom at ``offset``, or 0 if there is none."""
    if offset + 1 < size and q[offset] == SMALL_ATOM_UTF8_EXT:
        return offset + 2 + q[offset + 1]
    return 0


cdef inline Py_ssize_t reference_end(
    const unsigned char* q, Py_ssize_t offset, Py_ssize_t size
) noexcept:
    """Return the offset after the reference at ``offset``, or 0 if there is none."""
    if offset + 4 >= size or q[offset] != NEWER_REFERENCE_EXT:
        return 0
    if q[offset + 1] or not 1 <= q[offset + 2] <= 5 or q[offset + 3] != SMALL_ATOM_UTF8_EXT:
        return 0
    return offset + 9 + q[offset + 4] + 4 * q[offset + 2]


cdef bint parse_signal(
    const unsigned char* q, Py_ssize_t size, bytes sender, bint has_header, Signal* s
) noexcept:
    """Fill in ``s`` from a frame's body.

    Returns False unless the frame has a common form, and its sender's pid starts with ``sender``.
    """
    cdef Py_ssize_t offset = 3 if has_header else 2, length = PyBytes_GET_SIZE(sender)
    cdef int form

    if size < offset + 6:
        return False
    if has_header:
        # The third byte is the number of atoms in the header.
        if q[0] != VERSION_BYTE or q[1] != DIST_HEADER or q[2]:
            return False
    elif q[0] != PASS_THROUGH or q[1] != VERSION_BYTE:
        return False
    if q[offset] != SMALL_TUPLE_EXT or q[offset + 2] != SMALL_INTEGER_EXT:
        return False

    form = 1000 * q[offset + 1] + q[offset + 3]
    offset += 4
    s.kind = MESSAGE
    if form == FORM_ALTACT_SIG_SEND and has_header and (
        q[offset] == SMALL_INTEGER_EXT and q[offset + 1] == ALTACT_FLAG_ALIAS
    ):
        s.kind = REPLY
        offset += 2
    elif form == FORM_ALIAS_SEND and has_header:
        s.kind = REPLY
    elif form == FORM_MONITOR_P and has_header:
        s.kind = MONITOR
    elif form == FORM_DEMONITOR_P and has_header:
        s.kind = DEMONITOR
    elif form != FORM_SEND_SENDER and form != FORM_REG_SEND:
        return False

    if size - offset < length + PID_NUMBERS_BYTES:
        return False
    if memcmp(q + offset, PyBytes_AS_STRING(sender), length):
        return False
    s.sender = offset
    offset += length + PID_NUMBERS_BYTES
    if form == FORM_REG_SEND:  # Skip the unused field, which must be the empty atom.
        if offset + 2 > size or q[offset] != SMALL_ATOM_UTF8_EXT or q[offset + 1]:
            return False
        offset += 2

    s.to = offset
    if s.kind == REPLY:
        s.to_end = reference_end(q, offset, size)
    elif form != FORM_REG_SEND and offset < size and q[offset] == NEW_PID_EXT:
        s.to_end = atom_end(q, offset + 1, size)
        s.to_end += PID_NUMBERS_BYTES if s.to_end else 0
    elif form != FORM_SEND_SENDER:
        s.to_end = atom_end(q, offset, size)
    else:
        return False

    s.end = s.to_end
    if s.kind == MONITOR or s.kind == DEMONITOR:
        # The frame must end with a reference from the sender's node.
        s.end = reference_end(q, s.to_end, size) if s.to_end else 0
        return (
            s.end == size
            and q[s.to_end + 4] == length - 3
            and not memcmp(q + s.to_end + 3, PyBytes_AS_STRING(sender) + 1, length - 1)
        )
    return 0 < s.end < size


cdef bint apply_monitor(
    const unsigned char* q, Signal* s, Py_ssize_t pid_size,
    dict receivers, dict watches, Py_ssize_t max_watches,
) except -1:
    """Add or remove a monitor on a local process. Returns False to leave it to the Python code."""
    cdef bytes target = PyBytes_FromStringAndSize(<const char*>q + s.to, s.to_end - s.to)
    cdef PyObject* found = PyDict_GetItem(receivers, target)
    cdef Py_ssize_t ref_size = s.end - s.to_end
    cdef bytes watch

    if found is NULL:
        return False
    entry = <object>found
    watch = PyBytes_FromStringAndSize(NULL, pid_size + ref_size)
    memcpy(PyBytes_AS_STRING(watch), q + s.sender, pid_size)
    memcpy(PyBytes_AS_STRING(watch) + pid_size, q + s.to_end, ref_size)
    if s.kind == MONITOR:
        if PyDict_Size(watches) >= max_watches or watch in watches:
            return False
        watches[watch] = entry
        (<dict?>entry.watchers)[watch] = target
    elif entry.inbox.on_demonitor is not None or watch not in <dict?>entry.watchers:
        return False
    else:
        del (<dict>entry.watchers)[watch]
        watches.pop(watch, None)
    return True


cdef inline bint is_rpc_signal(const unsigned char* q, Py_ssize_t size) noexcept:
    """Return whether a frame's body is a spawn request, a spawn reply or a monitor exit."""
    return (
        size > 7
        and not memcmp(q, b"\x83D\0h", 4)  # A header without atoms, then a tuple.
        and q[5] == SMALL_INTEGER_EXT
        and q[6] in (OP_PAYLOAD_MONITOR_P_EXIT, OP_SPAWN_REQUEST, OP_SPAWN_REPLY)
    )


def take_frames(
    bytes data, bytes sender, bint has_header, object limits,
    dict receivers, dict watches, Py_ssize_t max_watches, dict calls, object on_rpc_signal,
):
    """Handle the frames at the start of ``data``, and stop at the first uncommon one.

    Common frames are ticks, messages, monitors, replies, and the signals of function calls.

    Args:
      data: received bytes that begin with a frame.
      sender: the bytes with which all encoded pids of the peer begin.
      has_header: whether the peer's frames have a distribution header.
      limits: the limits for each term.
      receivers: the `ProcessEntry` of each local process, by its encoded pid or name.
      watches: the peer's monitors on local processes.
      max_watches: the limit on the size of ``watches``.
      calls: the `PendingReply` of each outgoing call, by its encoded reference.
      on_rpc_signal: called for a spawn request, spawn reply or monitor exit, with the control
        message and the payload (or `NO_TERM`). It returns False to decline the frame.

    Returns: the number of bytes consumed, and the number of frames among them other than ticks.
    """
    cdef const unsigned char* p = <const unsigned char*>PyBytes_AS_STRING(data)
    cdef Py_ssize_t size = PyBytes_GET_SIZE(data), offset = 0, body, count, end
    # The offset and size of the previous message's receiver, which save a lookup if it repeats.
    cdef Py_ssize_t last = 0, last_size = 0
    cdef Py_ssize_t after = 0, frame_count = 0
    cdef Py_ssize_t pid_size = PyBytes_GET_SIZE(sender) + PID_NUMBERS_BYTES
    cdef Signal s
    cdef object inbox = None, value, payload
    cdef PyObject* found
    # Consecutive small messages to the same receiver are delivered as a batch.
    cdef list messages = []

    while size - offset >= 4:
        count = u32(p + offset)
        body = offset + 4
        if count > size - body:
            break
        if not count:  # A tick.
            offset = body
            continue

        if has_header and is_rpc_signal(p + body, count):
            if messages:
                inbox.deliver_small(messages)
                messages = []
                last_size = 0
            value = decode_range(data, body + 3, body + count, limits, &end)
            if value is no_term:
                break
            payload = no_term
            if end < body + count:
                payload = decode_range(data, end, body + count, limits, &end)
                if payload is no_term:
                    break
            if end != body + count or not on_rpc_signal(value, payload):
                break
            offset = body + count
            frame_count += 1
            continue

        if not parse_signal(p + body, count, sender, has_header, &s):
            break
        if s.kind == MONITOR or s.kind == DEMONITOR:
            if not apply_monitor(p + body, &s, pid_size, receivers, watches, max_watches):
                break
            offset = body + count
            frame_count += 1
            continue

        if s.to_end - s.to != last_size or memcmp(p + body + s.to, p + last, last_size):
            if messages:
                inbox.deliver_small(messages)
                messages = []
            found = PyDict_GetItem(
                calls if s.kind == REPLY else receivers,
                PyBytes_FromStringAndSize(<const char*>p + body + s.to, s.to_end - s.to),
            )
            last_size = 0
            if found is NULL:
                break
            inbox = <object>found
            if s.kind == MESSAGE:
                inbox = inbox.inbox
                last = body + s.to
                last_size = s.to_end - s.to

        end = body + s.end
        if not has_header:
            if p[end] != VERSION_BYTE:
                break
            end += 1
        value = decode_range(data, end, body + count, limits, &after)
        if value is no_term:
            break

        if s.kind == REPLY:
            inbox.reply(value)
        elif count < LARGE_MESSAGE_BYTES:
            messages.append(value)
        else:
            if messages:
                inbox.deliver_small(messages)
                messages = []
            inbox.deliver(value, count)
        offset = body + count
        frame_count += 1

    if messages:
        inbox.deliver_small(messages)
    return offset, frame_count
