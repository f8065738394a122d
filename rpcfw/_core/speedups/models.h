/* A fast encoder for pydantic models and dataclasses made of numbers, short strings, lists, dicts and other such classes.

It writes the same bytes as msgspec. Each function returns 0, with or without an exception set, if it does not handle
a value. The caller then passes the whole model to msgspec, which alone defines what can be sent. */

#define MAX_TEXT 4096 /* msgspec copies long strings less often */
#define TEXT_PER_BYTE 16 /* copying this much text costs less than encoding one byte of the output again */

typedef struct {
    char *start;
    size_t size, room;
    PyObject *known; /* {class: (names, marked names, is simple, is nested, kinds), or a scalar's (encoder, kind)} */
} Output;

/* The classes that a field may hold. rpcfw/_core/codec/common/packing.py has the same numbers. */
enum { KIND_STR = 1, KIND_INT = 2, KIND_FLOAT = 4, KIND_BOOL = 8, KIND_LIST = 16, KIND_DICT = 32, KIND_RECORD = 64, KIND_ANY = INT32_MAX };

/* Return the kinds of the field at `place`, given the entry of its class in the table of known classes. */
static inline int kinds_of_field(PyObject *known, Py_ssize_t place) {
    PyObject *kinds = PyTuple_GET_ITEM(known, 4);
    int found = KIND_ANY;
    if (PyBytes_GET_SIZE(kinds) > 0) memcpy(&found, PyBytes_AS_STRING(kinds) + (size_t)place * sizeof found, sizeof found);
    return found;
}

/* Write `head`, then `number` in `width` bytes, and leave room for `more` bytes. */
static inline Py_ALWAYS_INLINE int put(Output *out, unsigned head, uint64_t number, int width, size_t more) {
    if (out->room - out->size < 9 + more) {
        char *larger = PyMem_Realloc(out->start, out->room = 2 * out->room + 500 + more);
        if (larger == NULL) return 0;
        out->start = larger;
    }
    char *at = out->start + out->size;
    out->size += 1 + (size_t)width;
    *at++ = (char)head;
    while (width--) *at++ = (char)(number >> 8 * width);
    return 1;
}

/* Write a string. `is_marked` adds the marker from rpcfw/_core/codec/common/marks.py. */
static inline Py_ALWAYS_INLINE int put_text(Output *out, PyObject *value, int is_marked) {
    Py_ssize_t length = PyUnicode_GET_LENGTH(value);
    if (length > MAX_TEXT && ((size_t)length / TEXT_PER_BYTE > out->size || length > INT32_MAX / 2)) return 0;
    const char *bytes = PyUnicode_IS_COMPACT_ASCII(value) ? PyUnicode_DATA(value) : PyUnicode_AsUTF8AndSize(value, &length);
    if (bytes == NULL) return 0;
    size_t size = (size_t)length;
    if (!(is_marked      ? put(out, 0xDB, size, 4, size)
          : size < 32    ? put(out, 0xA0 | (unsigned)size, 0, 0, size)
          : size < 256   ? put(out, 0xD9, size, 1, size)
          : size < 65536 ? put(out, 0xDA, size, 2, size)
                         : put(out, 0xDB, size, 4, size)))
        return 0;
    memcpy(out->start + out->size, bytes, size);
    out->size += size;
    return 1;
}

/* Write the size of a list or map. `brief` is the type's short form, and `first` is the first of its long forms. */
static inline int put_size(Output *out, unsigned brief, unsigned first, uint64_t size) {
    if (size < 16) return put(out, brief | (unsigned)size, 0, 0, 0);
    return size <= UINT16_MAX ? put(out, first, size, 2, 0) : size <= UINT32_MAX && put(out, first + 1, size, 4, 0);
}

/* `PySet_Contains` for a `str`, with a shortcut for a name in its first slot. The size of `model_fields_set` does not
   show that all fields are set, because it may also contain other names. */
static inline int has_name(PyObject *set, PyObject *name) {
#ifndef Py_GIL_DISABLED
    Py_hash_t hash = ((PyASCIIObject *)name)->hash;
    setentry *entry = ((PySetObject *)set)->table + ((size_t)hash & (size_t)((PySetObject *)set)->mask);
    if (hash != -1 && entry->hash == hash && entry->key != NULL) return 1;
#endif
    return PySet_Contains(set, name);
}

static int put_value(Output *out, PyObject *value, int kinds, int depth);

/* Write a scalar, such as a datetime, with the encoder of its class. */
static int put_encoded(Output *out, PyObject *encode, PyObject *value) {
    PyObject *data = PyObject_CallOneArg(encode, value);
    size_t size = data != NULL && PyBytes_CheckExact(data) ? (size_t)PyBytes_GET_SIZE(data) : 0;
    int fits = size > 0 && put(out, (unsigned char)PyBytes_AS_STRING(data)[0], 0, 0, size);
    if (fits) {
        memcpy(out->start + out->size, PyBytes_AS_STRING(data) + 1, size - 1);
        out->size += size - 1;
    }
    Py_XDECREF(data);
    return fits;
}

static int put_model(Output *out, PyObject *model, int kinds, int depth) {
    PyObject *name, *value, *known = PyDict_GetItemWithError(out->known, (PyObject *)Py_TYPE(model));
    if (known != NULL && PyTuple_GET_SIZE(known) == 2)
        return kinds & PyLong_AsLong(PyTuple_GET_ITEM(known, 1)) && put_encoded(out, PyTuple_GET_ITEM(known, 0), model);
    if (known == NULL || !(kinds & KIND_RECORD) || PyTuple_GET_ITEM(known, 2) != Py_True) return 0;
    PyObject *names = PyTuple_GET_ITEM(known, 0), *fields = PyObject_GenericGetDict(model, NULL);
    int is_dataclass = PyTuple_GET_ITEM(known, 1) == Py_None; /* it has no unset fields to mark */
    PyObject *given = fields == NULL || is_dataclass ? NULL : PyObject_GenericGetAttr(model, fields_set_name);
    Py_ssize_t at = 0, count = PyTuple_GET_SIZE(names);
    int fits = (is_dataclass ? fields != NULL : given != NULL && PySet_CheckExact(given)) && PyDict_CheckExact(fields) &&
               PyDict_GET_SIZE(fields) == count && put_size(out, 0x80, 0xDE, (uint64_t)count);
    for (Py_ssize_t i = 0; fits && i < count; i++) {
        int is_set = is_dataclass ? 1 : has_name(given, PyTuple_GET_ITEM(names, i));
        fits = is_set >= 0 && PyDict_Next(fields, &at, &name, &value) && name == PyTuple_GET_ITEM(names, i) &&
               put_text(out, name, !is_set) && put_value(out, value, kinds_of_field(known, i), depth);
    }
    Py_XDECREF(given);
    Py_XDECREF(fields);
    return fits;
}

static int put_dict(Output *out, PyObject *dict, int kinds, int depth) {
    PyObject *key, *value;
    Py_ssize_t at = 0, count = PyDict_GET_SIZE(dict);
    int fits = put_size(out, 0x80, 0xDE, (uint64_t)count);
    for (Py_ssize_t i = 0; fits && i < count; i++)
        fits = PyDict_Next(dict, &at, &key, &value) && PyUnicode_CheckExact(key) && put_text(out, key, 0) &&
               put_value(out, value, kinds, depth);
    return fits;
}

static int put_list(Output *out, PyObject *list, int kinds, int depth) {
    Py_ssize_t count = PyList_GET_SIZE(list);
    int fits = put_size(out, 0x90, 0xDC, (uint64_t)count);
    for (Py_ssize_t i = 0; fits && i < count; i++)
        fits = PyList_GET_SIZE(list) == count && put_value(out, PyList_GET_ITEM(list, i), kinds, depth);
    return fits;
}

static int put_value(Output *out, PyObject *value, int kinds, int depth) {
    if (PyUnicode_CheckExact(value)) return kinds & KIND_STR && put_text(out, value, 0);
    if (PyLong_CheckExact(value)) {
        int overflow;
        long long number = PyLong_AsLongLongAndOverflow(value, &overflow);
        if (overflow || !(kinds & KIND_INT)) return 0;
        if (number >= -32 && number < 128) return put(out, (unsigned)number, 0, 0, 0);
        uint64_t bits = number < 0 ? ~(uint64_t)number << 1 : (uint64_t)number;
        unsigned form = bits <= UINT8_MAX ? 0 : bits <= UINT16_MAX ? 1 : bits <= UINT32_MAX ? 2 : 3;
        return put(out, (number < 0 ? 0xD0 : 0xCC) + form, (uint64_t)number, 1 << form, 0);
    }
    if (PyFloat_CheckExact(value)) {
        double number = PyFloat_AS_DOUBLE(value);
        uint64_t bits;
        memcpy(&bits, &number, 8);
        return kinds & KIND_FLOAT && put(out, 0xCB, bits, 8, 0);
    }
    if (value == Py_None) return put(out, 0xC0, 0, 0, 0);
    if (PyBool_Check(value)) return kinds & KIND_BOOL && put(out, 0xC2 + (value == Py_True), 0, 0, 0);
    if (depth > 16) return 0;
    Py_INCREF(value); /* a finalizer may change the containing object */
    int fits = PyList_CheckExact(value)   ? kinds & KIND_LIST && put_list(out, value, kinds, depth + 1)
               : PyDict_CheckExact(value) ? kinds & KIND_DICT && put_dict(out, value, kinds, depth + 1)
                                          : put_model(out, value, kinds, depth + 1);
    Py_DECREF(value);
    return fits;
}

/* Return the encoding of a value. Returns NULL without an exception if msgspec must encode it. */
static PyObject *as_bytes(PyObject *value, PyObject *known, int kinds) {
    Output out = {.known = known};
    PyObject *data = put_value(&out, value, kinds, 0) ? PyBytes_FromStringAndSize(out.start, (Py_ssize_t)out.size) : NULL;
    PyMem_Free(out.start);
    if (data == NULL && PyErr_ExceptionMatches(PyExc_Exception)) PyErr_Clear();
    return data;
}

/* Like `as_bytes`, but return a `msgspec.Raw`. */
static PyObject *as_raw(PyObject *model, PyObject *known, PyObject *raw) {
    PyObject *data = as_bytes(model, known, KIND_ANY);
    if (data != NULL) Py_SETREF(data, PyObject_CallOneArg(raw, data));
    return data;
}

/* Encode a value whose parts have their declared kinds, and call `otherwise` for any other. Takes (known, kinds,
   otherwise, value). */
static PyObject *encode_simple(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    if (count != 4 || !PyDict_Check(given[0])) return PyErr_Format(PyExc_TypeError, "an encoder takes one value");
    PyObject *data = as_bytes(given[3], given[0], (int)PyLong_AsLong(given[1]));
    return data != NULL || PyErr_Occurred() ? data : PyObject_CallOneArg(given[2], given[3]);
}

/* Encode a `bytes` object, and call `otherwise` for any other value. Takes (otherwise, value). */
static PyObject *encode_bytes(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    if (count != 2) return PyErr_Format(PyExc_TypeError, "an encoder takes one value");
    if (!PyBytes_CheckExact(given[1]) || PyBytes_GET_SIZE(given[1]) > UINT16_MAX) return PyObject_CallOneArg(given[0], given[1]);
    Py_ssize_t size = PyBytes_GET_SIZE(given[1]), width = size <= UINT8_MAX ? 1 : 2;
    PyObject *data = PyBytes_FromStringAndSize(NULL, 1 + width + size);
    if (data == NULL) return NULL;
    char *at = PyBytes_AS_STRING(data);
    *at++ = (char)(0xC3 + width);
    while (width--) *at++ = (char)(size >> 8 * width);
    memcpy(at, PyBytes_AS_STRING(given[1]), (size_t)size);
    return data;
}
