/* Copies the mutable parts of a value. See `_copy` in rpcfw/_core/snapshot.py, which defines the rules. */

static PyObject *copied(PyObject *rules, PyObject *found, PyObject *value);

static inline int is_scalar(PyObject *value) {
    return PyUnicode_CheckExact(value) || PyLong_CheckExact(value) || PyFloat_CheckExact(value) || value == Py_None;
}

/* Replace the value of an existing key with its copy. */
static int copy_entry(PyObject *rules, PyObject *found, PyObject *dict, PyObject *key, PyObject *value) {
    if (is_scalar(value)) return 0;
    PyObject *copy = copied(rules, found, value);
    int status = copy == NULL ? -1 : copy == value ? 0 : PyDict_SetItem(dict, key, copy);
    Py_XDECREF(copy);
    return status;
}

static PyObject *copied_record(PyObject *rules, PyObject *found, PyObject *value, PyObject *rule) {
    PyObject *copy = Py_TYPE(value)->tp_alloc(Py_TYPE(value), 0), *keys = PyTuple_GET_ITEM(rule, 2);
    for (int is_deep = 0; is_deep < 2; is_deep++) {
        PyObject *slots = PyTuple_GET_ITEM(rule, is_deep);
        for (Py_ssize_t i = 0; copy != NULL && i < PyTuple_GET_SIZE(slots); i++) {
            PyMemberDef *slot = ((PyMemberDescrObject *)PyTuple_GET_ITEM(slots, i))->d_member;
            PyObject *part = slot->type == T_OBJECT_EX ? *(PyObject **)((char *)value + slot->offset) : NULL;
            if (part == NULL) continue;
            Py_INCREF(part);
            if (is_deep && !is_scalar(part)) Py_SETREF(part, copied(rules, found, part));
            Py_XSETREF(*(PyObject **)((char *)copy + slot->offset), part);
            if (part == NULL) Py_CLEAR(copy);
        }
    }
    if (copy == NULL || keys == Py_None) return copy;
    PyObject *state = PyObject_GenericGetDict(value, NULL);
    int copies_all = keys == Py_Ellipsis;
    if (state != NULL) Py_SETREF(state, copies_all ? copied(rules, found, state) : PyDict_Copy(state));
    for (Py_ssize_t i = 0; !copies_all && state != NULL && i < PyTuple_GET_SIZE(keys); i++) {
        PyObject *key = PyTuple_GET_ITEM(keys, i), *part = PyDict_GetItemWithError(state, key);
        if (part == NULL ? PyErr_Occurred() != NULL : copy_entry(rules, found, state, key, part) < 0) Py_CLEAR(state);
    }
    if (state == NULL || PyObject_GenericSetDict(copy, state, NULL) < 0) Py_CLEAR(copy);
    Py_XDECREF(state);
    return copy;
}

/* The outermost values that this thread is copying. The addresses are only compared. */
#define TRACKED_DEPTH 64
static _Thread_local struct {
    int depth;
    void *values[TRACKED_DEPTH];
} path;

/* Enter a value. A cycle fails long before the recursion limit, at which the garbage collector's finalizers would fail. */
static int enter_value(PyObject *value) {
    if (path.depth < TRACKED_DEPTH) path.values[path.depth] = value;
    else
        for (int i = 0; i < TRACKED_DEPTH; i++)
            if (path.values[i] == value) return PyErr_SetString(PyExc_RecursionError, "circular value"), -1;
    if (Py_EnterRecursiveCall(" while copying a result")) return -1;
    path.depth++;
    return 0;
}

/* Containers are copied before their items, so a rule or another thread cannot change them during the loop. */
static PyObject *copied(PyObject *rules, PyObject *found, PyObject *value) {
    if (is_scalar(value)) return Py_NewRef(value);
    if (enter_value(value) < 0) return NULL;
    PyObject *copy, *key, *part;
    if (PyList_CheckExact(value)) {
        copy = PyList_GetSlice(value, 0, PY_SSIZE_T_MAX);
        for (Py_ssize_t i = 0; copy != NULL && i < PyList_GET_SIZE(copy); i++) {
            if (is_scalar(part = PyList_GET_ITEM(copy, i))) continue;
            if ((part = copied(rules, found, part)) == NULL || PyList_SetItem(copy, i, part) < 0) Py_CLEAR(copy);
        }
    } else if (PyDict_CheckExact(value)) {
        copy = PyDict_Copy(value);
        for (Py_ssize_t at = 0; copy != NULL && PyDict_Next(copy, &at, &key, &part);)
            if (copy_entry(rules, found, copy, key, part) < 0) Py_CLEAR(copy);
    } else if (PySet_CheckExact(value))
        copy = PySet_New(value);
    else {
        PyObject *cls = (PyObject *)Py_TYPE(value), *rule = Py_XNewRef(PyDict_GetItemWithError(rules, cls));
        if (rule == NULL && !PyErr_Occurred()) rule = PyObject_GetItem(rules, cls);
        copy = rule == NULL                ? NULL
               : rule == Py_None           ? Py_NewRef(value)
               : PyTuple_CheckExact(rule) ? copied_record(rules, found, value, rule)
                                           : PyObject_CallFunctionObjArgs(rule, rules, found, value, NULL);
        Py_XDECREF(rule);
    }
    path.depth--;
    Py_LeaveRecursiveCall();
    return copy;
}

static PyObject *snapshot(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    if (count != 3 || !PyDict_Check(given[0])) return PyErr_Format(PyExc_TypeError, "expected rules, a list and a value");
    /* A thousand new rows would start several collections, which take longer than the copy and find no garbage. */
    int was_enabled = PyGC_Disable();
    PyObject *copy = copied(given[0], given[1], given[2]);
    if (was_enabled) PyGC_Enable();
    return copy;
}
