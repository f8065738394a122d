/* Included before the compiled core where AddressSanitizer checks it: has a read of the byte behind a `bytes` reported.

Python keeps a zero there, which belongs to the object, so that reading one byte too far would not be noticed. The core
asks `PyBytes_CheckExact` of all bytes that it is given. */

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <sanitizer/asan_interface.h>

static inline int guard_bytes(PyObject *object) {
    if (!PyBytes_CheckExact(object)) return 0;
    Py_ssize_t size = PyBytes_GET_SIZE(object);
    if (size > 1) ASAN_POISON_MEMORY_REGION(PyBytes_AS_STRING(object) + size, 1); /* shorter ones are shared by all */
    return 1;
}

#undef PyBytes_CheckExact
#define PyBytes_CheckExact(object) guard_bytes((PyObject *)(object))
