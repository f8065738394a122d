/* The sending side of a connection: batches frames into writes and notifies the poller. Included by `compiled.c`. */

typedef struct {
    PyObject_HEAD
    Py_ssize_t left;
} PollPause;

static PyMemberDef pause_members[] = {
    {"left", T_PYSSIZET, offsetof(PollPause, left), 0, NULL},
    {NULL},
};

static PyTypeObject PollPause_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "rpcfw._core.speedups.compiled.PollPause",
    .tp_doc = "See `plain.PollPause`.",
    .tp_basicsize = sizeof(PollPause),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE,
    .tp_new = PyType_GenericNew,
    .tp_members = pause_members,
};

static int pauses(PyObject *poller) {
    return PyObject_TypeCheck(poller, &PollPause_Type) && ((PollPause *)poller)->left > 0;
}

typedef struct {
    PyObject_HEAD
    PyObject *queue, *link, *loop, *context, *poller, *pacer, *write_parts;
    Py_ssize_t batch, sent;
    char scheduled, vectored, congested, closed;
} WriteBatcher;

HOLDS(WriteBatcher, batcher, queue, write_parts)

static PyObject *joined(PyObject *queue) {
    Py_ssize_t count = PyList_GET_SIZE(queue), size = 0;
    for (Py_ssize_t i = 0; i < count; i++) {
        PyObject *part = PyList_GET_ITEM(queue, i);
        if (!PyBytes_CheckExact(part)) return PyObject_CallMethod(empty_bytes, "join", "O", queue);
        size += PyBytes_GET_SIZE(part);
    }
    PyObject *whole = PyBytes_FromStringAndSize(NULL, size);
    if (whole == NULL) return NULL;
    char *at = PyBytes_AS_STRING(whole);
    for (Py_ssize_t i = 0; i < count; i++) {
        PyObject *part = PyList_GET_ITEM(queue, i);
        memcpy(at, PyBytes_AS_STRING(part), (size_t)PyBytes_GET_SIZE(part));
        at += PyBytes_GET_SIZE(part);
    }
    return whole;
}

static int batcher_write(WriteBatcher *self) {
    Py_ssize_t count = PyList_GET_SIZE(self->queue);
    if (self->congested || count == 0) return 0;
    self->sent += count / PARTS;
    if (self->sent > MAX_BATCH) self->batch = MAX_BATCH * PARTS;
    if (self->closed) return PyList_SetSlice(self->queue, 0, count, NULL);
    if (pauses(self->poller))
        ((PollPause *)self->poller)->left--;
    else if (done(call_method(self->poller, str_expect)) < 0)
        return -1;
    PyObject *queue = self->queue;
    self->queue = PyList_New(0);
    if (self->queue == NULL) {
        self->queue = queue;
        return -1;
    }
    PyObject *result = NULL;
    if (self->vectored) {
        self->vectored = 0;
        PyObject *parts = PyList_New(0);
        int status = parts == NULL ? -1 : 0;
        for (Py_ssize_t i = 0; status == 0 && i < count; i++) {
            PyObject *part = PyList_GET_ITEM(queue, i);
            Py_ssize_t size = PyObject_Size(part);
            status = size < 0 ? -1 : size > 0 ? PyList_Append(parts, part) : 0;
        }
        if (status == 0) result = PyObject_CallOneArg(self->write_parts, parts);
        Py_XDECREF(parts);
    } else {
        PyObject *whole = joined(queue);
        if (whole != NULL) {
            result = call_method1(self->link, str_write, whole);
            Py_DECREF(whole);
        }
    }
    Py_DECREF(queue);
    return done(result);
}

static int batcher_schedule_turn(WriteBatcher *self) {
    PyObject *turn = PyObject_GetAttr((PyObject *)self, str__end_turn);
    if (turn == NULL) return -1;
    self->scheduled = 1;
    PyObject *arguments[] = {self->loop, turn, self->context};
    PyObject *handle = PyObject_VectorcallMethod(
        str_call_soon, arguments, 2 | PY_VECTORCALL_ARGUMENTS_OFFSET, context_keyword);
    Py_DECREF(turn);
    return done(handle);
}

static int batcher_queued(WriteBatcher *self) {
    if (PyList_GET_SIZE(self->queue) >= self->batch) return batcher_write(self);
    return self->scheduled ? 0 : batcher_schedule_turn(self);
}

/* Return whether `FrameWriter.send` would queue a body as one frame that the peer accepts, and that is too small for
   compression and the memory budget. Returns -1 on error. */
static int batcher_fits(WriteBatcher *self, Py_ssize_t size) {
    if (size >= HELD_BYTES) return 0;
    PyObject *limits = PyObject_GetAttr((PyObject *)self, str_limits);
    if (limits == NULL) return -1;
    PyObject *names[] = {str_max_frame_bytes, str_max_message_bytes};
    int fits = 1;
    for (int i = 0; i < 2 && fits == 1; i++) {
        PyObject *limit = PyObject_GetAttr(limits, names[i]);
        double limit_bytes = limit == NULL ? -1 : PyLong_AsDouble(limit); /* it may exceed a Py_ssize_t of 32 bits */
        fits = limit_bytes < 0 && PyErr_Occurred() ? -1 : (double)size <= limit_bytes;
        Py_XDECREF(limit);
    }
    Py_DECREF(limits);
    return fits;
}

static int batcher_send(WriteBatcher *self, unsigned kind, unsigned flags, unsigned method, uint32_t stream, uint32_t extra,
                       PyObject *head, PyObject *body) {
    Py_ssize_t before = head == NULL ? 0 : PyBytes_GET_SIZE(head), size = PyBytes_GET_SIZE(body);
    PyObject *header = PyBytes_FromStringAndSize(NULL, HEADER_BYTES + before);
    if (header == NULL) return -1;
    unsigned char *at = (unsigned char *)PyBytes_AS_STRING(header);
    write32(at, (uint32_t)(before + size));
    at[4] = (unsigned char)kind;
    at[5] = (unsigned char)flags;
    at[6] = (unsigned char)method;
    at[7] = (unsigned char)(method >> 8);
    write32(at + 8, stream);
    write32(at + 12, extra);
    if (before) memcpy(at + HEADER_BYTES, PyBytes_AS_STRING(head), (size_t)before);
    if (size >= COPIED_BYTES) self->vectored = 1;
    int status = PyList_Append(self->queue, header);
    Py_DECREF(header);
    return status < 0 || PyList_Append(self->queue, body) < 0 ? -1 : batcher_queued(self);
}

static PyObject *batcher_flush(WriteBatcher *self, PyObject *) {
    if (batcher_write(self) < 0) return NULL;
    Py_RETURN_NONE;
}

static PyObject *batcher_schedule(WriteBatcher *self, PyObject *) {
    if (batcher_schedule_turn(self) < 0) return NULL;
    Py_RETURN_NONE;
}

static PyObject *batcher_turn(WriteBatcher *self, PyObject *none) {
    self->scheduled = 0;
    return batcher_flush(self, none);
}

static int number(PyObject *value, unsigned long *to) {
    *to = PyLong_AsUnsignedLong(value);
    return *to == (unsigned long)-1 && PyErr_Occurred() ? -1 : 0;
}

static PyObject *batcher_send_small(WriteBatcher *self, PyObject *const *arguments, Py_ssize_t count) {
    unsigned long fields[5];
    if (count != 6 || !PyBytes_CheckExact(arguments[5]))
        return PyErr_Format(PyExc_TypeError, "send_small takes five numbers and bytes");
    for (int i = 0; i < 5; i++)
        if (number(arguments[i], &fields[i]) < 0) return NULL;
    if (batcher_send(self, (unsigned)fields[0], (unsigned)fields[1], (unsigned)fields[2], (uint32_t)fields[3],
                    (uint32_t)fields[4], NULL, arguments[5]) < 0)
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *batcher_reply(WriteBatcher *self, PyObject *const *arguments, Py_ssize_t count) {
    unsigned long stream;
    if (count != 2 || !PyBytes_CheckExact(arguments[1]))
        return PyErr_Format(PyExc_TypeError, "reply takes a number and bytes");
    if (number(arguments[0], &stream) < 0) return NULL;
    if (batcher_send(self, REPLY, END, 0, (uint32_t)stream, 0, NULL, arguments[1]) < 0) return NULL;
    Py_RETURN_NONE;
}

static PyMemberDef batcher_members[] = {
    {"queue", T_OBJECT_EX, offsetof(WriteBatcher, queue), 0, NULL},
    {"_link", T_OBJECT_EX, offsetof(WriteBatcher, link), 0, NULL},
    {"_loop", T_OBJECT_EX, offsetof(WriteBatcher, loop), 0, NULL},
    {"_context", T_OBJECT_EX, offsetof(WriteBatcher, context), 0, NULL},
    {"_poller", T_OBJECT_EX, offsetof(WriteBatcher, poller), 0, NULL},
    {"_pacer", T_OBJECT, offsetof(WriteBatcher, pacer), 0, NULL},
    {"_write_parts", T_OBJECT_EX, offsetof(WriteBatcher, write_parts), 0, NULL},
    {"batch", T_PYSSIZET, offsetof(WriteBatcher, batch), 0, NULL},
    {"_sent", T_PYSSIZET, offsetof(WriteBatcher, sent), 0, NULL},
    {"scheduled", T_BOOL, offsetof(WriteBatcher, scheduled), 0, NULL},
    {"_vectored", T_BOOL, offsetof(WriteBatcher, vectored), 0, NULL},
    {"_closed", T_BOOL, offsetof(WriteBatcher, closed), 0, NULL},
    {"congested", T_BOOL, offsetof(WriteBatcher, congested), 0, NULL},
    {NULL},
};

static PyMethodDef batcher_methods[] = {
    {"flush", (PyCFunction)batcher_flush, METH_NOARGS, "Write the queued frames, unless the link is congested."},
    {"schedule", (PyCFunction)batcher_schedule, METH_NOARGS, NULL},
    {"_end_turn", (PyCFunction)batcher_turn, METH_NOARGS, NULL},
    {"send_small", (PyCFunction)(void (*)(void))batcher_send_small, METH_FASTCALL, "See `plain.WriteBatcher`."},
    {"reply", (PyCFunction)(void (*)(void))batcher_reply, METH_FASTCALL, "See `plain.WriteBatcher`."},
    {NULL},
};

static PyTypeObject WriteBatcher_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "rpcfw._core.speedups.compiled.WriteBatcher",
    .tp_doc = "See `plain.WriteBatcher`.",
    COLLECTED(WriteBatcher, batcher),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE | Py_TPFLAGS_HAVE_GC,
    .tp_new = PyType_GenericNew,
    .tp_members = batcher_members,
    .tp_methods = batcher_methods,
};
