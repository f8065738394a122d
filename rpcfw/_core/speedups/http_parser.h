/* Recognizes the head of an HTTP/1.x request, if it is in a strict subset of the protocol. Included by `compiled.c`.

Two parsers that disagree about the end of a request allow request smuggling. So this one accepts only text that has a
single reading, and never reports an error. httptools parses everything else:

    head   = verb SP target SP ("HTTP/1.1" / "HTTP/1.0") CRLF *(name ":" *SP value CRLF) CRLF
    verb   = uppercase letters
    target = "/", and visible ASCII except "#"
    name   = letters, digits, "-" and "_"; no name occurs twice
    value  = visible ASCII and SP, without SP at its end

Only Content-Length can announce a body. Transfer-Encoding and Upgrade are outside the subset. */

/* These are below the limits in rpcfw/_protocols/http/request_reader.py, so that a head never needs a rejection. */
#define HEAD_BYTES 8192
#define HEAD_FIELDS 64
#define NAME_BYTES 64
#define LENGTH_DIGITS 6

typedef struct {
    const char *at;
    Py_ssize_t size;
} Text;

#define TEXT(literal) ((Text){literal, sizeof(literal) - 1})

typedef struct {
    Text name; /* refers to `lowercase` */
    Text value;
    char lowercase[NAME_BYTES];
} Field;

typedef struct {
    Text verb, path, query;
    Text version;    /* the rest of the request line, with its space and CRLF */
    Py_ssize_t size; /* including the empty line */
    Py_ssize_t body_size;
    int count;
    Field fields[HEAD_FIELDS];
} Head;

static inline int text_equals(Text first, Text second) {
    return first.size == second.size && memcmp(first.at, second.at, (size_t)second.size) == 0;
}

/* Remove `size` bytes from the start of `rest`, and return them. */
static inline Text take(Text *rest, Py_ssize_t size) {
    Text taken = {rest->at, size};
    rest->at += size;
    rest->size -= size;
    return taken;
}

static inline Text take_while(Text *rest, int (*matches)(char)) {
    Py_ssize_t size = 0;
    while (size < rest->size && matches(rest->at[size])) size++;
    return take(rest, size);
}

/* Remove a prefix, and return whether it was there. */
static inline int skip(Text *rest, Text prefix) {
    if (rest->size < prefix.size || memcmp(rest->at, prefix.at, (size_t)prefix.size) != 0) return 0;
    take(rest, prefix.size);
    return 1;
}

static inline int is_space(char each) { return each == ' '; }
static inline int is_in_verb(char each) { return each >= 'A' && each <= 'Z'; }
static inline int is_in_query(char each) { return each > ' ' && each <= '~' && each != '#'; }
static inline int is_in_path(char each) { return is_in_query(each) && each != '?'; }
static inline int is_in_name(char each) { return Py_ISALNUM(each) || each == '-' || each == '_'; }
static inline int is_in_value(char each) { return each >= ' ' && each <= '~'; }

/* Each of the following functions returns whether its input is in the subset. */

static int parse_request_line(Text *rest, Head *head) {
    head->verb = take_while(rest, is_in_verb);
    if (head->verb.size == 0 || !skip(rest, TEXT(" "))) return 0;
    head->path = take_while(rest, is_in_path);
    if (head->path.size == 0 || head->path.at[0] != '/') return 0;
    head->query = skip(rest, TEXT("?")) ? take_while(rest, is_in_query) : TEXT("");
    head->version = TEXT(" HTTP/1.1\r\n");
    if (skip(rest, head->version)) return 1;
    head->version = TEXT(" HTTP/1.0\r\n");
    return skip(rest, head->version);
}

static int parse_field(Text *rest, Field *field) {
    Text name = take_while(rest, is_in_name);
    if (name.size == 0 || name.size > NAME_BYTES || !skip(rest, TEXT(":"))) return 0;
    for (Py_ssize_t i = 0; i < name.size; i++) field->lowercase[i] = (char)Py_TOLOWER(name.at[i]);
    field->name = (Text){field->lowercase, name.size};
    take_while(rest, is_space);
    Text value = field->value = take_while(rest, is_in_value);
    if (value.size > 0 && is_space(value.at[value.size - 1])) return 0;
    return skip(rest, TEXT("\r\n"));
}

/* Set `body_size` if a field is Content-Length. */
static int parse_framing(const Field *field, Head *head) {
    if (text_equals(field->name, TEXT("transfer-encoding")) || text_equals(field->name, TEXT("upgrade"))) return 0;
    if (!text_equals(field->name, TEXT("content-length"))) return 1;
    Text digits = field->value;
    if (digits.size == 0 || digits.size > LENGTH_DIGITS) return 0;
    for (Py_ssize_t i = 0; i < digits.size; i++) {
        if (!Py_ISDIGIT(digits.at[i])) return 0;
        head->body_size = 10 * head->body_size + (digits.at[i] - '0');
    }
    return 1;
}

/* Parse the head at the start of `data`. An incomplete head is not in the subset. */
static int parse_head(Text data, Head *head) {
    Text rest = {data.at, Py_MIN(data.size, HEAD_BYTES)};
    if (!parse_request_line(&rest, head)) return 0;
    head->body_size = 0;
    for (head->count = 0; !skip(&rest, TEXT("\r\n")); head->count++) {
        if (head->count == HEAD_FIELDS) return 0;
        Field *field = &head->fields[head->count];
        if (!parse_field(&rest, field)) return 0;
        for (Field *earlier = head->fields; earlier < field; earlier++)
            if (text_equals(earlier->name, field->name)) return 0;
        if (!parse_framing(field, head)) return 0;
    }
    head->size = rest.at - data.at;
    return 1;
}

static inline Text text_of(PyObject *bytes) { return (Text){PyBytes_AS_STRING(bytes), PyBytes_GET_SIZE(bytes)}; }
static inline PyObject *bytes_of(Text text) { return PyBytes_FromStringAndSize(text.at, text.size); }
static inline PyObject *string_of(Text text) { return PyUnicode_DecodeASCII(text.at, text.size, NULL); }

static PyObject *parse_headers(PyObject *, PyObject *data) {
    Head head;
    if (!PyBytes_CheckExact(data) || !parse_head(text_of(data), &head))
        return PyErr_Format(PyExc_ValueError, "the compiled core does not recognize this request");
    PyObject *headers = PyDict_New();
    for (int i = 0; headers != NULL && i < head.count; i++) {
        PyObject *name = string_of(head.fields[i].name), *value = string_of(head.fields[i].value);
        if (name == NULL || value == NULL || PyDict_SetItem(headers, name, value) < 0) Py_CLEAR(headers);
        Py_XDECREF(name);
        Py_XDECREF(value);
    }
    return headers;
}
