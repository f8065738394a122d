/* Lightweight futures for unary calls. Each is resolved by its connection and awaited by one task.

All futures resolved by one read are woken by a single loop callback. asyncio's futures need one callback each, which
costs more than sending the request. */

#include "objects.h"

enum { PENDING, RETURNED, FAILED, CANCELLED };

static PyObject *cancelled_error, *invalid_state_error;
static PyObject *of_asyncio, *nest_patched; /* asyncio's module dict, and the key that nest_asyncio sets in it */

typedef struct {
    PyObject_HEAD
    PyObject *loop, *call_soon, *wake, *get_loop;
    PyObject *settled; /* futures whose tasks must be woken */
    PyObject *returned; /* a finished asyncio future; passing it to a task's wakeup is the fastest way to resume */
} Futures;

typedef struct {
    PyObject_HEAD
    Futures *futures;
    PyObject *wakeup, *context; /* the waiting task's callback and context */
    PyObject *value;            /* the result, the exception, or the cancellation message */
    char state, blocking;
} Future;

static PyTypeObject Future_Type;

/* Future: one per call */

HOLDS(Future, future, futures, value)

static PyObject *futures_create(Futures *self, PyObject *) {
    Future *future = PyObject_GC_New(Future, &Future_Type);
    if (future == NULL) return NULL;
    future->futures = (Futures *)Py_NewRef((PyObject *)self);
    future->wakeup = future->context = future->value = NULL;
    future->state = PENDING;
    future->blocking = 0;
    PyObject_GC_Track(future);
    return (PyObject *)future;
}

/* Schedule `_wake` on the loop. */
static int futures_schedule(Futures *self) {
    PyObject *handle = PyObject_CallOneArg(self->call_soon, self->wake);
    Py_XDECREF(handle);
    return handle == NULL ? -1 : 0;
}

/* Schedule the waiting task to be woken. */
static int future_wake(Future *self) {
    PyObject *settled = self->futures->settled;
    if (self->wakeup == NULL) return 0; /* no task is waiting */
    if (PyList_Append(settled, (PyObject *)self) < 0) return -1;
    if (PyList_GET_SIZE(settled) > 1) return 0;
    if (futures_schedule(self->futures) < 0) { /* e.g. from another thread in debug mode; the next future retries */
        PyObject *error = PyErr_GetRaisedException();
        Py_CLEAR(self->wakeup);
        if (PyList_SetSlice(settled, 0, PyList_GET_SIZE(settled), NULL) < 0) PyErr_Clear();
        PyErr_SetRaisedException(error);
        return -1;
    }
    return 0;
}

static int future_settle(Future *self, char state, PyObject *value) {
    if (self->state != PENDING) {
        PyErr_SetString(invalid_state_error, "invalid state");
        return -1;
    }
    self->state = state;
    self->value = Py_XNewRef(value);
    return future_wake(self);
}

static PyObject *future_set_result(Future *self, PyObject *result) {
    if (future_settle(self, RETURNED, result) < 0) return NULL;
    Py_RETURN_NONE;
}

static PyObject *future_set_exception(Future *self, PyObject *error) {
    PyObject *made = PyExceptionClass_Check(error) ? PyObject_CallNoArgs(error) : Py_NewRef(error);
    int status = made == NULL ? -1 : future_settle(self, FAILED, made);
    Py_XDECREF(made);
    if (status < 0) return NULL;
    Py_RETURN_NONE;
}

static PyObject *future_cancel(Future *self, PyObject *args, PyObject *keywords) {
    static char *names[] = {"msg", NULL};
    PyObject *message = NULL;
    if (!PyArg_ParseTupleAndKeywords(args, keywords, "|O", names, &message)) return NULL;
    if (self->state != PENDING) Py_RETURN_FALSE;
    if (future_settle(self, CANCELLED, message == Py_None ? NULL : message) < 0) return NULL;
    Py_RETURN_TRUE;
}

/* Return the result, or set the exception and return NULL. */
static PyObject *future_result(Future *self, PyObject *) {
    if (self->state == RETURNED) return Py_NewRef(self->value);
    if (self->state == FAILED)
        PyErr_SetObject((PyObject *)Py_TYPE(self->value), self->value);
    else if (self->state == CANCELLED)
        PyErr_SetObject(cancelled_error, self->value);
    else
        PyErr_SetString(invalid_state_error, "Result is not set.");
    return NULL;
}

static PyObject *future_exception(Future *self, PyObject *none) {
    if (self->state == FAILED) return Py_NewRef(self->value);
    if (self->state != RETURNED) return future_result(self, none);
    Py_RETURN_NONE;
}

static PyObject *future_done(Future *self, PyObject *) { return PyBool_FromLong(self->state != PENDING); }
static PyObject *future_cancelled(Future *self, PyObject *) {
    return PyBool_FromLong(self->state == CANCELLED);
}

/* A task looks up `get_loop` for every await. The futures share one method, so that no bound method is created. */
static PyObject *future_get_loop(Future *self, void *) { return Py_NewRef(self->futures->get_loop); }
static PyGetSetDef future_getters[] = {{"get_loop", (getter)future_get_loop, NULL, NULL, NULL}, {NULL}};

static PyObject *future_add_done_callback(Future *self, PyObject *const *args, Py_ssize_t count, PyObject *names) {
    Py_ssize_t named = names == NULL ? 0 : PyTuple_GET_SIZE(names);
    if (count != 1 || named > 1 || self->wakeup != NULL)
        return PyErr_Format(PyExc_TypeError, "the future of a call takes one callback, and its context");
    self->wakeup = Py_NewRef(args[0]);
    if (named && args[1] != Py_None) self->context = Py_NewRef(args[1]);
    if (self->state != PENDING && future_wake(self) < 0) return NULL;
    Py_RETURN_NONE;
}

/* The iterator protocol for `await`: yield the future to the task, then return its result. */

static PyObject *future_await(PyObject *self) { return Py_NewRef(self); }

static PySendResult future_send(Future *self, PyObject *, PyObject **to) {
    if (self->state == PENDING) {
        self->blocking = 1;
        *to = Py_NewRef((PyObject *)self);
        return PYGEN_NEXT;
    }
    *to = future_result(self, NULL);
    return *to == NULL ? PYGEN_ERROR : PYGEN_RETURN;
}

static PyObject *future_next(Future *self) {
    PyObject *result = NULL;
    if (future_send(self, Py_None, &result) != PYGEN_RETURN) return result;
    if (PyTuple_Check(result) || PyExceptionInstance_Check(result)) { /* PyErr_SetObject would misinterpret it */
        PyObject *stop = PyObject_CallOneArg(PyExc_StopIteration, result);
        if (stop != NULL) PyErr_SetObject(PyExc_StopIteration, stop);
        Py_XDECREF(stop);
    } else
        PyErr_SetObject(PyExc_StopIteration, result);
    Py_DECREF(result);
    return NULL;
}

static PyObject *future_send_method(Future *self, PyObject *) { return future_next(self); }

static PyObject *future_throw(Future *, PyObject *const *arguments, Py_ssize_t count) {
    if (count < 1) return PyErr_Format(PyExc_TypeError, "throw takes an exception");
    PyObject *error = arguments[count > 1 && arguments[1] != Py_None ? 1 : 0];
    if (PyExceptionClass_Check(error))
        PyErr_SetNone(error);
    else
        PyErr_SetObject((PyObject *)Py_TYPE(error), error);
    return NULL;
}

static PyObject *future_close(Future *, PyObject *) { Py_RETURN_NONE; }

static PyMemberDef future_members[] = {
    {"_asyncio_future_blocking", T_BOOL, offsetof(Future, blocking), 0, NULL},
    {NULL},
};

static PyMethodDef future_methods[] = {
    {"set_result", (PyCFunction)future_set_result, METH_O, NULL},
    {"set_exception", (PyCFunction)future_set_exception, METH_O, NULL},
    {"cancel", (PyCFunction)(void (*)(void))future_cancel, METH_VARARGS | METH_KEYWORDS, NULL},
    {"result", (PyCFunction)future_result, METH_NOARGS, NULL},
    {"exception", (PyCFunction)future_exception, METH_NOARGS, NULL},
    {"done", (PyCFunction)future_done, METH_NOARGS, NULL},
    {"cancelled", (PyCFunction)future_cancelled, METH_NOARGS, NULL},
    {"add_done_callback", (PyCFunction)(void (*)(void))future_add_done_callback, METH_FASTCALL | METH_KEYWORDS, NULL},
    {"send", (PyCFunction)future_send_method, METH_O, NULL},
    {"throw", (PyCFunction)(void (*)(void))future_throw, METH_FASTCALL, NULL},
    {"close", (PyCFunction)future_close, METH_NOARGS, NULL},
    {NULL},
};

static PyAsyncMethods future_async = {.am_await = future_await, .am_send = (sendfunc)future_send};

static PyTypeObject Future_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "rpcfw._core.speedups.futures.Future",
    .tp_doc = "A minimal `asyncio.Future` for a unary call, which one task can await.",
    COLLECTED(Future, future),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_as_async = &future_async,
    .tp_iter = PyObject_SelfIter,
    .tp_iternext = (iternextfunc)future_next,
    .tp_members = future_members,
    .tp_getset = future_getters,
    .tp_methods = future_methods,
};

/* Futures: one factory per connection */

HOLDS(Futures, futures, loop, returned)

static int futures_init(Futures *self, PyObject *args, PyObject *keywords) {
    static char *names[] = {"loop", NULL};
    PyObject *loop;
    if (!PyArg_ParseTupleAndKeywords(args, keywords, "O", names, &loop)) return -1;
    futures_clear(self);
    self->loop = Py_NewRef(loop);
    self->call_soon = PyObject_GetAttrString(loop, "call_soon");
    self->wake = PyObject_GetAttrString((PyObject *)self, "_wake");
    if ((self->get_loop = PyObject_GetAttrString((PyObject *)self, "get_loop")) == NULL) return -1;
    self->settled = PyList_New(0);
    self->returned = PyObject_CallMethod(loop, "create_future", NULL);
    if (self->call_soon == NULL || self->wake == NULL || self->settled == NULL || self->returned == NULL) return -1;
    PyObject *none = PyObject_CallMethod(self->returned, "set_result", "O", Py_None);
    Py_XDECREF(none);
    return none == NULL ? -1 : 0;
}

static int wake(Future *future) {
    PyObject *wakeup = future->wakeup, *context = future->context;
    future->wakeup = future->context = NULL;
    if (wakeup == NULL) return 0;
    int status = context == NULL ? 0 : PyContext_Enter(context);
    if (status == 0) {
        PyObject *told = future->state == RETURNED ? future->futures->returned : (PyObject *)future;
        PyObject *none = PyObject_CallOneArg(wakeup, told);
        if (context != NULL && PyContext_Exit(context) < 0) Py_CLEAR(none);
        status = none == NULL ? -1 : 0;
        Py_XDECREF(none);
    }
    Py_DECREF(wakeup);
    Py_XDECREF(context);
    return status;
}

static PyObject *futures_wake(Futures *self, PyObject *) {
    PyObject *settled = self->settled, *next;
    Py_ssize_t count = PyList_GET_SIZE(settled);
    int may_nest = count > 1 ? PyDict_Contains(of_asyncio, nest_patched) : 0;
    if (may_nest < 0) return NULL;
    /* With nest_asyncio, a task may run the loop until the next task in this list ends, so wake one at a time. */
    if ((next = may_nest ? PyList_GetSlice(settled, 1, count) : PyList_New(0)) == NULL) return NULL;
    self->settled = next;
    if (may_nest) {
        count = 1;
        if (futures_schedule(self) < 0) PyErr_WriteUnraisable((PyObject *)self);
    }
    for (Py_ssize_t i = 0; i < count; i++) {
        if (wake((Future *)PyList_GET_ITEM(settled, i)) == 0) continue;
        PyObject *error = PyErr_GetRaisedException(); /* e.g. KeyboardInterrupt; the other tasks are woken later */
        for (i++; i < count; i++)
            if (future_wake((Future *)PyList_GET_ITEM(settled, i)) < 0) PyErr_WriteUnraisable((PyObject *)self);
        PyErr_SetRaisedException(error);
        Py_DECREF(settled);
        return NULL;
    }
    Py_DECREF(settled);
    Py_RETURN_NONE;
}

static PyObject *futures_get_loop(Futures *self, PyObject *) { return Py_NewRef(self->loop); }

static PyMethodDef futures_methods[] = {
    {"get_loop", (PyCFunction)futures_get_loop, METH_NOARGS, NULL},
    {"create", (PyCFunction)futures_create, METH_NOARGS, "Create the future for a new call."},
    {"_wake", (PyCFunction)futures_wake, METH_NOARGS, NULL},
    {NULL},
};

static PyTypeObject Futures_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "rpcfw._core.speedups.futures.Futures",
    .tp_doc = "Creates the futures for a connection's unary calls.",
    COLLECTED(Futures, futures),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)futures_init,
    .tp_methods = futures_methods,
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "rpcfw._core.speedups.futures",
    .m_doc = "Futures for unary calls.",
    .m_size = -1,
};

PyMODINIT_FUNC PyInit_futures(void) {
    PyObject *asyncio = PyImport_ImportModule("asyncio");
    if (asyncio == NULL) return NULL;
    cancelled_error = PyObject_GetAttrString(asyncio, "CancelledError");
    invalid_state_error = PyObject_GetAttrString(asyncio, "InvalidStateError");
    of_asyncio = Py_NewRef(PyModule_GetDict(asyncio));
    nest_patched = PyUnicode_InternFromString("_nest_patched");
    Py_DECREF(asyncio);
    if (nest_patched == NULL || cancelled_error == NULL || invalid_state_error == NULL) return NULL;
    if (PyType_Ready(&Future_Type) < 0) return NULL;
    PyObject *module = PyModule_Create(&definition);
    if (module != NULL && PyModule_AddType(module, &Futures_Type) < 0) Py_CLEAR(module);
    return module;
}
