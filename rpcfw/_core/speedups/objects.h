/* Macros and functions shared by the types of the compiled core. */

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>
#include <structmember.h>

/* Define the garbage collector functions of a type whose object references are the fields `first` to `last`. */
#define HOLDS(Type, type, first, last)                                                                                  \
    static int type##_traverse(Type *self, visitproc visit, void *arg) {                                                \
        for (PyObject **each = (PyObject **)&self->first; each <= (PyObject **)&self->last; each++) Py_VISIT(*each);    \
        return 0;                                                                                                       \
    }                                                                                                                   \
    static int type##_clear(Type *self) {                                                                               \
        for (PyObject **each = (PyObject **)&self->first; each <= (PyObject **)&self->last; each++) Py_CLEAR(*each);    \
        return 0;                                                                                                       \
    }                                                                                                                   \
    static void type##_dealloc(Type *self) {                                                                            \
        PyObject_GC_UnTrack(self);                                                                                      \
        type##_clear(self);                                                                                             \
        Py_TYPE(self)->tp_free((PyObject *)self);                                                                       \
    }

/* The type slots for the functions defined by HOLDS. */
#define COLLECTED(Type, type)                                                                                           \
    .tp_basicsize = sizeof(Type), .tp_dealloc = (destructor)type##_dealloc, .tp_traverse = (traverseproc)type##_traverse, \
    .tp_clear = (inquiry)type##_clear

/* Define a base type for a Python class that holds only numbers. */
#define COUNTING(module, Type, type, methods)                                                                          \
    static PyTypeObject Type##_Type = {                                                                                \
        PyVarObject_HEAD_INIT(NULL, 0).tp_name = "rpcfw._core.speedups." module "." #Type, .tp_doc = "See `plain." #Type "`.",   \
        .tp_basicsize = sizeof(Type), .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE,                            \
        .tp_new = PyType_GenericNew, .tp_members = type##_members, .tp_methods = methods}

static inline PyObject *call_method(PyObject *self, PyObject *name) {
    return PyObject_VectorcallMethod(name, &self, 1 | PY_VECTORCALL_ARGUMENTS_OFFSET, NULL);
}

static inline PyObject *call_method1(PyObject *self, PyObject *name, PyObject *argument) {
    PyObject *arguments[] = {self, argument};
    return PyObject_VectorcallMethod(name, arguments, 2 | PY_VECTORCALL_ARGUMENTS_OFFSET, NULL);
}

static inline int done(PyObject *result) { /* discard a call's result; -1 on error */
    if (result == NULL) return -1;
    Py_DECREF(result);
    return 0;
}

/* Return whether a call's result is true, or -1 on error. Steals `result`. */
static inline int truth_of(PyObject *result) {
    int truth = result == NULL ? -1 : PyObject_IsTrue(result);
    Py_XDECREF(result);
    return truth;
}

/* Return the time that a clock has returned, or -1 on error. Steals `result`. */
static inline double seconds_of(PyObject *result) {
    double seconds = result == NULL ? -1 : PyFloat_AsDouble(result);
    Py_XDECREF(result);
    return seconds;
}

/* Clear the current exception, as `except Exception: pass` does. Returns -1 for others, such as KeyboardInterrupt. */
static inline int ignore_exception(void) {
    if (!PyErr_ExceptionMatches(PyExc_Exception)) return -1;
    PyErr_Clear();
    return 0;
}

