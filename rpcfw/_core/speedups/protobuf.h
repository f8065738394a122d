/* A protobuf codec for dataclasses and pydantic models. rpcfw/_protocols/protobuf/compiled.py describes the messages.

Each function returns 0 or NULL, with or without an exception set, if it does not handle a value. The whole message
then goes to the codec in Python, which alone defines what is valid. */

#include <datetime.h>
#include <float.h>
#include <math.h>

/* The numbers of protobuf's field types, of its wire types, and the flags and kinds of compiled.py. */
enum { P_DOUBLE = 1, P_FLOAT, P_INT64, P_UINT64, P_INT32, P_BOOL = 8, P_STRING, P_MESSAGE = 11, P_BYTES, P_UINT32, P_ENUM };
enum { VARINT = 0, FIXED64 = 1, DELIMITED = 2, FIXED32 = 5 };
enum { REPEATED = 1, PACKED = 2, PRESENCE = 4, NULLABLE = 8, OPTIONAL = 16, KNOWN_DEFAULT = 32, OMITTED = 64,
       LISTED_IF_UNSET = 128, LISTED_IF_ZERO = 256, ANY_DEFAULT = 512, MAP = 1024, TIMESTAMP_FIELD = 2048, UUID_FIELD = 4096,
       KEEPS_ZERO = 8192 };
enum { RECORD, MODEL, TUPLE, WRAPPER };
/* The lists of field numbers in a model's message. See rpcfw/_protocols/protobuf/model_fields.py. */
enum { SET_LIST, UNSET_LIST, ZERO_LIST, LISTS };
#define FIRST_LIST 18001
#define LAST_LIST 18006

typedef struct Layout Layout;

/* The objects are borrowed from `Layout.given`, and are NULL in place of None, except for `default_value`. */
typedef struct {
    unsigned number, type, place, flags, wire;
    Layout *message; /* of a map, the two fields of an entry */
    PyObject *write, *read, *check_list, *absent, *default_value, *text_class;
} Field;

struct Layout {
    PyObject_HEAD
    PyObject *given;
    Shape shape; /* only the class, the names and the state */
    int kind, is_described;
    unsigned lists[LISTS];
    Field *fields; /* in the order of their numbers */
};

static PyTypeObject Layout_Type;
static PyObject *int_name, *utcoffset_name, *sixty_four;

static inline uint64_t bit(unsigned place) { return (uint64_t)1 << place; }

/* Dates, in the Gregorian calendar. Years start in March here, so that a leap day is the last day of its year. */

#define DAY_S 86400
#define ERA_DAYS 146097     /* the days in 400 years */
#define EPOCH_DAYS 719468   /* the days from 1 March of the year 0 to 1970 */
#define FIRST_S (-62135596800LL) /* the range of `datetime`, in seconds since 1970 */
#define LAST_S 253402300799LL

static inline int64_t days_since_1970(int year, int month, int day) {
    int years = year - (month <= 2), months = (month + 9) % 12;
    return years * 365 + years / 4 - years / 100 + years / 400 + (153 * months + 2) / 5 + day - 1 - EPOCH_DAYS;
}

/* Return a datetime in UTC. The seconds must be within its range. */
static PyObject *datetime_at(int64_t seconds, int microseconds) {
    int64_t total = seconds + (int64_t)EPOCH_DAYS * DAY_S;
    int days = (int)(total / DAY_S), time = (int)(total % DAY_S), of_era = days % ERA_DAYS;
    int years = (of_era - of_era / 1460 + of_era / 36524 - of_era / (ERA_DAYS - 1)) / 365;
    int of_year = of_era - (years * 365 + years / 4 - years / 100), months = (5 * of_year + 2) / 153;
    int month = (months + 2) % 12 + 1, day = of_year - (153 * months + 2) / 5 + 1;
    int year = days / ERA_DAYS * 400 + years + (month <= 2);
    return PyDateTimeAPI->DateTime_FromDateAndTime(year, month, day, time / 3600, time / 60 % 60, time % 60, microseconds,
                                                   PyDateTime_TimeZone_UTC, PyDateTimeAPI->DateTimeType);
}

/* Encoding */

/* A message is written directly into its `bytes`, so that a large one is not copied again. */
typedef struct {
    PyObject *bytes;
    char *start; /* the content of `bytes` */
    size_t size, room;
} Writer;

#define FIRST_ROOM 448 /* with its header, such an object still comes from Python's fast allocator */

/* Leave room for `more` bytes after a tag and a varint. */
static inline int reserve(Writer *out, size_t more) {
    if (out->room - out->size >= 20 + more) return 1;
    if (more > INT32_MAX || out->size > INT32_MAX) return 0;
    size_t room = 2 * out->room + more;
    if (_PyBytes_Resize(&out->bytes, (Py_ssize_t)room) < 0) return 0;
    out->start = PyBytes_AS_STRING(out->bytes);
    out->room = room;
    return 1;
}

static inline void put_varint(Writer *out, uint64_t number) {
    char *at = out->start + out->size;
    for (; number >= 0x80; number >>= 7) *at++ = (char)(number | 0x80);
    *at++ = (char)number;
    out->size = (size_t)(at - out->start);
}

/* Start a value whose length is not known yet. Returns the offset of its content, or 0. */
static inline size_t open_delimited(Writer *out, unsigned number) {
    if (!reserve(out, 0)) return 0;
    put_varint(out, number << 3 | DELIMITED);
    return ++out->size;
}

static inline int close_delimited(Writer *out, size_t content) {
    size_t size = out->size - content, extra = 0;
    for (size_t rest = size; rest >= 0x80; rest >>= 7) extra++;
    if (extra) {
        if (!reserve(out, 0)) return 0;
        memmove(out->start + content + extra, out->start + content, size);
    }
    out->size = content - 1;
    put_varint(out, size);
    out->size += size;
    return 1;
}

/* Convert a number or a boolean to its bits on the wire. */
static inline int bits_of(PyObject *value, unsigned type, uint64_t *bits) {
    if (type == P_BOOL) {
        *bits = value == Py_True;
        return PyBool_Check(value);
    }
    int overflow = 0, is_int = PyLong_CheckExact(value);
    long long whole = is_int ? PyLong_AsLongLongAndOverflow(value, &overflow) : 0;
    if (overflow) return 0;
    if (type > P_FLOAT) {
        *bits = (uint64_t)whole;
        return is_int && (type == P_INT64    ? 1
                          : type == P_UINT64 ? whole >= 0
                          : type == P_UINT32 ? whole >= 0 && whole <= UINT32_MAX
                                             : whole >= INT32_MIN && whole <= INT32_MAX);
    }
    if (is_int ? whole < INT32_MIN || whole > INT32_MAX : !PyFloat_CheckExact(value)) return 0;
    double number = is_int ? (double)whole : PyFloat_AS_DOUBLE(value);
    memcpy(bits, &number, 8);
    if (type == P_DOUBLE) return 1;
    if (!(fabs(number) <= FLT_MAX)) return 0;
    float narrow = (float)number;
    uint32_t narrow_bits;
    memcpy(&narrow_bits, &narrow, 4);
    *bits = narrow_bits;
    return 1;
}

/* Find the offset from UTC of an aware datetime, if it is a whole number of seconds. */
static int offset_of(PyObject *value, int64_t *offset_s) {
    *offset_s = 0;
    if (PyDateTime_DATE_GET_TZINFO(value) == PyDateTime_TimeZone_UTC) return 1;
    PyObject *offset = call_method(value, utcoffset_name);
    int fits = offset != NULL && PyDelta_Check(offset) && PyDateTime_DELTA_GET_MICROSECONDS(offset) == 0;
    if (fits) *offset_s = PyDateTime_DELTA_GET_DAYS(offset) * DAY_S + PyDateTime_DELTA_GET_SECONDS(offset);
    Py_XDECREF(offset);
    return fits;
}

static int put_timestamp(Writer *out, const Field *field, PyObject *value) {
    int64_t offset_s;
    if (!PyDateTime_CheckExact(value) || !offset_of(value, &offset_s)) return 0;
    int64_t days = days_since_1970(PyDateTime_GET_YEAR(value), PyDateTime_GET_MONTH(value), PyDateTime_GET_DAY(value));
    int time = PyDateTime_DATE_GET_HOUR(value) * 3600 + PyDateTime_DATE_GET_MINUTE(value) * 60 + PyDateTime_DATE_GET_SECOND(value);
    int64_t parts[] = {days * DAY_S + time - offset_s, PyDateTime_DATE_GET_MICROSECOND(value) * 1000};
    size_t content = open_delimited(out, field->number);
    if (!content || !reserve(out, 0)) return 0; /* the two parts take at most 17 bytes */
    for (unsigned i = 0; i < 2; i++) {
        if (parts[i] == 0) continue;
        put_varint(out, (i + 1) << 3 | VARINT);
        put_varint(out, (uint64_t)parts[i]);
    }
    return close_delimited(out, content);
}

/* Return `str(uuid)`, without running the Python code of its class. */
static PyObject *uuid_text(PyObject *uuid) {
    PyObject *number = PyObject_GenericGetAttr(uuid, int_name);
    PyObject *upper = number != NULL && PyLong_CheckExact(number) ? PyNumber_Rshift(number, sixty_four) : NULL;
    PyObject *result = NULL;
    if (upper != NULL) {
        uint64_t halves[] = {PyLong_AsUnsignedLongLong(upper), PyLong_AsUnsignedLongLongMask(number)};
        char digits[36], *at = digits;
        for (int i = 0; i < 32; i++) {
            if (i == 8 || i == 12 || i == 16 || i == 20) *at++ = '-';
            *at++ = "0123456789abcdef"[halves[i / 16] >> (60 - i % 16 * 4) & 15];
        }
        if (!PyErr_Occurred()) result = text((const unsigned char *)digits, sizeof digits);
    }
    Py_XDECREF(upper);
    Py_XDECREF(number);
    return result;
}

static int put_message(Writer *out, const Layout *layout, PyObject *value);

/* Write a value, unless it is a zero that the field omits. Returns 2 if it is zero or empty. */
static inline Py_ALWAYS_INLINE int put_converted(Writer *out, const Field *field, PyObject *value) {
    int is_kept = field->flags & (PRESENCE | REPEATED | KEEPS_ZERO);
    if (field->message != NULL) {
        size_t content = open_delimited(out, field->number);
        return content && put_message(out, field->message, value) && close_delimited(out, content);
    }
    if (field->flags & TIMESTAMP_FIELD) return put_timestamp(out, field, value);
    if (field->wire == DELIMITED) {
        Py_ssize_t size = 0;
        const char *bytes = NULL;
        if (field->type == P_STRING && PyUnicode_CheckExact(value))
            bytes = PyUnicode_AsUTF8AndSize(value, &size);
        else if (field->type == P_BYTES && PyBytes_CheckExact(value))
            bytes = PyBytes_AS_STRING(value), size = PyBytes_GET_SIZE(value);
        if (bytes == NULL || !reserve(out, (size_t)size)) return 0;
        if (size == 0 && !is_kept) return 2;
        put_varint(out, field->number << 3 | DELIMITED);
        put_varint(out, (uint64_t)size);
        memcpy(out->start + out->size, bytes, (size_t)size);
        out->size += (size_t)size;
        return size == 0 ? 2 : 1;
    }
    uint64_t bits;
    if (!bits_of(value, field->type, &bits) || !reserve(out, 0)) return 0;
    if (bits == 0 && !is_kept) return 2;
    if (!(field->flags & PACKED)) put_varint(out, field->number << 3 | field->wire);
    if (field->wire == VARINT)
        put_varint(out, bits);
    else {
        char *at = out->start + out->size;
        for (int i = 0; i < 8; i++) at[i] = (char)(bits >> 8 * i);
        out->size += field->wire == FIXED64 ? 8 : 4;
    }
    return bits == 0 || (field->type == P_DOUBLE && bits == bit(63)) ? 2 : 1; /* -0.0 */
}

static int put_single(Writer *out, const Field *field, PyObject *value) {
    Py_INCREF(value); /* `write` or a finalizer may change the containing object */
    if (field->write != NULL)
        Py_SETREF(value, PyObject_CallOneArg(field->write, value));
    else if (field->text_class != NULL && field->text_class != (PyObject *)Py_TYPE(value))
        Py_SETREF(value, NULL);
    else if (field->text_class != NULL)
        Py_SETREF(value, field->flags & UUID_FIELD ? uuid_text(value) : PyObject_Str(value));
    int status = value == NULL ? 0 : put_converted(out, field, value);
    Py_XDECREF(value);
    return status;
}

static int put_map(Writer *out, const Field *field, PyObject *entries) {
    if (!PyDict_CheckExact(entries)) return 0;
    const Field *entry = field->message->fields;
    PyObject *key, *value;
    int fits = 1;
    for (Py_ssize_t at = 0, count = PyDict_GET_SIZE(entries); fits && PyDict_Next(entries, &at, &key, &value);) {
        size_t content = open_delimited(out, field->number);
        fits = content && put_converted(out, &entry[0], key) && put_single(out, &entry[1], value) &&
               close_delimited(out, content) && PyDict_GET_SIZE(entries) == count;
    }
    return fits;
}

static inline int put_field(Writer *out, const Field *field, PyObject *value) {
    if (value == Py_None) return (field->flags & NULLABLE) != 0;
    if (!(field->flags & REPEATED))
        return field->write == NULL && field->text_class == NULL ? put_converted(out, field, value) : put_single(out, field, value);
    if (field->flags & MAP) return put_map(out, field, value);
    if (!PyList_CheckExact(value)) return 0;
    size_t content = 0;
    if (field->flags & PACKED && PyList_GET_SIZE(value) && !(content = open_delimited(out, field->number))) return 0;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(value); i++)
        if (!put_single(out, field, PyList_GET_ITEM(value, i))) return 0;
    return !content || close_delimited(out, content);
}

/* Return whether a value is the default of a model's field. */
static int is_default(const Field *field, PyObject *value) {
    if (!(field->flags & KNOWN_DEFAULT)) return 0;
    if (field->flags & MAP) return PyDict_CheckExact(value) && PyDict_GET_SIZE(value) == 0;
    if (field->flags & REPEATED) return PyList_CheckExact(value) && PyList_GET_SIZE(value) == 0;
    return Py_TYPE(value) == Py_TYPE(field->default_value) && PyObject_RichCompareBool(value, field->default_value, Py_EQ) > 0;
}

/* Write a model's field, and note which lists must name it. */
static inline int put_model_field(Writer *out, const Field *field, PyObject *value, int is_set, uint64_t *listed) {
    if (is_set < 0 || (!is_set && !(field->flags & ANY_DEFAULT) && !is_default(field, value))) return 0;
    if (!is_set && field->flags & LISTED_IF_UNSET) listed[UNSET_LIST] |= bit(field->place);
    if (!is_set && field->flags & OMITTED) return 1;
    size_t before = out->size;
    int status = put_field(out, field, value);
    if (is_set && field->flags & OPTIONAL && out->size == before) listed[SET_LIST] |= bit(field->place);
    if (status == 2 && field->flags & LISTED_IF_ZERO) listed[ZERO_LIST] |= bit(field->place);
    return status;
}

static int put_lists(Writer *out, const Layout *layout, const uint64_t *listed) {
    for (int list = 0; list < LISTS; list++) {
        if (!listed[list]) continue;
        size_t content = open_delimited(out, layout->lists[list]);
        if (!content || !reserve(out, 3 * MAX_FIELDS)) return 0;
        for (const Field *field = layout->fields; field < layout->fields + layout->shape.count; field++)
            if (listed[list] & bit(field->place)) put_varint(out, field->number);
        if (!close_delimited(out, content)) return 0;
    }
    return 1;
}

/* Return an attribute of a model. Its dict usually has the fields in order, so the entry at `position` is tried first,
   which is several times as fast as a lookup. */
static inline PyObject *model_attribute(PyObject *model, PyObject *attributes, Py_ssize_t *position, PyObject *name) {
    PyObject *key, *value;
    if (PyDict_Next(attributes, position, &key, &value) && key == name) return Py_NewRef(value);
    return PyObject_GenericGetAttr(model, name);
}

static int put_model_message(Writer *out, const Layout *layout, PyObject *model) {
    uint64_t listed[LISTS] = {0};
    Py_ssize_t position = 0;
    PyObject *attributes = PyObject_GenericGetDict(model, NULL);
    PyObject *given = attributes == NULL ? NULL : PyObject_GenericGetAttr(model, fields_set_name);
    int fits = given != NULL && PySet_CheckExact(given);
    for (const Field *field = layout->fields; fits && field < layout->fields + layout->shape.count; field++) {
        PyObject *name = layout->shape.names[field->place];
        PyObject *value = model_attribute(model, attributes, &position, name);
        fits = value != NULL && put_model_field(out, field, value, has_name(given, name), listed);
        Py_XDECREF(value);
    }
    Py_XDECREF(given);
    Py_XDECREF(attributes);
    return fits && (!layout->is_described || put_lists(out, layout, listed));
}

static int put_message(Writer *out, const Layout *layout, PyObject *record) {
    const Shape *shape = &layout->shape;
    if (layout->kind == WRAPPER) return put_field(out, layout->fields, record);
    if (Py_TYPE(record) != shape->cls || (layout->kind == TUPLE && PyTuple_GET_SIZE(record) != shape->count)) return 0;
    if (layout->kind == MODEL) return put_model_message(out, layout, record);
    int fits = 1;
    for (const Field *field = layout->fields; fits && field < layout->fields + shape->count; field++) {
        PyObject *name = shape->names[field->place];
        PyObject *value = layout->kind == TUPLE ? Py_NewRef(PyTuple_GET_ITEM(record, field->place))
                                                : PyObject_GenericGetAttr(record, name);
        fits = value != NULL && put_field(out, field, value);
        Py_XDECREF(value);
    }
    return fits;
}

/* Decoding */

/* Read a varint of at most `most` bytes whose value fits in 64 bits. */
static inline int read_varint(Input *in, int most, uint64_t *to) {
    *to = 0;
    for (int i = 0; i < most && in->at < in->end; i++) {
        unsigned byte = *in->at++;
        *to |= (uint64_t)(byte & 0x7F) << 7 * i;
        if (byte < 0x80) return i < 9 || byte < 2;
    }
    return 0;
}

/* Read the bits of a number, or the content of a delimited value. */
static inline int read_raw(Input *in, unsigned wire, uint64_t *bits, Input *content) {
    if (wire == VARINT) return read_varint(in, 10, bits);
    uint64_t size = wire == FIXED64 ? 8 : 4;
    if (wire == DELIMITED ? !read_varint(in, 5, &size) : wire != FIXED64 && wire != FIXED32) return 0;
    if (!has(in, size)) return 0;
    *content = (Input){in->at, in->at + size};
    in->at += size;
    *bits = 0;
    for (uint64_t i = 0; wire != DELIMITED && i < size; i++) *bits |= (uint64_t)content->at[i] << 8 * i;
    return 1;
}

static PyObject *read_message(Input in, const Layout *layout);

static PyObject *read_timestamp(Input in) {
    uint64_t parts[] = {0, 0};
    for (unsigned i = 0; i < 2; i++) {
        if (!has(&in, 1) || *in.at != ((i + 1) << 3 | VARINT)) continue;
        in.at++;
        if (!read_varint(&in, 10, &parts[i])) return NULL;
    }
    int64_t seconds = (int64_t)parts[0];
    if (in.at != in.end || seconds < FIRST_S || seconds > LAST_S || parts[1] >= 1000000000) return NULL;
    return datetime_at(seconds, (int)(parts[1] / 1000));
}

static inline PyObject *value_of(const Field *field, uint64_t bits, Input content) {
    PyObject *value;
    Py_ssize_t size = content.end - content.at;
    uint32_t narrow_bits = (uint32_t)bits;
    double number;
    float narrow;
    switch (field->type) {
    case P_STRING: value = text(content.at, size); break;
    case P_INT64: value = PyLong_FromLongLong((int64_t)bits); break;
    case P_MESSAGE: value = field->message == NULL ? read_timestamp(content) : read_message(content, field->message); break;
    case P_BYTES: value = PyBytes_FromStringAndSize((const char *)content.at, size); break;
    case P_BOOL: value = PyBool_FromLong(bits != 0); break;
    case P_UINT64: value = PyLong_FromUnsignedLongLong(bits); break;
    case P_UINT32: value = PyLong_FromUnsignedLong(narrow_bits); break;
    case P_DOUBLE: memcpy(&number, &bits, 8); value = PyFloat_FromDouble(number); break;
    case P_FLOAT: memcpy(&narrow, &narrow_bits, 4); value = PyFloat_FromDouble(narrow); break;
    default: value = PyLong_FromLong((int32_t)narrow_bits);
    }
    if (value != NULL && field->read != NULL) Py_SETREF(value, PyObject_CallOneArg(field->read, value));
    return value;
}

/* Read a field that must come next. */
static PyObject *read_next(Input *in, const Field *field) {
    uint64_t bits;
    if (!has(in, 1) || *in->at++ != (field->number << 3 | field->wire)) return NULL;
    Input content = {in->at, in->at};
    return read_raw(in, field->wire, &bits, &content) ? value_of(field, bits, content) : NULL;
}

/* Store an entry of a map, if it has exactly a key and then a value. Protobuf drops an entry with an unknown field. */
static int store_entry(PyObject **to, const Field *entry, Input content) {
    if (*to == NULL && (*to = PyDict_New()) == NULL) return 0;
    PyObject *key = read_next(&content, &entry[0]);
    PyObject *value = key == NULL ? NULL : read_next(&content, &entry[1]);
    int fits = value != NULL && content.at == content.end && PyDict_SetItem(*to, key, value) == 0;
    Py_XDECREF(key);
    Py_XDECREF(value);
    return fits;
}

/* Store one occurrence of a field. A singular field that occurs twice would need merging. */
static inline int store(PyObject **to, const Field *field, uint64_t bits, Input content) {
    if (!(field->flags & REPEATED)) return *to == NULL && (*to = value_of(field, bits, content)) != NULL;
    if (field->flags & MAP) return store_entry(to, field->message->fields, content);
    if (*to == NULL && (*to = PyList_New(0)) == NULL) return 0;
    PyObject *item = value_of(field, bits, content);
    int fits = item != NULL && PyList_Append(*to, item) == 0;
    Py_XDECREF(item);
    return fits;
}

static inline const Field *field_numbered(const Layout *layout, uint64_t number) {
    const Field *end = layout->fields + layout->shape.count;
    if (number - 1 < (uint64_t)layout->shape.count && layout->fields[number - 1].number == number) return &layout->fields[number - 1];
    for (const Field *field = layout->fields; field < end; field++)
        if (field->number == number) return field;
    return NULL;
}

static int read_list(Input content, const Layout *layout, uint64_t number, uint64_t *listed) {
    int list = 0;
    while (list < LISTS && layout->lists[list] != number) list++;
    for (uint64_t named; list < LISTS && content.at < content.end;) {
        if (!read_varint(&content, 4, &named)) return 0;
        const Field *field = field_numbered(layout, named);
        if (field != NULL) listed[list] |= bit(field->place);
    }
    return list < LISTS;
}

static inline int read_fields(Input in, const Layout *layout, PyObject **values, uint64_t *listed) {
    while (in.at < in.end) {
        uint64_t tag, bits;
        Input content = {in.at, in.at};
        if (!read_varint(&in, 5, &tag) || tag < 8 || tag > UINT32_MAX || !read_raw(&in, tag & 7, &bits, &content)) return 0;
        const Field *field = field_numbered(layout, tag >> 3);
        if (field == NULL) {
            if (layout->kind == MODEL && tag >> 3 >= FIRST_LIST && tag >> 3 <= LAST_LIST &&
                ((tag & 7) != DELIMITED || !read_list(content, layout, tag >> 3, listed)))
                return 0;
        } else if ((tag & 7) == field->wire) {
            if (!store(&values[field->place], field, bits, content)) return 0;
        } else if ((tag & 7) == DELIMITED && field->flags & REPEATED) {
            for (Input item = content; content.at < content.end;)
                if (!read_raw(&content, field->wire, &bits, &item) || !store(&values[field->place], field, bits, item)) return 0;
        } else
            return 0;
    }
    return 1;
}

/* Give an absent field its value, and add it to `unset` if a model does not count it as set. */
static inline int complete(PyObject **value, const Field *field, const uint64_t *listed, uint64_t *unset) {
    uint64_t own = bit(field->place);
    unsigned flags = field->flags;
    if (listed[UNSET_LIST] & own) {
        if (!(flags & OPTIONAL) || listed[SET_LIST] & own || (*value != NULL && !is_default(field, *value))) return 0;
        Py_CLEAR(*value);
    }
    if (*value == NULL) {
        if (flags & OPTIONAL && !(listed[SET_LIST] & own && flags & (NULLABLE | REPEATED))) *unset |= own;
        if (flags & REPEATED)
            *value = flags & MAP ? PyDict_New() : PyList_New(0);
        else if (!(flags & PRESENCE))
            *value = value_of(field, 0, (Input){(const unsigned char *)field, (const unsigned char *)field});
        else if (listed[ZERO_LIST] & own)
            return 0;
        else if (flags & KNOWN_DEFAULT)
            *value = Py_NewRef(field->default_value);
        else if (field->absent != NULL)
            *value = PyObject_CallNoArgs(field->absent);
    }
    if (*value != NULL && field->check_list != NULL) Py_SETREF(*value, PyObject_CallOneArg(field->check_list, *value));
    return *value != NULL;
}

static PyObject *read_message(Input in, const Layout *layout) {
    const Shape *shape = &layout->shape;
    PyObject *values[MAX_FIELDS], *record = NULL;
    uint64_t listed[LISTS] = {0}, unset = 0;
    memset(values, 0, (size_t)shape->count * sizeof *values);
    int fits = read_fields(in, layout, values, listed);
    for (const Field *field = layout->fields; fits && field < layout->fields + shape->count; field++)
        fits = complete(&values[field->place], field, listed, &unset);
    if (fits)
        record = layout->kind == WRAPPER ? Py_NewRef(values[0])
                 : layout->kind == TUPLE ? PyTuple_New(shape->count)
                                         : PyBaseObject_Type.tp_new(shape->cls, no_arguments, NULL);
    for (Py_ssize_t i = 0; i < shape->count; i++) {
        if (record != NULL && layout->kind == TUPLE)
            PyTuple_SET_ITEM(record, i, Py_NewRef(values[i]));
        else if (record != NULL && layout->kind != WRAPPER && PyObject_GenericSetAttr(record, shape->names[i], values[i]) < 0)
            Py_CLEAR(record);
        Py_XDECREF(values[i]);
    }
    if (record != NULL && shape->state != NULL && add_state(record, shape, unset) < 0) Py_CLEAR(record);
    return record;
}

/* The interface to Python */

static PyObject *result_or_fallback(PyObject *result, PyObject *otherwise, PyObject *argument) {
    if (result != NULL || (PyErr_Occurred() && !PyErr_ExceptionMatches(PyExc_Exception))) return result;
    PyErr_Clear();
    return PyObject_CallOneArg(otherwise, argument);
}

/* Takes (layout, otherwise, value). */
static PyObject *encode_message(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    if (count != 3 || Py_TYPE(given[0]) != &Layout_Type) return PyErr_Format(PyExc_TypeError, "an encoder takes one value");
    Writer out = {.bytes = PyBytes_FromStringAndSize(NULL, FIRST_ROOM), .room = FIRST_ROOM};
    if (out.bytes == NULL) return NULL;
    out.start = PyBytes_AS_STRING(out.bytes);
    if (!put_message(&out, (Layout *)given[0], given[2]) || _PyBytes_Resize(&out.bytes, (Py_ssize_t)out.size) < 0) Py_CLEAR(out.bytes);
    return result_or_fallback(out.bytes, given[1], given[2]);
}

/* Takes (layout, otherwise, unchecked, check, data). Data of more than `unchecked` bytes must pass `check` first. */
static PyObject *decode_message(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    if (count != 5 || Py_TYPE(given[0]) != &Layout_Type) return PyErr_Format(PyExc_TypeError, "a decoder takes one message");
    PyObject *data = given[4], *value = NULL;
    if (PyBytes_CheckExact(data)) {
        const unsigned char *start = (const unsigned char *)PyBytes_AS_STRING(data);
        Py_ssize_t size = PyBytes_GET_SIZE(data);
        if (size > PyLong_AsSsize_t(given[2]) && done(PyObject_CallOneArg(given[3], data)) < 0) return NULL;
        value = read_message((Input){start, start + size}, (Layout *)given[0]);
    }
    return result_or_fallback(value, given[1], data);
}

static int field_read(Field *field, PyObject *from, Py_ssize_t count) {
    PyObject *message, **optional[] = {&field->write, &field->read, &field->check_list, &field->absent, &field->text_class};
    if (!PyArg_ParseTuple(from, "IIIIOOOOOOO", &field->number, &field->type, &field->place, &field->flags, &message, optional[0],
                          optional[1], optional[2], optional[3], &field->default_value, optional[4]))
        return -1;
    for (int i = 0; i < 5; i++)
        if (*optional[i] == Py_None) *optional[i] = NULL;
    unsigned type = field->type;
    field->message = Py_TYPE(message) == &Layout_Type ? (Layout *)message : NULL;
    field->wire = type == P_DOUBLE ? FIXED64 : type == P_FLOAT ? FIXED32 : type >= P_STRING && type <= P_BYTES ? DELIMITED : VARINT;
    int is_message = field->message != NULL || field->flags & TIMESTAMP_FIELD;
    int has_entry = field->message != NULL && field->message->shape.count == 2;
    if (field->place < count && (type == P_MESSAGE) == is_message && (has_entry || !(field->flags & MAP))) return 0;
    PyErr_SetString(PyExc_TypeError, "a field has an invalid position or type");
    return -1;
}

/* Load the objects that this codec needs. A program without gRPC never does. */
static int load_constants(void) {
    if (PyDateTimeAPI == NULL) PyDateTime_IMPORT;
    if (PyDateTimeAPI == NULL) return -1;
    if (int_name == NULL && (int_name = PyUnicode_InternFromString("int")) == NULL) return -1;
    if (utcoffset_name == NULL && (utcoffset_name = PyUnicode_InternFromString("utcoffset")) == NULL) return -1;
    return sixty_four == NULL && (sixty_four = PyLong_FromLong(64)) == NULL ? -1 : 0;
}

/* Takes (kind, shape, fields, list numbers, is described). */
static PyObject *layout_new(PyTypeObject *type, PyObject *args, PyObject *keywords) {
    PyObject *shape, *fields;
    if (load_constants() < 0) return NULL;
    Layout *self = (Layout *)type->tp_alloc(type, 0);
    if (self == NULL) return NULL;
    self->given = Py_NewRef(args);
    int status = PyArg_ParseTuple(args, "iO!O!(III)p", &self->kind, &PyTuple_Type, &shape, &PyTuple_Type, &fields,
                                  &self->lists[0], &self->lists[1], &self->lists[2], &self->is_described)
                     ? shape_read(&self->shape, shape)
                     : -1;
    Py_ssize_t count = self->shape.count;
    if (status == 0 && (self->fields = PyMem_Calloc((size_t)count + 1, sizeof(Field))) == NULL) status = done(PyErr_NoMemory());
    for (Py_ssize_t i = 0; status == 0 && i < count; i++) {
        PyObject *field = PyTuple_GetItem(fields, i);
        status = field == NULL ? -1 : field_read(&self->fields[i], field, count);
    }
    if (status < 0) Py_CLEAR(self);
    return (PyObject *)self;
}

static int layout_traverse(Layout *self, visitproc visit, void *arg) {
    Py_VISIT(self->given);
    return shape_traverse(&self->shape, visit, arg);
}

static void layout_dealloc(Layout *self) {
    PyObject_GC_UnTrack(self);
    shape_free(&self->shape);
    PyMem_Free(self->fields);
    Py_XDECREF(self->given);
    Py_TYPE(self)->tp_free((PyObject *)self);
}

static PyTypeObject Layout_Type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "rpcfw._core.speedups.records.Layout",
    .tp_doc = "Describes a protobuf message and its class.",
    .tp_basicsize = sizeof(Layout),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = layout_new,
    .tp_dealloc = (destructor)layout_dealloc,
    .tp_traverse = (traverseproc)layout_traverse,
};
