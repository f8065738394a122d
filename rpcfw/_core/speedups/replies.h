/* A client's unary calls, from request to reply. Included by `compiled.c`. */

/* A method's number and codec on one server. */
typedef struct {
    PyObject *spec, *codec, *encode, *decode, *decode_small, *is_plain, *number;
} Bound;

#define BOUND 16

/* The base class of a client connection. It sends small unary calls and resolves them from their replies. */
typedef struct {
    PyObject_HEAD
    PyObject *pending, *methods, *heads, *session, *deadlines, *create_future, *encoded;
    PyObject *next_stream, *clock;
    Bound bound[BOUND];
    Py_ssize_t look_at, small_bytes;
    double quiet_s, idle_since;
} Caller;

HOLDS(Caller, caller, pending, bound[BOUND - 1].number)

/* Look up a method in the cache or in Python's dict. Returns NULL without an exception if it is not bound yet. */
static Bound *caller_bound(Caller *self, PyObject *spec) {
    Bound *bound = &self->bound[((uintptr_t)spec >> 4) % BOUND];
    if (bound->spec == spec) return bound;
    PyObject *found = PyDict_GetItemWithError(self->methods, spec);
    if (found == NULL) return NULL;
    PyObject *codec = PyTuple_GET_ITEM(found, 1);
    Py_CLEAR(bound->spec); /* keep the entry invalid until it is complete */
    Py_CLEAR(bound->is_plain);
    Py_XSETREF(bound->number, Py_NewRef(PyTuple_GET_ITEM(found, 0)));
    Py_XSETREF(bound->codec, Py_NewRef(codec));
    PyObject *names[] = {str_encode_call, str_decode_result, str_decode_small, str_is_plain};
    PyObject **places[] = {&bound->encode, &bound->decode, &bound->decode_small, &bound->is_plain};
    for (int i = 0; i < 4; i++) {
        PyObject *value = PyObject_GetAttr(codec, names[i]);
        if (value == NULL) return NULL;
        Py_XSETREF(*places[i], value);
    }
    bound->spec = Py_NewRef(spec);
    return bound;
}

/* Send a call and return its future. Returns None for the slow path, leaving any encoded body in `_encoded`. */
static PyObject *caller_begin(Caller *self, PyObject *const *arguments, Py_ssize_t count) {
    if (count != 2) return PyErr_Format(PyExc_TypeError, "begin takes a call and the time");
    PyObject *call = arguments[0], *body = NULL, *future = NULL, *head = NULL, *key = NULL, *entry = NULL;
    double now = PyFloat_AsDouble(arguments[1]), until;
    Py_ssize_t stream = PyLong_AsSsize_t(self->next_stream);
    if (stream >= self->look_at || (self->encoded != NULL && self->encoded != Py_None)) Py_RETURN_NONE;
    WriteBatcher *writer = writer_of(self->session);
    if (writer == NULL) return NULL;
    if (!IS_PLAIN_CALL(call)) Py_RETURN_NONE;
    PyObject *deadline = CALL_FIELD(call, CALL_DEADLINE), *metadata = CALL_FIELD(call, CALL_METADATA);
    Bound *bound = caller_bound(self, CALL_FIELD(call, CALL_METHOD));
    if (bound == NULL) {
        if (PyErr_Occurred()) goto error;
        goto slow_path;
    }
    if (bound->is_plain != Py_True || CALL_FIELD(call, CALL_TRAFFIC) != Py_None) goto slow_path;
    until = PyFloat_AsDouble(deadline);
    if (until == -1.0 && PyErr_Occurred()) goto error;
    uint32_t ticks = 0;
    if (!Py_IS_INFINITY(until)) {
        double left = (until - now) * TICKS_PER_S;
        if (left < 1 || left >= 4294967295.0) goto slow_path;
        ticks = (uint32_t)left;
    }
    if (PyBytes_GET_SIZE(metadata)) {
        head = Py_XNewRef(PyDict_GetItemWithError(self->heads, metadata));
        if (head == NULL && (PyErr_Occurred() || (head = call_method1((PyObject *)self, str__metadata_head, call)) == NULL)) {
            if (!PyErr_ExceptionMatches(PyExc_Exception)) goto error;
            PyErr_Clear(); /* the slow path raises it again */
            goto slow_path;
        }
    }
    if ((body = PyObject_CallOneArg(bound->encode, CALL_FIELD(call, CALL_ARGUMENTS))) == NULL) {
        if (!PyErr_ExceptionMatches(PyExc_Exception)) goto error;
        PyErr_Clear(); /* the slow path encodes it again and reports the error */
        goto slow_path;
    }
    int fits = PyBytes_CheckExact(body);
    if (fits) {
        Py_ssize_t size = PyBytes_GET_SIZE(body) + (head == NULL ? 0 : PyBytes_GET_SIZE(head));
        if (size > self->small_bytes && (fits = batcher_fits(writer, size)) < 0) goto error;
    }
    if (!fits) {
        Py_XSETREF(self->encoded, Py_NewRef(body));
        goto slow_path;
    }
    if (now - ((Receiver *)self->session)->heard_at > self->quiet_s) {
        PyObject *is_hung_up = PyObject_CallMethod((PyObject *)self, "_is_hung_up", NULL);
        if (is_hung_up == NULL) goto error;
        int is_open = is_hung_up == Py_False;
        Py_DECREF(is_hung_up);
        if (!is_open) goto slow_path;
    }
    if ((future = PyObject_CallNoArgs(self->create_future)) == NULL) goto error;
    key = Py_NewRef(self->next_stream);
    entry = PyTuple_Pack(3, future, bound->codec, call);
    PyObject *next = PyLong_FromSsize_t(stream + 1);
    if (next == NULL) goto error;
    Py_SETREF(self->next_stream, next);
    if (entry == NULL || PyDict_SetItem(self->pending, key, entry) < 0) goto error;
    if (ticks) {
        PyObject *look = PyObject_GetAttr(self->deadlines, str_next_look);
        if (look == NULL) goto error;
        int is_first = until < PyFloat_AsDouble(look);
        Py_DECREF(look);
        if (is_first && done(call_method1(self->deadlines, str_watch, deadline)) < 0) goto error;
    }
    if (batcher_send(writer, REQUEST, END | (head == NULL ? 0 : METADATA),
                    (unsigned)PyLong_AsUnsignedLong(bound->number), (uint32_t)stream, ticks, head,
                    body) < 0)
        goto error;
    goto end;
slow_path:
    Py_XSETREF(future, Py_NewRef(Py_None));
    goto end;
error:
    Py_CLEAR(future);
end:
    Py_XDECREF(head);
    Py_XDECREF(body);
    Py_XDECREF(key);
    Py_XDECREF(entry);
    return future;
}

/* Handle a unary result. Returns 1, without side effects, if the reply needs the slow path. */
static int caller_take(Caller *self, unsigned flags, uint32_t stream, const char *body, Py_ssize_t size) {
    if (flags != END) return 1;
    PyObject *key = PyLong_FromUnsignedLong(stream);
    if (key == NULL) return -1;
    PyObject *pending = Py_XNewRef(PyDict_GetItemWithError(self->pending, key)), *data = NULL, *result = NULL;
    int status = 1;
    if (pending == NULL) {
        status = PyErr_Occurred() ? -1 : 0; /* the call was cancelled or timed out */
        goto end;
    }
    PyObject *codec = PyTuple_GET_ITEM(pending, 1), *call = PyTuple_GET_ITEM(pending, 2);
    PyObject *spec = IS_PLAIN_CALL(call) ? Py_NewRef(CALL_FIELD(call, CALL_METHOD))
                                         : PyObject_GetAttr(call, str_method);
    if (spec == NULL) {
        status = -1;
        goto end;
    }
    Bound *bound = &self->bound[((uintptr_t)spec >> 4) % BOUND];
    Py_DECREF(spec);
    if (bound->codec != codec || bound->is_plain != Py_True) goto end;
    status = -1;
    if ((data = PyBytes_FromStringAndSize(body, size)) == NULL) goto end;
    result = PyObject_CallOneArg(size <= GUARDED_BYTES ? bound->decode_small : bound->decode, data);
    if (result == NULL) {
        if (PyErr_ExceptionMatches(PyExc_Exception)) { /* the slow path decodes it again and reports the error */
            PyErr_Clear();
            status = 1;
        }
        goto end;
    }
    if (PyDict_DelItem(self->pending, key) < 0) goto end;
    PyObject *future = PyTuple_GET_ITEM(pending, 0);
    if (done(call_method1(future, str_set_result, result)) < 0) {
        PyObject *error = PyErr_GetRaisedException();
        PyObject *is_done = call_method(future, str_done);
        int expected = is_done == Py_True; /* it is done if the caller was just cancelled */
        Py_XDECREF(is_done);
        if (!expected) {
            PyErr_SetRaisedException(error);
            goto end;
        }
        Py_DECREF(error);
    }
    status = 0;
    if (PyDict_GET_SIZE(self->pending) == 0) { /* a draining connection can close now */
        self->idle_since = ((Receiver *)self->session)->heard_at;
        if (self->look_at == 0) status = done(call_method((PyObject *)self, str__rest));
    }
end:
    Py_DECREF(key);
    Py_XDECREF(pending);
    Py_XDECREF(data);
    Py_XDECREF(result);
    return status;
}

static PyMemberDef caller_members[] = {
    {"_pending", T_OBJECT_EX, offsetof(Caller, pending), 0, NULL},
    {"_methods", T_OBJECT_EX, offsetof(Caller, methods), 0, NULL},
    {"_heads", T_OBJECT_EX, offsetof(Caller, heads), 0, NULL},
    {"session", T_OBJECT_EX, offsetof(Caller, session), 0, NULL},
    {"_deadlines", T_OBJECT_EX, offsetof(Caller, deadlines), 0, NULL},
    {"_create_future", T_OBJECT_EX, offsetof(Caller, create_future), 0, NULL},
    {"_encoded", T_OBJECT, offsetof(Caller, encoded), 0, NULL},
    {"next_stream", T_OBJECT_EX, offsetof(Caller, next_stream), 0, NULL},
    {"clock", T_OBJECT_EX, offsetof(Caller, clock), 0, NULL},
    {"_look_at", T_PYSSIZET, offsetof(Caller, look_at), 0, NULL},
    {"_small_bytes", T_PYSSIZET, offsetof(Caller, small_bytes), 0, NULL},
    {"_quiet_s", T_DOUBLE, offsetof(Caller, quiet_s), 0, NULL},
    {"_idle_since", T_DOUBLE, offsetof(Caller, idle_since), 0, NULL},
    {NULL},
};

static PyMethodDef caller_methods[] = {
    {"begin", (PyCFunction)(void (*)(void))caller_begin, METH_FASTCALL, "See `plain.Caller`."},
    {NULL},
};

static PyTypeObject Caller_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "rpcfw._core.speedups.compiled.Caller",
    .tp_doc = "See `plain.Caller`.",
    COLLECTED(Caller, caller),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE | Py_TPFLAGS_HAVE_GC,
    .tp_new = PyType_GenericNew,
    .tp_members = caller_members,
    .tp_methods = caller_methods,
};

/* The handler of REPLY frames: a `Caller` for the fast path, and a Python function for all other replies. */
typedef struct {
    PyObject_HEAD
    Caller *caller;
    PyObject *fallback;
} Replies;

HOLDS(Replies, replies, caller, fallback)

static int replies_init(Replies *self, PyObject *args, PyObject *keywords) {
    static char *names[] = {"caller", "fallback", NULL};
    PyObject *caller, *fallback;
    if (!PyArg_ParseTupleAndKeywords(args, keywords, "O!O", names, &Caller_Type, &caller, &fallback)) return -1;
    Py_XSETREF(self->caller, (Caller *)Py_NewRef(caller));
    Py_XSETREF(self->fallback, Py_NewRef(fallback));
    return 0;
}

static PyObject *replies_call(Replies *self, PyObject *args, PyObject *keywords) {
    return PyObject_Call(self->fallback, args, keywords);
}

static PyTypeObject Replies_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "rpcfw._core.speedups.compiled.Replies",
    .tp_doc = "A handler of REPLY frames with a fast path for unary results.",
    COLLECTED(Replies, replies),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)replies_init,
    .tp_call = (ternaryfunc)replies_call,
};
