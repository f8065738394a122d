/* The HTTP/1.1 front end of `dispatch.h`: small unary requests, from bytes to response. Included by `compiled.c`.

It takes a read only if that holds exactly one request, or its head and the next read holds the rest. Any other data goes
to httptools unchanged. Routes, policies, formats and response headers all come from rpcfw/_protocols/http/compiled/. */

#include <time.h>

/* What to do with a header; see `HeaderUse` in plans.py. */
enum { USE_AS_METADATA = 1, USE_IN_OUTLINE = 2, USE_PYTHON = 4 };
/* The first items of the tuple that `CompiledConnection.route` returns. */
enum { TARGET_PLAN, TARGET_PATH_VALUES, TARGET_QUERY, TARGET_DEADLINE, TARGET_ITEMS };

typedef struct {
    FrontEnd front;        /* its `callbacks` is the `CompiledConnection` */
    PyObject *buffer;      /* the memoryview that the transport reads into */
    PyObject *header_uses; /* `HEADER_USES` in plans.py */
    PyObject *link;
    Served *waiting;        /* a suspended call that is not registered with the dispatcher, or NULL; see `http_suspend` */
    PyObject *task;         /* the task of that call */
    PyObject *unregistered; /* the dispatcher's set of the connections that have such a call */
    PyObject *incomplete; /* a request whose body is incomplete, or NULL */
    Py_ssize_t max_metadata, max_body;
} HttpRequests;

HOLDS(HttpRequests, http, front.dispatch, incomplete)

/* Copy text, and return the position after it. */
static inline char *put(char *to, Text text) { return (char *)memcpy(to, text.at, (size_t)text.size) + text.size; }

/* The steps of a call */

static PyObject *plan_of(Served *served) { return PyTuple_GET_ITEM(served->target, TARGET_PLAN); }

static PyObject *http_decode(Served *served, PyObject *body) {
    PyObject *content_type = PyObject_GetAttr(plan_of(served), str_content_type);
    if (content_type == NULL) return NULL;
    PyObject *parts[] = {NULL, PyTuple_GET_ITEM(served->target, TARGET_PATH_VALUES),
                         PyTuple_GET_ITEM(served->target, TARGET_QUERY), body, content_type};
    PyObject *arguments = PyObject_Vectorcall(served->method->decode, parts + 1, 4 | PY_VECTORCALL_ARGUMENTS_OFFSET, NULL);
    Py_DECREF(content_type);
    if (arguments != NULL) Py_SETREF(arguments, PySequence_Tuple(arguments));
    return arguments;
}

static PyObject *http_create_call(Served *served) {
    HttpRequests *self = (HttpRequests *)served->front;
    PyObject *size = PyLong_FromSsize_t(served->size);
    if (size == NULL) return NULL;
    PyObject *arguments[] = {self->front.callbacks, served->target, served->head, served->arguments, served->metadata, size};
    PyObject *call = PyObject_VectorcallMethod(str_call_of, arguments, 6 | PY_VECTORCALL_ARGUMENTS_OFFSET, NULL);
    Py_DECREF(size);
    if (call == NULL || served != self->waiting) return call;
    if (PyObject_SetAttr(CALL_FIELD(call, CALL_CONTEXT), str_task, self->task) < 0) Py_CLEAR(call);
    return call;
}

/* Registering a call needs several Python objects, and most handlers return before anything else happens on their
   connection. So a call without a deadline is only registered if something does, by `register_waiting`. */
static int http_suspend(Served *served, PyObject *task) {
    HttpRequests *self = (HttpRequests *)served->front;
    double deadline = PyFloat_AsDouble(PyTuple_GET_ITEM(served->target, TARGET_DEADLINE));
    if (!isinf(deadline)) return served_register(served, task);
    if (served->call != NULL && PyObject_SetAttr(served_context(served), str_task, task) < 0) return -1;
    Py_XSETREF(self->waiting, (Served *)Py_NewRef((PyObject *)served));
    Py_XSETREF(self->task, Py_NewRef(task));
    return PySet_Add(self->unregistered, (PyObject *)self);
}

static void http_clear_waiting(HttpRequests *self) {
    PySet_Discard(self->unregistered, (PyObject *)self); /* cannot fail, because the members compare by identity */
    Py_CLEAR(self->waiting);
    Py_CLEAR(self->task);
}

static PyObject *http_register_waiting(HttpRequests *self, PyObject *) {
    if (self->waiting == NULL) Py_RETURN_NONE;
    int status = served_register(self->waiting, self->task);
    http_clear_waiting(self);
    return status < 0 ? NULL : Py_NewRef(Py_None);
}

/* Return whether the handler or the connection has changed what the plan would send, or -1 on error. */
static int http_needs_python(HttpRequests *self, Served *served) {
    int is_changed = served->call == NULL ? 0 : truth_of(PyObject_GetAttr(served_context(served), str_needs_python));
    if (is_changed) return is_changed;
    int is_ending = truth_of(PyObject_GetAttr(self->front.callbacks, str_is_ending));
    return is_ending != 0 ? is_ending : truth_of(call_method(self->link, str_is_closing));
}

/* Return a response, given its status line and all headers except Content-Length. */
static PyObject *http_response(Text start, Text body) {
    char space[24], *end = space + sizeof space, *first = end;
    for (Py_ssize_t left = body.size; left > 0 || first == end; left /= 10) *--first = (char)('0' + left % 10);
    Text parts[] = {start, TEXT("content-length: "), {first, end - first}, TEXT("\r\n\r\n"), body};
    Py_ssize_t size = 0;
    for (size_t i = 0; i < sizeof parts / sizeof *parts; i++) size += parts[i].size;
    PyObject *response = PyBytes_FromStringAndSize(NULL, size);
    if (response == NULL) return NULL;
    char *to = PyBytes_AS_STRING(response);
    for (size_t i = 0; i < sizeof parts / sizeof *parts; i++) to = put(to, parts[i]);
    return response;
}

static int http_send(HttpRequests *self, PyObject *plan, PyObject *body) {
    PyObject *now = PyLong_FromLongLong(time(NULL));
    PyObject *start = now == NULL ? NULL : call_method1(plan, str_response_start, now);
    PyObject *response = start == NULL ? NULL : http_response(text_of(start), text_of(body));
    int status = response == NULL ? -1 : done(call_method1(self->link, str_write, response));
    Py_XDECREF(now);
    Py_XDECREF(start);
    Py_XDECREF(response);
    return status;
}

static int http_reply(Served *served, PyObject *result, PyObject **body) {
    HttpRequests *self = (HttpRequests *)served->front;
    if (served == self->waiting) http_clear_waiting(self);
    if (result == NULL) return -1;
    int is_changed = http_needs_python(self, served);
    if (is_changed) return is_changed < 0 ? -1 : DECLINED;
    if ((*body = served_body(served, result)) == NULL) return -1;
    PyObject *limit = PyObject_GetAttr(plan_of(served), str_response_limit);
    if (limit == NULL) return -1;
    int is_small = PyBytes_CheckExact(*body) && PyBytes_GET_SIZE(*body) < PyLong_AsSsize_t(limit);
    Py_DECREF(limit);
    return is_small ? http_send(self, plan_of(served), *body) : DECLINED;
}

static int http_forget(Served *served) {
    return done(call_method1(served->front->callbacks, str_forget, served_context(served)));
}

static const Protocol http_protocol = {http_decode, http_create_call, http_reply, http_suspend, http_forget};

/* The headers of a request */

#define MAP_HEAD_BYTES 3
#define OUTLINE_BYTES 1024 /* limits the memory of the cached plans */

/* The two forms in which Python receives the headers. In either, a field is at most three bytes longer than its line. */
typedef struct {
    Text outline;  /* the request without anything that its plan does not depend on; see plans.py */
    Text metadata; /* a msgpack map, as `metadata_of` returns it */
    char outline_space[HEAD_BYTES + 3 * HEAD_FIELDS];
    char metadata_space[MAP_HEAD_BYTES + HEAD_BYTES + 3 * HEAD_FIELDS];
} SplitHeaders;

static char *put_msgpack_string(char *to, Text text) {
    if (text.size < 32)
        *to++ = (char)(0xa0 | text.size);
    else if (text.size < 256) {
        *to++ = (char)0xd9;
        *to++ = (char)text.size;
    } else {
        *to++ = (char)0xda;
        *to++ = (char)(text.size >> 8);
        *to++ = (char)text.size;
    }
    return put(to, text);
}

/* Return the msgpack map of the `count` entries from `start` to `end`. Its head is written before them. */
static Text msgpack_map(char *start, char *end, int count) {
    if (count >= 16) {
        *--start = (char)count;
        *--start = 0;
        *--start = (char)0xde;
    } else if (count > 0) /* empty metadata has no bytes */
        *--start = (char)(0x80 | count);
    return (Text){start, end - start};
}

static long http_uses_of(HttpRequests *self, Text name) {
    Text ending = {name.at + Py_MAX(name.size - 4, 0), Py_MIN(name.size, 4)};
    if (text_equals(ending, TEXT("-bin"))) return USE_PYTHON; /* its value is base64 */
    if (name.size >= PyTuple_GET_SIZE(self->header_uses)) return USE_AS_METADATA;
    PyObject *candidates = PyTuple_GET_ITEM(self->header_uses, name.size);
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(candidates); i++) {
        PyObject *pair = PyTuple_GET_ITEM(candidates, i);
        if (text_equals(text_of(PyTuple_GET_ITEM(pair, 0)), name)) return PyLong_AsLong(PyTuple_GET_ITEM(pair, 1));
    }
    return USE_AS_METADATA;
}

static int http_split_headers(HttpRequests *self, const Head *head, SplitHeaders *split) {
    char *outline = put(split->outline_space, head->verb);
    outline = put(put(outline, TEXT(" /")), head->version);
    char *entries = split->metadata_space + MAP_HEAD_BYTES, *metadata = entries;
    int count = 0;
    for (const Field *field = head->fields; field < head->fields + head->count; field++) {
        long uses = http_uses_of(self, field->name);
        if (uses & USE_PYTHON) return DECLINED;
        if (uses & USE_IN_OUTLINE) {
            outline = put(put(outline, field->name), TEXT(":"));
            outline = put(put(outline, field->value), TEXT("\r\n"));
        }
        if (uses & USE_AS_METADATA) {
            metadata = put_msgpack_string(put_msgpack_string(metadata, field->name), field->value);
            count++;
        }
    }
    if (head->body_size > 0) outline = put(outline, TEXT("content-length:1\r\n"));
    outline = put(outline, TEXT("\r\n"));
    split->outline = (Text){split->outline_space, outline - split->outline_space};
    split->metadata = msgpack_map(entries, metadata, count);
    return split->outline.size > OUTLINE_BYTES || split->metadata.size > self->max_metadata ? DECLINED : 0;
}

/* Reading */

/* Return the target of a request, or None if Python must handle it. */
static PyObject *http_route(HttpRequests *self, const Head *head, Text outline) {
    PyObject *arguments[] = {self->front.callbacks, string_of(head->verb), string_of(head->path), string_of(head->query),
                             bytes_of(outline)};
    PyObject *target = NULL;
    if (arguments[1] != NULL && arguments[2] != NULL && arguments[3] != NULL && arguments[4] != NULL)
        target = PyObject_VectorcallMethod(str_route, arguments, 5 | PY_VECTORCALL_ARGUMENTS_OFFSET, NULL);
    for (int i = 1; i < 5; i++) Py_XDECREF(arguments[i]);
    return target;
}

/* Pass the current exception, which the decoder has raised, to `CompiledConnection.reject`. */
static int http_report_invalid(Served *served) {
    PyObject *error = PyErr_GetRaisedException();
    served->arguments = PyTuple_New(0);
    PyObject *arguments[] = {served->front->callbacks, served_call(served), error};
    int status = arguments[1] == NULL ? -1 : done(PyObject_VectorcallMethod(str_reject, arguments, 3, NULL));
    Py_DECREF(error);
    return status;
}

static int http_start(HttpRequests *self, PyObject *target, Text head, Text metadata, Text body) {
    PyObject *method = PyObject_GetAttr(PyTuple_GET_ITEM(target, TARGET_PLAN), str_method);
    if (method == NULL) return -1;
    Served *served = served_new(&self->front, (Method *)method, front_metadata(&self->front, metadata.at, metadata.size));
    Py_DECREF(method);
    if (served == NULL) return -1;
    served->target = Py_NewRef(target);
    served->head = bytes_of(head);
    int status = served->head == NULL ? -1 : served_start(served, body.at, body.size);
    if (status == INVALID) status = http_report_invalid(served);
    Py_DECREF(served);
    return status;
}

/* Run the request in `data`, or hold it if `may_hold` and its body is incomplete. Otherwise return DECLINED. */
static int http_take(HttpRequests *self, PyObject *data, int may_hold) {
    Head head;
    SplitHeaders split;
    /* In a build with sanitizers, the type check also detects reads beyond the end; see tests/fuzz/guarded_bytes.h. */
    if (!PyBytes_CheckExact(data) || !parse_head(text_of(data), &head)) return DECLINED;
    if (head.size > self->max_metadata || head.body_size > self->max_body) return DECLINED;
    Text body = text_of(data), head_text = take(&body, head.size);
    int is_incomplete = body.size < head.body_size;
    if (body.size > head.body_size || (is_incomplete && !may_hold)) return DECLINED;
    int status = http_split_headers(self, &head, &split);
    if (status != 0) return status;
    PyObject *target = http_route(self, &head, split.outline);
    if (target == NULL) return -1;
    if (!PyTuple_CheckExact(target) || PyTuple_GET_SIZE(target) < TARGET_ITEMS)
        status = DECLINED;
    else if (is_incomplete) /* httpx, for example, writes the head and the body separately */
        self->incomplete = Py_NewRef(data);
    else
        status = http_start(self, target, head_text, split.metadata, body);
    Py_DECREF(target);
    return status;
}

static PyObject *http_buffer_updated(HttpRequests *self, PyObject *count) {
    Py_buffer *buffer = PyMemoryView_GET_BUFFER(self->buffer);
    Py_ssize_t size = PyLong_AsSsize_t(count);
    if (size < 0 || size > buffer->len) return PyErr_Format(PyExc_ValueError, "%R bytes do not fit into the buffer", count);
    Text earlier = self->incomplete == NULL ? TEXT("") : text_of(self->incomplete);
    PyObject *data = PyBytes_FromStringAndSize(NULL, earlier.size + size);
    if (data == NULL) return NULL;
    put(put(PyBytes_AS_STRING(data), earlier), (Text){buffer->buf, size});
    Py_CLEAR(self->incomplete);
    int status = done(http_register_waiting(self, NULL));
    if (status == 0) status = http_take(self, data, earlier.size == 0);
    if (status == DECLINED) status = done(call_method1(self->front.callbacks, str_parse, data));
    Py_DECREF(data);
    return status < 0 ? NULL : Py_NewRef(Py_None);
}

static PyObject *http_get_buffer(HttpRequests *self, PyObject *) { return Py_NewRef(self->buffer); }

static PyObject *http_take_incomplete(HttpRequests *self, PyObject *) {
    PyObject *incomplete = self->incomplete == NULL ? Py_NewRef(empty_bytes) : self->incomplete;
    self->incomplete = NULL;
    return incomplete;
}

/* The arguments are positional, because a proxy may open a connection for each request. */
static int http_init(HttpRequests *self, PyObject *args, PyObject *) {
    PyObject *dispatch, *connection, *context, *buffer, *header_uses, *unregistered;
    if (!PyArg_ParseTuple(args, "O!OO!O!O!O!nn", &Dispatch_Type, &dispatch, &connection, &PyContext_Type, &context,
                          &PyMemoryView_Type, &buffer, &PyTuple_Type, &header_uses, &PySet_Type, &unregistered,
                          &self->max_metadata, &self->max_body))
        return -1;
    http_clear(self);
    front_init(&self->front, &http_protocol, dispatch, connection, context);
    self->buffer = Py_NewRef(buffer);
    self->header_uses = Py_NewRef(header_uses);
    self->unregistered = Py_NewRef(unregistered);
    self->link = Py_NewRef(Py_None);
    return 0;
}

static PyMemberDef http_members[] = {
    {"link", T_OBJECT, offsetof(HttpRequests, link), 0, "The connection's transport."},
    {NULL},
};

static PyMethodDef http_methods[] = {
    {"get_buffer", (PyCFunction)http_get_buffer, METH_O, "See `asyncio.BufferedProtocol`."},
    {"buffer_updated", (PyCFunction)http_buffer_updated, METH_O, "See `asyncio.BufferedProtocol`."},
    {"register_waiting", (PyCFunction)http_register_waiting, METH_NOARGS, "Pass a suspended call to `register_suspended`."},
    {"take_incomplete", (PyCFunction)http_take_incomplete, METH_NOARGS, "Stop waiting for a body, and return the data so far."},
    {NULL},
};

static PyTypeObject HttpRequests_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "rpcfw._core.speedups.compiled.HttpRequests",
    .tp_doc = "Reads an HTTP/1.1 connection, and runs its small unary requests.",
    COLLECTED(HttpRequests, http),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = PyType_GenericNew,
    .tp_init = (initproc)http_init,
    .tp_members = http_members,
    .tp_methods = http_methods,
};
