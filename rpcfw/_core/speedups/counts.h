/* Counts the structure of a message before it is parsed. rpcfw/_core/codec/limits does the same in Python. */

/* Return the number of arrays and objects, the number of commas, and the greatest depth. Strings are skipped. */
static PyObject *json_counts(PyObject *module, PyObject *document) {
    Py_buffer view;
    if (PyObject_GetBuffer(document, &view, PyBUF_SIMPLE) < 0) return NULL;
    Py_ssize_t containers = 0, commas = 0, depth = 0, greatest = 0;
    const char *text = view.buf;
    for (Py_ssize_t at = 0; at < view.len; at++) {
        char each = text[at];
        if (each == '"') {
            for (at++; at < view.len && text[at] != '"'; at++) {
                if (text[at] == '\\') at++;
            }
        } else if (each == ',') {
            commas++;
        } else if (each == '[' || each == '{') {
            containers++;
            if (++depth > greatest) greatest = depth;
        } else if (each == ']' || each == '}') {
            depth--;
        }
    }
    PyBuffer_Release(&view);
    return Py_BuildValue("nnn", containers, commas, greatest);
}

/* Return the number of bytes that would start a list or a map in msgpack. Some may be part of another value. */
static PyObject *container_heads(PyObject *module, PyObject *message) {
    Py_buffer view;
    if (PyObject_GetBuffer(message, &view, PyBUF_SIMPLE) < 0) return NULL;
    Py_ssize_t count = 0;
    const unsigned char *bytes = view.buf;
    for (Py_ssize_t at = 0; at < view.len; at++) {
        /* 0x80 to 0x9f start the short ones, and 0xdc to 0xdf the others. */
        count += ((bytes[at] & 0xe0) == 0x80) | ((bytes[at] & 0xfc) == 0xdc);
    }
    PyBuffer_Release(&view);
    return PyLong_FromSsize_t(count);
}
