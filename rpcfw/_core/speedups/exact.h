/* Tests whether a value has exactly the classes that an encoder expects. rpcfw/_core/codec/send/exact.py describes the
rules, and has the same test in Python.

Each function returns 1 or 0, or -1 with an exception set. A rule or an attribute can run Python code that changes the
value, so the functions hold a reference to each part while they test it. */

enum { RULE_ITEMS, RULE_VALUES, RULE_POSITIONS, RULE_KEYS, RULE_ATTRIBUTES, RULE_STORED, RULE_FEW_ITEMS, RULE_ENTRIES,
       RULE_SLOTS };
#define FEW 16

/* For each field, the class that it has had in an earlier row of a list, if that class passes without a condition. */
typedef struct {
    PyTypeObject *classes[FEW];
} Seen;

static int satisfies(PyObject *rule, PyObject *value, Seen *seen, int depth);

/* Return whether a class is `str`, a number or another built-in class whose instances contain nothing. */
static inline int is_built_in_scalar(PyTypeObject *cls) { return !(cls->tp_flags & (Py_TPFLAGS_HEAPTYPE | Py_TPFLAGS_HAVE_GC)); }

/* Return the rule for a class, or NULL if it is not expected. It is usually the first, which is faster to test. */
static inline PyObject *rule_for(PyObject *expected, PyTypeObject *cls) {
    PyObject *first, *rule;
    Py_ssize_t at = 0;
    if (!PyDict_CheckExact(expected) && is_built_in_scalar(cls)) return Py_None; /* AnyScalarRules */
    if (PyDict_Next(expected, &at, &first, &rule) && first == (PyObject *)cls) return rule;
    rule = PyDict_GetItemWithError(expected, (PyObject *)cls);
    if (rule != NULL || PyErr_Occurred()) return rule;
    return PyDict_GetItemWithError(expected, (PyObject *)&PyEllipsis_Type); /* OTHER_CLASSES */
}

static inline int follows(PyObject *rule, PyObject *value, Seen *seen, int depth) {
    if (rule == Py_None) return 1;
    if (rule == NULL) return PyErr_Occurred() ? -1 : 0;
    int is_deep = depth > 16; /* the value may contain itself */
    if (is_deep && Py_EnterRecursiveCall(" while checking a value")) return -1;
    Py_INCREF(value);
    int result = satisfies(rule, value, seen, depth + 1);
    Py_DECREF(value);
    if (is_deep) Py_LeaveRecursiveCall();
    return result;
}

static inline int matches(PyObject *expected, PyObject *value, int depth) {
    return expected == Py_None ? 1 : follows(rule_for(expected, Py_TYPE(value)), value, NULL, depth);
}

/* Like `matches`, for the field at `place`. `seen` is NULL outside a list. */
static inline int field_matches(PyObject *expected, PyObject *value, Seen *seen, Py_ssize_t place, int depth) {
    if (seen == NULL || place >= FEW || expected == Py_None) return matches(expected, value, depth);
    if (seen->classes[place] == Py_TYPE(value)) return 1;
    PyObject *rule = rule_for(expected, Py_TYPE(value));
    if (rule == Py_None) seen->classes[place] = Py_TYPE(value);
    return follows(rule, value, NULL, depth);
}

static int items_match(PyObject *expected, PyObject *value, int depth) {
    if (expected == Py_None) return 1;
    int is_tuple = PyTuple_Check(value) && Py_TYPE(value)->tp_iter == PyTuple_Type.tp_iter; /* also a named tuple */
    PyObject *items = is_tuple || PyList_CheckExact(value) ? Py_NewRef(value) : PySequence_Tuple(value);
    if (items == NULL) return -1;
    PyTypeObject *cls = NULL; /* the items usually have one class, whose rule is then looked up only once */
    PyObject *rule = NULL;
    Seen seen;
    int result = 1;
    for (Py_ssize_t i = 0; result > 0 && i < PySequence_Fast_GET_SIZE(items); i++) {
        PyObject *item = PySequence_Fast_GET_ITEM(items, i);
        if (Py_TYPE(item) != cls) {
            rule = rule_for(expected, cls = Py_TYPE(item));
            seen = (Seen){0};
        }
        result = follows(rule, item, &seen, depth);
    }
    Py_DECREF(items);
    return result;
}

static int positions_match(PyObject *positions, PyObject *value, int depth) {
    Py_ssize_t count = PyList_GET_SIZE(positions);
    int result = PySequence_Fast_GET_SIZE(value) == count;
    for (Py_ssize_t i = 0; result > 0 && i < count; i++) {
        if (PySequence_Fast_GET_SIZE(value) != count) return 0;
        result = matches(PyList_GET_ITEM(positions, i), PySequence_Fast_GET_ITEM(value, i), depth);
    }
    return result;
}

static int values_match(PyObject *expected, PyObject *value, int depth) {
    PyObject *part;
    int result = 1;
    for (Py_ssize_t at = 0; result > 0 && PyDict_Next(value, &at, NULL, &part);) result = matches(expected, part, depth);
    return result;
}

static int entries_match(PyObject *pair, PyObject *value, int depth) {
    PyObject *key, *part;
    int result = 1;
    for (Py_ssize_t at = 0; result > 0 && PyDict_Next(value, &at, &key, &part);) {
        Py_INCREF(part);
        result = matches(PyTuple_GET_ITEM(pair, 0), key, depth);
        if (result > 0) result = matches(PyTuple_GET_ITEM(pair, 1), part, depth);
        Py_DECREF(part);
    }
    return result;
}

static int keys_match(PyObject *keys, PyObject *value, int depth) {
    PyObject *key, *part;
    int result = 1;
    for (Py_ssize_t at = 0; result > 0 && PyDict_Next(value, &at, &key, &part);) {
        if (!PyUnicode_CheckExact(key)) return 0; /* comparing another key could run Python code */
        PyObject *expected = PyDict_GetItemWithError(keys, key);
        result = expected == NULL ? 0 : matches(expected, part, depth);
    }
    return result;
}

static int attributes_match(PyObject *attributes, PyObject *value, int depth) {
    int result = 1;
    for (Py_ssize_t i = 0; result > 0 && i < PyList_GET_SIZE(attributes); i++) {
        PyObject *pair = PyList_GET_ITEM(attributes, i);
        PyObject *part = PyObject_GetAttr(value, PyTuple_GET_ITEM(pair, 0));
        if (part != NULL) {
            result = matches(PyTuple_GET_ITEM(pair, 1), part, depth);
            Py_DECREF(part);
        } else if (PyErr_ExceptionMatches(PyExc_AttributeError) || PyErr_ExceptionMatches(PyExc_KeyError)) {
            PyErr_Clear(); /* the field is not set */
        } else {
            result = -1;
        }
    }
    return result;
}

static int stored_match(PyObject *attributes, PyObject *value, Seen *seen, int depth) {
    PyObject *state = PyObject_GenericGetDict(value, NULL);
    if (state == NULL) return -1;
    int result = 1;
    for (Py_ssize_t i = 0, at = 0; result > 0 && i < PyList_GET_SIZE(attributes); i++) {
        PyObject *pair = PyList_GET_ITEM(attributes, i), *name, *part;
        /* The fields are usually stored in their declared order, and then need no lookup. */
        if (!PyDict_Next(state, &at, &name, &part) || name != PyTuple_GET_ITEM(pair, 0))
            part = PyDict_GetItemWithError(state, PyTuple_GET_ITEM(pair, 0));
        if (part != NULL)
            result = field_matches(PyTuple_GET_ITEM(pair, 1), part, seen, i, depth);
        else
            result = PyErr_Occurred() ? -1 : 0;
    }
    Py_DECREF(state);
    return result;
}

static int slots_match(PyObject *slots, PyObject *value, Seen *seen, int depth) {
    int result = 1;
    for (Py_ssize_t i = 0; result > 0 && i < PyList_GET_SIZE(slots); i++) {
        PyObject *pair = PyList_GET_ITEM(slots, i);
        PyMemberDescrObject *slot = (PyMemberDescrObject *)PyTuple_GET_ITEM(pair, 0);
        if (!PyObject_TypeCheck(value, PyDescr_TYPE(slot)) || slot->d_member->type != T_OBJECT_EX) return 0;
        PyObject *part = *(PyObject **)((char *)value + slot->d_member->offset);
        result = part == NULL ? 0 : field_matches(PyTuple_GET_ITEM(pair, 1), part, seen, i, depth);
    }
    return result;
}

static int satisfies(PyObject *rule, PyObject *value, Seen *seen, int depth) {
    if (!PyTuple_CheckExact(rule)) {
        PyObject *answer = PyObject_CallOneArg(rule, value);
        int result = answer == NULL ? -1 : PyObject_IsTrue(answer);
        Py_XDECREF(answer);
        return result;
    }
    PyObject *details = PyTuple_GET_ITEM(rule, 1);
    switch (PyLong_AsLong(PyTuple_GET_ITEM(rule, 0))) {
    case RULE_ITEMS: return items_match(details, value, depth);
    case RULE_FEW_ITEMS: return PyObject_Length(value) <= FEW ? items_match(details, value, depth) : 0;
    case RULE_VALUES: return values_match(details, value, depth);
    case RULE_ENTRIES: return entries_match(details, value, depth);
    case RULE_POSITIONS: return positions_match(details, value, depth);
    case RULE_KEYS: return keys_match(details, value, depth);
    case RULE_ATTRIBUTES: return attributes_match(details, value, depth);
    case RULE_STORED: return stored_match(details, value, seen, depth);
    case RULE_SLOTS: return slots_match(details, value, seen, depth);
    }
    PyErr_SetString(PyExc_ValueError, "unknown kind of rule");
    return -1;
}

/* Takes (expected, value). */
static PyObject *is_exact(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    if (count != 2) return PyErr_Format(PyExc_TypeError, "is_exact takes what is expected, and one value");
    int result = matches(given[0], given[1], 0);
    return result < 0 ? NULL : PyBool_FromLong(result);
}

/* Pass a value to one of two functions. Takes (expected, exact, otherwise, value). */
static PyObject *if_exact(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    if (count != 4) return PyErr_Format(PyExc_TypeError, "an encoder takes one value");
    int result = matches(given[0], given[3], 0);
    return result < 0 ? NULL : PyObject_CallOneArg(given[result ? 1 : 2], given[3]);
}
