/* Shared types: a connection's reader and writer, and the call counters. Included by `compiled.c`. */

typedef struct Splitter Splitter;

/* The base class of `Session`. */
typedef struct {
    PyObject_HEAD
    PyObject *loop, *resources, *poller, *handlers;
    Splitter *reader;
    WriteBatcher *writer;
    double heard_at;
    Py_ssize_t frame_bytes;
    char closed;
} Receiver;

static PyTypeObject Receiver_Type;

/* Return a borrowed reference to a session's writer. */
static WriteBatcher *writer_of(PyObject *session) {
    WriteBatcher *writer = PyObject_TypeCheck(session, &Receiver_Type) ? ((Receiver *)session)->writer : NULL;
    if (writer == NULL) PyErr_SetString(PyExc_AttributeError, "the session is invalid or has no link yet");
    return writer;
}

typedef struct {
    PyObject_HEAD
    Py_ssize_t running, served, max_running;
    char stopped, wants_slots;
} Counts;

static PyMemberDef counts_members[] = {
    {"running", T_PYSSIZET, offsetof(Counts, running), 0, NULL},
    {"served", T_PYSSIZET, offsetof(Counts, served), 0, NULL},
    {"max_running", T_PYSSIZET, offsetof(Counts, max_running), 0, NULL},
    {"stopped", T_BOOL, offsetof(Counts, stopped), 0, NULL},
    {"wants_slots", T_BOOL, offsetof(Counts, wants_slots), 0, NULL},
    {NULL},
};

COUNTING("compiled", Counts, counts, NULL);

typedef struct {
    PyObject_HEAD
    Py_ssize_t begun, quick, request_bytes, reply_bytes;
    double quick_s, quick_limit_s;
} CallCounts;

/* Count a result. Returns 0 if the call was slow, in which case the caller must record its duration. */
static int count_reply(CallCounts *self, double took_s, Py_ssize_t size) {
    self->reply_bytes += size;
    if (took_s > self->quick_limit_s) return 0;
    self->quick++;
    self->quick_s += took_s;
    return 1;
}

static PyObject *counts_replied(CallCounts *self, PyObject *const *arguments, Py_ssize_t count) {
    if (count != 2) return PyErr_Format(PyExc_TypeError, "replied takes a duration and a size");
    double took_s = PyFloat_AsDouble(arguments[0]);
    Py_ssize_t size = PyLong_AsSsize_t(arguments[1]);
    return PyErr_Occurred() ? NULL : PyBool_FromLong(count_reply(self, took_s, size));
}

static PyMemberDef call_counts_members[] = {
    {"begun", T_PYSSIZET, offsetof(CallCounts, begun), 0, NULL},
    {"quick", T_PYSSIZET, offsetof(CallCounts, quick), 0, NULL},
    {"quick_s", T_DOUBLE, offsetof(CallCounts, quick_s), 0, NULL},
    {"quick_limit_s", T_DOUBLE, offsetof(CallCounts, quick_limit_s), 0, NULL},
    {"request_bytes", T_PYSSIZET, offsetof(CallCounts, request_bytes), 0, NULL},
    {"reply_bytes", T_PYSSIZET, offsetof(CallCounts, reply_bytes), 0, NULL},
    {NULL},
};

static PyMethodDef call_counts_methods[] = {
    {"replied", (PyCFunction)(void (*)(void))counts_replied, METH_FASTCALL, "See `plain.CallCounts`."},
    {NULL},
};

COUNTING("compiled", CallCounts, call_counts, call_counts_methods);
