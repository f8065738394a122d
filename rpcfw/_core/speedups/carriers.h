/* Running requests and the reusable tasks (carriers) that execute them. Included by `compiled.c`. */

typedef struct {
    PyObject_HEAD
    PyObject *entry, *decode, *function, *handler, *encode, *path;
    PyObject *recognizes; /* see `ServedMethod`; NULL if the method requires no authentication */
    PyObject *loop;
    struct Relay *idle; /* the carrier for the next handler */
} Method;

typedef struct {
    PyObject_HEAD
    PyObject *connection, *slow_path, *fallback, *exchanges, *methods, *loop;
    Receiver *session;
    PyObject *observers, *counters; /* `counters` is NULL if calls are not counted */
    PyObject *timed;              /* reports a counted call's duration to more observers, or None */
    PyObject *clock;              /* the clock for metrics and logs, or None */
    PyObject *skips_served;       /* returns whether observers skip a call; NULL without such observers */
    PyObject *context;            /* the connection's context; each call gets a copy */
    PyObject *task_factory;       /* returns the loop's task factory, or None */
    Counts *counts;
    PyObject *recognized; /* the set of methods that recognize `metadata`; cleared when a call fails */
    PyObject *metadata; /* cached from the last call that had metadata */
    Py_ssize_t max_streams, max_metadata;
    double last;
    char paused;
} Requests;

/* A request whose handler is running. Its `Call` object is built on first access. */
typedef struct {
    PyObject_HEAD
    Requests *requests;
    Method *method;
    PyObject *arguments; /* a tuple, or the encoded bytes if `Login` must accept the caller first */
    PyObject *metadata, *task, *call;
    CallCounts *counter; /* NULL if calls are not counted */
    double began, heard_at;
    Py_ssize_t size; /* the size of the encoded arguments */
    uint32_t stream, ticks;
    char ended;
    char observed; /* whether observers were notified that the call has started */
} Served;

static PyTypeObject Served_Type;

HOLDS(Served, served, requests, counter)

static PyTypeObject Served_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "rpcfw._core.speedups.compiled.Served",
    COLLECTED(Served, served),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
};

/* Return a borrowed reference to the `Call`, building it if necessary. */
static PyObject *served_call(Served *self) {
    if (self->call == NULL) {
        PyObject *stream = PyLong_FromUnsignedLong(self->stream), *ticks = PyLong_FromUnsignedLong(self->ticks);
        PyObject *heard_at = PyFloat_FromDouble(self->heard_at);
        PyObject *arguments[] = {self->requests->slow_path,
                                 self->method->entry,
                                 stream,
                                 self->arguments,
                                 self->metadata,
                                 ticks,
                                 heard_at};
        PyObject *call = NULL, *create = PyBytes_CheckExact(self->arguments) ? str_undecoded_call_of : str_call_of;
        if (stream != NULL && ticks != NULL && heard_at != NULL)
            call = PyObject_VectorcallMethod(create, arguments, 7 | PY_VECTORCALL_ARGUMENTS_OFFSET, NULL);
        Py_XDECREF(stream);
        Py_XDECREF(ticks);
        Py_XDECREF(heard_at);
        if (call == NULL) return NULL;
        if (self->call == NULL)
            self->call = call;
        else
            Py_DECREF(call); /* another thread built it while `call_of` was running */
    }
    return self->call;
}

static PyObject *served_exchange(Served *self) {
    PyObject *call = served_call(self);
    return call == NULL ? NULL : PyObject_GetAttr(call, str_exchange);
}

/* The coroutine of a carrier. It drives the current handler. While idle, it also acts as the future that the task waits
   on. */
typedef struct Relay {
    PyObject_HEAD
    PyObject *task, *loop;
    PyObject *wakeup, *task_context; /* set while the task is idle */
    PyObject *awaitable, *context, *yielded;
    Served *served;
    Py_ssize_t weak;
    char blocking, used, retired, at_once, hidden;
    char runs;   /* the handler is executing */
    char awaits; /* `yielded` is a future */
} Relay;

static PyTypeObject Relay_Type;

HOLDS(Relay, relay, task, served)

/* asyncio sets `_asyncio_future_blocking` on a future while it passes from the awaiting coroutine to the task. If the
   task has not run its first step, other coroutines may await the same future in the meantime. So clear the flag here,
   and restore it in `relay_hand_on`. */
static int relay_hold(Relay *self) {
    if (self->yielded == Py_None) return 0;
    PyObject *is_marked = PyObject_GetAttr(self->yielded, str__asyncio_future_blocking);
    if (is_marked == NULL) { /* not a future; the task will report that */
        if (!PyErr_ExceptionMatches(PyExc_AttributeError)) return -1;
        PyErr_Clear();
        return 0;
    }
    self->awaits = is_marked == Py_True;
    Py_DECREF(is_marked);
    return self->awaits ? PyObject_SetAttr(self->yielded, str__asyncio_future_blocking, Py_False) : 0;
}

/* Pass a yielded object on to the task. Steals `yielded`. */
static PyObject *relay_hand_on(Relay *self, PyObject *yielded) {
    if (self->awaits && PyObject_SetAttr(yielded, str__asyncio_future_blocking, Py_True) < 0) Py_CLEAR(yielded);
    self->awaits = 0;
    return yielded;
}

/* Run the task's next step immediately. */
static int relay_wake(Relay *self) {
    PyObject *wakeup = self->wakeup, *context = self->task_context;
    self->wakeup = self->task_context = NULL;
    int status = -1;
    if (context == NULL || PyContext_Enter(context) == 0) {
        status = done(PyObject_CallOneArg(wakeup, (PyObject *)self));
        if (context != NULL && PyContext_Exit(context) < 0) status = -1;
    }
    Py_DECREF(wakeup);
    Py_XDECREF(context);
    return status;
}

static int served_end(Served *self, PySendResult status, PyObject *result);

/* Process the result of one handler step, and end the call if the handler has finished. Steals `result`. */
static PySendResult relay_stepped(Relay *self, PySendResult status, PyObject *result, PyObject **to) {
    if (status == PYGEN_NEXT) {
        *to = result;
        return PYGEN_NEXT;
    }
    Served *served = self->served;
    self->served = NULL;
    Py_CLEAR(self->awaitable);
    Py_CLEAR(self->task); /* break a reference cycle */
    self->retired = self->runs = 1;
    int ended = served_end(served, status, result);
    self->runs = 0;
    Py_DECREF(served);
    *to = ended < 0 ? NULL : Py_NewRef(Py_None);
    return ended < 0 ? PYGEN_ERROR : PYGEN_RETURN;
}

/* Call `relay_stepped`, then exit the handler's context, so that serializers, observers and logging run inside it. */
static PySendResult relay_leave(Relay *self, PySendResult status, PyObject *result, PyObject **to) {
    status = relay_stepped(self, status, result, to);
    if (PyContext_Exit(self->context) < 0) {
        Py_CLEAR(*to);
        status = PYGEN_ERROR;
    }
    if (self->awaitable == NULL) Py_CLEAR(self->context);
    return status;
}

/* Reject reentrant use. A handler can reach this coroutine through its task, but must not resume or close it. */
static int relay_runs(Relay *self) {
    if (self->runs) PyErr_SetString(PyExc_ValueError, "coroutine already executing");
    return self->runs;
}

static PySendResult relay_send(Relay *self, PyObject *value, PyObject **to) {
    if (relay_runs(self)) return PYGEN_ERROR;
    if (self->awaitable == NULL) {
        if (self->retired) {
            Py_CLEAR(self->task); /* break a reference cycle */
            *to = Py_NewRef(Py_None);
            return PYGEN_RETURN;
        }
        self->blocking = 1;
        *to = Py_NewRef((PyObject *)self);
        return PYGEN_NEXT;
    }
    if (self->yielded != NULL) {
        PyObject *yielded = self->yielded;
        self->yielded = NULL;
        if (yielded != Py_None || self->at_once) {
            *to = relay_hand_on(self, yielded);
            return *to == NULL ? PYGEN_ERROR : PYGEN_NEXT;
        }
        Py_DECREF(yielded); /* the handler yielded to the loop, and an iteration has already passed */
    }
    PyObject *result = NULL;
    if (PyContext_Enter(self->context) < 0) return PYGEN_ERROR;
    self->runs = 1;
    PySendResult status = PyIter_Send(self->awaitable, value, &result);
    self->runs = 0;
    return relay_leave(self, status, result, to);
}

static PyObject *relay_send_method(Relay *self, PyObject *value) {
    PyObject *result = NULL;
    PySendResult status = relay_send(self, value, &result);
    if (status == PYGEN_RETURN) {
        if (result == Py_None)
            PyErr_SetNone(PyExc_StopIteration);
        else
            PyErr_SetObject(PyExc_StopIteration, result);
        Py_CLEAR(result);
    }
    return result;
}

static PyObject *relay_throw(Relay *self, PyObject *const *arguments, Py_ssize_t count) {
    if (count < 1) return PyErr_Format(PyExc_TypeError, "throw takes an exception");
    PyObject *error = arguments[count > 1 && arguments[1] != Py_None ? 1 : 0];
    if (relay_runs(self)) return NULL;
    if (self->awaitable == NULL) {
        self->retired = 1;
        Py_CLEAR(self->task);
        if (PyExceptionClass_Check(error))
            PyErr_SetNone(error);
        else
            PyErr_SetObject((PyObject *)Py_TYPE(error), error);
        return NULL;
    }
    if (self->yielded != NULL) { /* cancelled before the task received the handler's future */
        PyObject *yielded = self->yielded;
        self->yielded = NULL;
        if (yielded != Py_None) {
            PyObject *cancel = PyObject_GetAttr(yielded, str_cancel), *message = PyObject_GetAttr(error, str_args);
            PyObject *cancelled = cancel && message ? PyObject_CallObject(cancel, message) : NULL;
            Py_XDECREF(cancel);
            Py_XDECREF(message);
            if (cancelled == NULL) {
                Py_DECREF(yielded);
                return NULL;
            }
            int waits = PyObject_IsTrue(cancelled);
            Py_DECREF(cancelled);
            if (waits) return relay_hand_on(self, yielded);
            self->awaits = 0;
        }
        Py_DECREF(yielded);
    }
    if (PyContext_Enter(self->context) < 0) return NULL;
    self->runs = 1;
    PyObject *result = call_method1(self->awaitable, str_throw, error);
    self->runs = 0;
    PySendResult status = result != NULL ? PYGEN_NEXT : PYGEN_ERROR;
    if (result == NULL && PyErr_ExceptionMatches(PyExc_StopIteration)) {
        PyObject *stop = caught();
        result = PyObject_GetAttr(stop, str_value);
        Py_DECREF(stop);
        status = result == NULL ? PYGEN_ERROR : PYGEN_RETURN;
    }
    PyObject *ended = NULL;
    status = relay_leave(self, status, result, &ended);
    if (status == PYGEN_NEXT) return ended;
    if (status == PYGEN_RETURN) PyErr_SetNone(PyExc_StopIteration);
    Py_XDECREF(ended);
    return NULL;
}

static PyObject *relay_close(Relay *self, PyObject *Py_UNUSED(none)) {
    if (relay_runs(self)) return NULL;
    self->retired = 1;
    if (self->awaitable == NULL) Py_RETURN_NONE;
    self->runs = 1;
    int status = done(call_method(self->awaitable, str_close));
    self->runs = 0;
    if (status == 0) PyErr_SetNone(PyExc_GeneratorExit); /* reported to the caller like any other failure */
    PyObject *ended = NULL;
    relay_stepped(self, PYGEN_ERROR, NULL, &ended);
    Py_CLEAR(self->context);
    return ended;
}

static PyObject *relay_await(PyObject *self) { return Py_NewRef(self); }
static PyObject *relay_next(Relay *self) { return relay_send_method(self, Py_None); }

/* Implement the future protocol, so that an idle task can wait for its next handler. */

static PyObject *relay_add_done_callback(Relay *self, PyObject *args, PyObject *keywords) {
    static char *names[] = {"callback", "context", NULL};
    PyObject *wakeup, *context = NULL;
    if (!PyArg_ParseTupleAndKeywords(args, keywords, "O|$O", names, &wakeup, &context)) return NULL;
    if (context == Py_None) context = NULL;
    Py_XSETREF(self->wakeup, Py_NewRef(wakeup));
    Py_XSETREF(self->task_context, Py_XNewRef(context));
    Py_RETURN_NONE;
}

static PyObject *relay_get_loop(Relay *self, PyObject *Py_UNUSED(none)) { return Py_NewRef(self->loop); }
static PyObject *relay_result(Relay *Py_UNUSED(self), PyObject *Py_UNUSED(none)) { Py_RETURN_NONE; }
static PyObject *relay_cancel(Relay *self, PyObject *Py_UNUSED(args), PyObject *Py_UNUSED(keywords)) {
    self->used = 1; /* the task raises CancelledError at its next step */
    Py_RETURN_FALSE;
}

static PyObject *relay_getattro(PyObject *self, PyObject *name) {
    PyObject *value = PyObject_GenericGetAttr(self, name);
    PyObject *awaitable = ((Relay *)self)->awaitable;
    if (value != NULL || awaitable == NULL || !PyErr_ExceptionMatches(PyExc_AttributeError)) return value;
    PyErr_Clear(); /* delegate, so that the task's repr shows the handler */
    return PyObject_GetAttr(awaitable, name);
}

static PyObject *relay_running(Relay *self, void *Py_UNUSED(closure)) { return PyBool_FromLong(self->runs); }
static PyObject *relay_suspended(Relay *self, void *Py_UNUSED(closure)) { return PyBool_FromLong(!self->runs); }

static PyMemberDef relay_members[] = {
    {"_asyncio_future_blocking", T_BOOL, offsetof(Relay, blocking), 0, NULL},
    {"context", T_OBJECT, offsetof(Relay, context), READONLY, "The handler's context, or None."},
    {"used", T_BOOL, offsetof(Relay, used), 0, "Whether the task was modified and cannot be reused."},
    {NULL},
};

static PyGetSetDef relay_getset[] = {
    {"cr_suspended", (getter)relay_suspended, NULL, NULL, NULL},
    {"cr_running", (getter)relay_running, NULL, NULL, NULL},
    {NULL},
};

static PyMethodDef relay_methods[] = {
    {"send", (PyCFunction)relay_send_method, METH_O, NULL},
    {"throw", (PyCFunction)(void (*)(void))relay_throw, METH_FASTCALL, NULL},
    {"close", (PyCFunction)relay_close, METH_NOARGS, NULL},
    {"add_done_callback", (PyCFunction)(void (*)(void))relay_add_done_callback, METH_VARARGS | METH_KEYWORDS, NULL},
    {"get_loop", (PyCFunction)relay_get_loop, METH_NOARGS, NULL},
    {"result", (PyCFunction)relay_result, METH_NOARGS, NULL},
    {"cancel", (PyCFunction)(void (*)(void))relay_cancel, METH_VARARGS | METH_KEYWORDS, NULL},
    {NULL},
};

static PyAsyncMethods relay_async = {.am_await = relay_await, .am_send = (sendfunc)relay_send};

static PyTypeObject Relay_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "rpcfw._core.speedups.compiled.Relay",
    .tp_doc = "The coroutine of a carrier task.",
    COLLECTED(Relay, relay),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_as_async = &relay_async,
    .tp_iternext = (iternextfunc)relay_next,
    .tp_iter = PyObject_SelfIter,
    .tp_getattro = relay_getattro,
    .tp_members = relay_members,
    .tp_getset = relay_getset,
    .tp_methods = relay_methods,
};

static Py_ssize_t weak_references(PyObject *object) {
    PyObject *count = PyObject_CallOneArg(count_weak, object);
    if (count == NULL) return -1;
    Py_ssize_t result = PyLong_AsSsize_t(count);
    Py_DECREF(count);
    return result;
}

/* Return whether a handler modified its task or kept a reference to it. `references` is the count before it ran. */
static int relay_is_used(Relay *self, PyObject *task, Py_ssize_t references) {
    if (self->used || Py_REFCNT(task) != references) return 1;
    Py_ssize_t weak = weak_references(task);
    PyObject *attributes = weak < 0 ? NULL : PyObject_GenericGetDict(task, NULL);
    if (attributes == NULL) return -1;
    int is_used = weak != self->weak || PyDict_GET_SIZE(attributes) > 0;
    Py_DECREF(attributes);
    return is_used;
}
