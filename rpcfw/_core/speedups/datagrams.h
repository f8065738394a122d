/* The datagram front end of `dispatch.h`: one-way requests that name their method. Included by `compiled.c`.

It never rejects a datagram, but leaves it to `DatagramServer` in rpcfw/_protocols/native/datagram.py. */

typedef struct {
    FrontEnd front;
    PyObject *find_method; /* returns the `Method` that encoded metadata names, or None */
} DatagramRequests;

HOLDS(DatagramRequests, datagrams, front.dispatch, find_method)

static PyObject *datagram_create_call(Served *served) {
    PyObject *deadline = PyFloat_FromDouble(served->ticks ? served->heard_at + served->ticks / TICKS_PER_S : Py_HUGE_VAL);
    PyObject *size = PyLong_FromSsize_t(served->size);
    PyObject *arguments[] = {
        served->front->callbacks, served->method->entry, served->arguments, served->metadata, deadline, served->sender, size};
    PyObject *call = NULL;
    if (deadline != NULL && size != NULL) call = PyObject_VectorcallMethod(str_call_of, arguments, 7, NULL);
    Py_XDECREF(deadline);
    Py_XDECREF(size);
    return call;
}

/* Discard the result. Python ends a call that has background work to start or memory to release. */
static int datagram_reply(Served *served, PyObject *result, PyObject **body) {
    if (result == NULL) return -1;
    *body = Py_NewRef(empty_bytes);
    if (served->call == NULL) return 0;
    int has_work = truth_of(PyObject_GetAttr(served_context(served), str_after_reply));
    if (has_work == 0) has_work = truth_of(PyObject_GetAttr(served_context(served), str_held));
    return has_work > 0 ? DECLINED : has_work;
}

static int datagram_forget(Served *served) {
    return done(call_method1(served->front->callbacks, str_forget, served_context(served)));
}

static const Protocol datagram_protocol = {native_decode, datagram_create_call, datagram_reply, served_register,
                                           datagram_forget};

static int datagrams_init(DatagramRequests *self, PyObject *args, PyObject *keywords) {
    static char *names[] = {"dispatch", "callbacks", "context", "find_method", NULL};
    PyObject *dispatch, *callbacks, *context, *find_method;
    if (!PyArg_ParseTupleAndKeywords(args, keywords, "O!OO!O", names, &Dispatch_Type, &dispatch, &callbacks,
                                     &PyContext_Type, &context, &find_method))
        return -1;
    datagrams_clear(self);
    front_init(&self->front, &datagram_protocol, dispatch, callbacks, context);
    self->find_method = Py_NewRef(find_method);
    return 0;
}

/* Return a call of the method that the metadata names. Returns NULL without an exception if Python must handle it. */
static Served *datagrams_find(DatagramRequests *self, const char *at, Py_ssize_t size) {
    PyObject *metadata = front_metadata(&self->front, at, size);
    PyObject *method = metadata == NULL ? NULL : PyObject_CallOneArg(self->find_method, metadata);
    Served *served = NULL;
    /* The front end remembers a recognized token, so `served_start` then decodes the arguments at once. */
    if (method != NULL && Py_IS_TYPE(method, &Method_Type) && front_may_decode(&self->front, (Method *)method, metadata) > 0)
        served = served_new(&self->front, (Method *)method, Py_NewRef(metadata));
    Py_XDECREF(metadata);
    Py_XDECREF(method);
    return served;
}

/* Run the request in a datagram. Returns DECLINED if Python must handle it. */
static int datagrams_start(DatagramRequests *self, const unsigned char *frame, Py_ssize_t size, PyObject *sender) {
    Py_ssize_t rest = size - HEADER_BYTES - METADATA_HEAD_BYTES;
    if (rest < 0 || size >= HELD_BYTES || read32(frame) != (size_t)(size - HEADER_BYTES)) return DECLINED;
    if (frame[4] != REQUEST || frame[5] != (END | METADATA | ONEWAY)) return DECLINED;
    uint32_t metadata_size = read32(frame + HEADER_BYTES);
    if (metadata_size > (size_t)rest || metadata_size > KNOWN_METADATA_BYTES) return DECLINED;
    const char *metadata = (const char *)frame + HEADER_BYTES + METADATA_HEAD_BYTES;
    Served *served = datagrams_find(self, metadata, metadata_size);
    if (served == NULL) return PyErr_Occurred() ? -1 : DECLINED;
    served->sender = Py_NewRef(sender);
    served->ticks = read32(frame + 12);
    served->heard_at = seconds_of(call_method(self->front.dispatch->loop, str_time));
    int status = PyErr_Occurred() ? -1 : served_start(served, metadata + metadata_size, rest - metadata_size);
    if (status == INVALID) { /* Python decodes the request again, and reports the error */
        PyErr_Clear();
        status = DECLINED;
    }
    Py_DECREF(served);
    return status;
}

static PyObject *datagrams_take(DatagramRequests *self, PyObject *const *arguments, Py_ssize_t count) {
    if (count != 2) return PyErr_Format(PyExc_TypeError, "take takes a datagram and an address");
    PyObject *data = arguments[0];
    if (self->find_method == NULL || !PyBytes_CheckExact(data)) Py_RETURN_FALSE;
    int status = datagrams_start(self, (const unsigned char *)PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data), arguments[1]);
    return status < 0 ? NULL : PyBool_FromLong(status == 0);
}

static PyMethodDef datagrams_methods[] = {
    {"take", (PyCFunction)(void (*)(void))datagrams_take, METH_FASTCALL,
     "Run the request in a datagram from an address. Return False if Python must handle it."},
    {NULL},
};

static PyTypeObject DatagramRequests_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "rpcfw._core.speedups.compiled.DatagramRequests",
    .tp_doc = "The fast path for the one-way requests of a datagram socket.",
    COLLECTED(DatagramRequests, datagrams),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)datagrams_init,
    .tp_methods = datagrams_methods,
};
