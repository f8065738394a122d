/* Decodes the dicts in models, and removes unset fields that have their default from a message. */

static PyObject *decoded_dict(Input *in, const Shape *values, uint64_t count, int depth) {
    static const Shape keys = {.scalars = TEXT};
    PyObject *dict = PyDict_New();
    while (dict != NULL && count--) {
        int is_plain = has(in, 1) && *in->at != 0xDB; /* otherwise the sender has a model here */
        PyObject *key = is_plain ? decoded(in, &keys, depth + 1) : NULL;
        PyObject *value = key == NULL ? NULL : decoded(in, values, depth + 1);
        if (value == NULL || PyDict_SetItem(dict, key, value) < 0) Py_CLEAR(dict);
        Py_XDECREF(key);
        Py_XDECREF(value);
    }
    return dict;
}

/* The bytes of `in` before `copied` are in the output, except for the `removed` ones. */
typedef struct {
    Input in;
    const unsigned char *start, *copied;
    unsigned char *output;
    size_t removed;
} Pruning;

static void copy_until(Pruning *self, const unsigned char *end) {
    memcpy(self->output + (self->copied - self->start) - self->removed, self->copied, (size_t)(end - self->copied));
    self->copied = end;
}

static inline int has_bytes(PyObject *bytes, const unsigned char *at, uint64_t size) {
    return (uint64_t)PyBytes_GET_SIZE(bytes) == size && memcmp(PyBytes_AS_STRING(bytes), at, size) == 0;
}

/* Return the entry of a layout for a name, or NULL. */
static PyObject *entry_of(PyObject *layout, const unsigned char *name, uint64_t size) {
    PyObject *entries = layout == Py_None ? NULL : PyTuple_GET_ITEM(layout, 2);
    for (Py_ssize_t i = 0; entries != NULL && i < PyList_GET_SIZE(entries); i++)
        if (has_bytes(PyTuple_GET_ITEM(PyList_GET_ITEM(entries, i), 0), name, size)) return PyList_GET_ITEM(entries, i);
    return NULL;
}

/* Skip the next value if it is one of some encoded values. No msgpack value is the beginning of another. */
static int skip_default(Input *in, PyObject *defaults) {
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(defaults); i++) {
        uint64_t size = (uint64_t)PyBytes_GET_SIZE(PyTuple_GET_ITEM(defaults, i));
        if (has(in, size) && has_bytes(PyTuple_GET_ITEM(defaults, i), in->at, size)) return in->at += size, 1;
    }
    return 0;
}

static int prune_container(Pruning *self, PyObject *layout, int depth);

/* Pass over the next value. Returns 0 if it is invalid or too deep, or has an unset field that cannot be removed. */
static inline int prune(Pruning *self, PyObject *layout, int depth) {
    /* For the first bytes from 0xC0: the size of the length field, and the number of further bytes. */
    static const unsigned char widths[32] = {[4] = 1, 2, 4, 1, 2, 4, [25] = 1, 2, 4};
    static const unsigned char fixed[32] = {[7] = 1, 1, 1, 4, 8, 1, 2, 4, 8, 1, 2, 4, 8, 2, 3, 5, 9, 17};
    Input *in = &self->in;
    if (!has(in, 1)) return 0;
    unsigned head = *in->at;
    if ((head & 0xE0) == 0x80 || (head & 0xFC) == 0xDC) return prune_container(self, layout, depth + 1);
    in->at++;
    uint64_t size = (head & 0xE0) == 0xA0 ? head & 0x1F : 0;
    if ((head & 0xE0) == 0xC0) {
        if (!has(in, widths[head & 0x1F])) return 0;
        size = take(in, widths[head & 0x1F]) + fixed[head & 0x1F];
    }
    return has(in, size) ? in->at += size, 1 : 0;
}

static int prune_container(Pruning *self, PyObject *layout, int depth) {
    Input *in = &self->in;
    const unsigned char *first = in->at++;
    uint64_t count, size;
    int is_list = length(in, *first, 0x90, 0x0F, 0xDC, 2, &count);
    if (depth > MAX_DEPTH || !(is_list || length(in, *first, 0x80, 0x0F, 0xDE, 2, &count))) return 0;
    PyObject *inner = layout == Py_None ? layout : PyTuple_GET_ITEM(layout, !is_list);
    unsigned char *head = self->output + (first - self->start) - self->removed;
    uint64_t kept = count, width = (uint64_t)(in->at - first) - 1;
    for (uint64_t i = 0; i < count; i++) {
        PyObject *entry = NULL;
        const unsigned char *key = in->at;
        if (!is_list) {
            if (!prune(self, Py_None, depth)) return 0;
            Input name = {key + 1, in->at};
            if (length(&name, *key, 0xA0, 0x1F, 0xD9, 3, &size)) entry = entry_of(layout, name.at, size);
        }
        if (!is_list && *key == 0xDB) {
            if (entry == NULL || !skip_default(in, PyTuple_GET_ITEM(entry, 1))) return 0;
            copy_until(self, key);
            self->copied = in->at;
            self->removed += (size_t)(in->at - key);
            kept--;
        } else if (!prune(self, entry == NULL ? inner : PyTuple_GET_ITEM(entry, 2), depth))
            return 0;
    }
    if (kept < count && width == 0) *head = (unsigned char)(0x80 | kept);
    if (kept < count)
        for (; width > 0; kept >>= 8) head[width--] = (unsigned char)kept;
    return 1;
}

/* Return a message without its unset fields, or None unless all have their default. Takes a `DefaultsMap` of
   rpcfw/_core/codec/receive/defaults.py and the message. */
static PyObject *without_defaults(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    if (count != 2 || !PyTuple_Check(given[0]) || !PyBytes_Check(given[1]))
        return PyErr_Format(PyExc_TypeError, "expected a layout and bytes");
    const unsigned char *start = (const unsigned char *)PyBytes_AS_STRING(given[1]);
    Py_ssize_t size = PyBytes_GET_SIZE(given[1]);
    Pruning self = {{start, start + size}, start, start, PyMem_Malloc((size_t)size), 0};
    if (self.output == NULL) return PyErr_NoMemory();
    int is_pruned = prune(&self, given[0], 0) && self.in.at == self.in.end && self.removed;
    if (is_pruned) copy_until(&self, self.in.end);
    PyObject *result = !is_pruned ? Py_NewRef(Py_None)
                                  : PyBytes_FromStringAndSize((char *)self.output, size - (Py_ssize_t)self.removed);
    PyMem_Free(self.output);
    return result;
}
