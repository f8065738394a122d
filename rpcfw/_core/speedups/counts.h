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

/* Return the number of bytes from `first` to `last` in a buffer. */
static Py_ssize_t count_between(const Py_buffer *view, unsigned char first, unsigned char last) {
    constexpr int BLOCK = 128; /* compilers vectorize a loop of a fixed length whose sum fits in a byte */
    const unsigned char *at = view->buf, *end = at + view->len, span = last - first;
    Py_ssize_t count = 0;
    for (; end - at >= BLOCK; at += BLOCK) {
        unsigned char in_block = 0;
        for (int i = 0; i < BLOCK; i++) in_block += (unsigned char)(at[i] - first) <= span;
        count += in_block;
    }
    for (; at < end; at++) count += (unsigned char)(*at - first) <= span;
    return count;
}

/* Return how often some distinct bytes occur in a message. Takes (message, bytes), and reads the message once for each
   run of consecutive bytes. */
static PyObject *occurrences(PyObject *, PyObject *const *given, Py_ssize_t count) {
    if (count != 2 || !PyBytes_Check(given[1])) return PyErr_Format(PyExc_TypeError, "expected a message and bytes");
    Py_buffer view;
    if (PyObject_GetBuffer(given[0], &view, PyBUF_SIMPLE) < 0) return NULL;
    const unsigned char *some = (const unsigned char *)PyBytes_AS_STRING(given[1]);
    Py_ssize_t size = PyBytes_GET_SIZE(given[1]), found = 0;
    for (Py_ssize_t i = 0; i < size; i++) {
        unsigned char first = some[i];
        while (i + 1 < size && some[i + 1] == some[i] + 1) i++;
        found += count_between(&view, first, some[i]);
    }
    PyBuffer_Release(&view);
    return PyLong_FromSsize_t(found);
}

constexpr int MAX_MESSAGE_DEPTH = 1024; /* must match limits/depth.py */

/* Skip the rest of a msgpack value that is no list or map. Return false if the message ends too early. */
static inline bool skip_scalar(Input *in, unsigned head) {
    /* For the heads from 0xc0: the bytes of a number or a short extension, or the type byte of a longer extension. */
    static const unsigned char fixed_sizes[32] = {
        [0x07] = 1, 1, 1,        /* ext 8 to ext 32 */
        [0x0a] = 4, 8,           /* floats */
        [0x0c] = 1, 2, 4, 8,     /* unsigned integers */
        [0x10] = 1, 2, 4, 8,     /* signed integers */
        [0x14] = 2, 3, 5, 9, 17, /* fixext */
    };
    /* For the same heads: the bytes of the length field of a binary value, an extension or a string. */
    static const unsigned char length_sizes[32] = {[0x04] = 1, 2, 4, [0x07] = 1, 2, 4, [0x19] = 1, 2, 4};
    if (head < 0x80 || head >= 0xe0) return true;
    uint64_t size = head & 0x1f; /* fixstr */
    if (head >= 0xc0) {
        int width = length_sizes[head - 0xc0];
        if (!has(in, (uint64_t)width)) return false;
        size = take(in, width) + fixed_sizes[head - 0xc0];
    }
    if (!has(in, size)) return false;
    in->at += size;
    return true;
}

/* Return whether a msgpack message has more than MAX_MESSAGE_DEPTH levels. The decoder reports a malformed one. */
static PyObject *is_too_deep(PyObject *, PyObject *message) {
    Py_buffer view;
    if (PyObject_GetBuffer(message, &view, PyBUF_SIMPLE) < 0) return NULL;
    Input in = {view.buf, (const unsigned char *)view.buf + view.len};
    uint64_t left = 1;                      /* the values that remain in the innermost container */
    uint64_t outer_left[MAX_MESSAGE_DEPTH]; /* the same for each container around it */
    int depth = 0;
    bool is_exceeded = false;
    while (has(&in, 1)) {
        while (left == 0 && depth > 0) left = outer_left[--depth];
        if (left == 0) break;
        left--;
        unsigned head = *in.at++;
        if ((head & 0xe0) != 0x80 && (head & 0xfc) != 0xdc) {
            if (!skip_scalar(&in, head)) break;
            continue;
        }
        uint64_t count;
        if (length(&in, head, 0x80, 0x0f, 0xde, 2, &count))
            count *= 2; /* keys and values */
        else if (!length(&in, head, 0x90, 0x0f, 0xdc, 2, &count))
            break;
        is_exceeded = depth == MAX_MESSAGE_DEPTH;
        if (is_exceeded) break;
        outer_left[depth++] = left;
        left = count;
    }
    PyBuffer_Release(&view);
    return PyBool_FromLong(is_exceeded);
}

/* Return the number of lists and maps in a msgpack message, and of their items and entries. Takes the message, and the
   number of containers above which counting stops. A malformed message is counted as in limits/msgpack.py. */
static PyObject *msgpack_counts(PyObject *, PyObject *const *given, Py_ssize_t count) {
    if (count != 2) return PyErr_Format(PyExc_TypeError, "expected a message and a limit");
    Py_ssize_t max_containers = PyNumber_AsSsize_t(given[1], NULL); /* clips a larger limit */
    if (max_containers == -1 && PyErr_Occurred()) return NULL;
    Py_buffer view;
    if (PyObject_GetBuffer(given[0], &view, PyBUF_SIMPLE) < 0) return NULL;
    Input in = {view.buf, (const unsigned char *)view.buf + view.len};
    Py_ssize_t containers = 0;
    unsigned long long values = 0;
    while (has(&in, 1) && containers <= max_containers) {
        unsigned head = *in.at++;
        if ((head & 0xe0) == 0x80) { /* fixmap and fixarray */
            containers++;
            values += head & 0x0f;
        } else if ((head & 0xfc) == 0xdc) { /* the even heads have a 16-bit size, and the odd ones a 32-bit size */
            containers++;
            values += take(&in, (int)Py_MIN(head & 1 ? 4 : 2, in.end - in.at));
        } else if (head == 0xc1 || !skip_scalar(&in, head)) { /* no value starts with 0xc1 */
            break;
        }
    }
    PyBuffer_Release(&view);
    return Py_BuildValue("nK", containers, values);
}
