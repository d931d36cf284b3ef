/* The optional accelerator: kernels for the bytes of produce and fetch requests.
 *
 * Each kernel has a Python twin, which is the reference. A kernel only ever accepts: for
 * anything else, Python decides and reports the error. The input is untrusted, so every read goes
 * through a Reader, or follows a check of the size.
 */
#define Py_LIMITED_API 0x030E0000
#include <Python.h>
#include <stdint.h>
#include <string.h>

typedef struct {
    const uint8_t *at, *end; /* at <= end */
} Reader;

static inline bool skip(Reader *reader, int64_t count) {
    if (count < 0 || count > reader->end - reader->at) return false;
    reader->at += count;
    return true;
}

/* Reads at most nine bytes, whose 63 bits cannot overflow. Longer numbers are left to Python. */
static inline bool read_varint(Reader *reader, int64_t *number) {
    int64_t bits = 0;
    for (int shift = 0; shift < 63 && reader->at < reader->end; shift += 7) {
        uint8_t byte = *reader->at++;
        bits |= (int64_t)(byte & 127) << shift;
        if (byte < 128) {
            *number = bits;
            return true;
        }
    }
    return false;
}

static inline bool read_zigzag(Reader *reader, int64_t *number) {
    if (!read_varint(reader, number)) return false;
    *number = (*number >> 1) ^ -(*number & 1);
    return true;
}

/* Big-endian numbers of `size` bytes. */
static inline uint64_t load(const uint8_t *at, int size) {
    uint64_t number = 0;
    while (size--) number = number << 8 | *at++;
    return number;
}

static inline void store(uint8_t *at, int size, uint64_t number) {
    for (; size--; number >>= 8) at[size] = (uint8_t)number;
}

/* Appends a new reference to a list; false if that fails, or if it is nullptr. */
static bool append_new(PyObject *list, PyObject *item) {
    bool done = item && PyList_Append(list, item) == 0;
    Py_XDECREF(item);
    return done;
}

/* --- check_records: see _validation.py --- */

static inline bool skip_bytes(Reader *reader, bool nullable) {
    int64_t size;
    return read_zigzag(reader, &size) && ((nullable && size == -1) || skip(reader, size));
}

static bool check_record(Reader *batch, int64_t offset_delta, int64_t *timestamp_delta) {
    int64_t size, found_delta, headers;
    if (!read_zigzag(batch, &size)) return false;
    const uint8_t *start = batch->at;
    if (!skip(batch, size)) return false;

    Reader record = {start, batch->at};
    if (!skip(&record, 1) /* the attributes */ || !read_zigzag(&record, timestamp_delta)) return false;
    if (!read_zigzag(&record, &found_delta) || found_delta != offset_delta) return false;
    if (!skip_bytes(&record, true) /* the key */ || !skip_bytes(&record, true)) return false;
    if (!read_zigzag(&record, &headers) || headers < 0) return false;
    while (headers--) {
        if (!skip_bytes(&record, false) /* the name */ || !skip_bytes(&record, true)) return false;
    }
    return record.at == record.end;
}

static bool check_section(Reader batch, int64_t count, int64_t *largest) {
    *largest = INT64_MIN;
    for (int64_t delta, index = 0; index < count; index++) {
        if (!check_record(&batch, index, &delta)) return false;
        if (delta > *largest) *largest = delta;
    }
    return batch.at == batch.end;
}

static PyObject *check_records(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Py_buffer data;
    Py_ssize_t count, start;
    if (!PyArg_ParseTuple(arguments, "y*nn", &data, &count, &start)) return nullptr;

    int64_t largest = 0;
    bool valid = count > 0 && data.len > 0;
    if (valid) {
        Reader batch = {data.buf, (const uint8_t *)data.buf + data.len};
        valid = skip(&batch, start) && check_section(batch, count, &largest);
    }
    PyBuffer_Release(&data);
    return valid ? PyLong_FromLongLong(largest) : Py_NewRef(Py_None);
}

/* --- wrap_regular: see _stored.py. The layouts are in _record_batch.py and header.py. --- */

enum { STORED_HEADER_BYTES = 78, KAFKA_HEADER_BYTES = 61, KAFKA_LENGTH_FROM = 12 };
enum { TRANSACTIONAL = 16, CODEC_MAX = 4, RECORDS_MAX = 1000000 };

static bool checksum(PyObject *function, const uint8_t *at, Py_ssize_t size, uint64_t *sum) {
    PyObject *view = PyMemoryView_FromMemory((char *)at, size, PyBUF_READ);
    PyObject *found = view ? PyObject_CallFunctionObjArgs(function, view, nullptr) : nullptr;
    *sum = found ? PyLong_AsUnsignedLongLong(found) : 0;
    Py_XDECREF(view);
    Py_XDECREF(found);
    return !PyErr_Occurred();
}

static bool is_regular(const uint8_t *in, Py_ssize_t size, bool check_inside) {
    if (size <= KAFKA_HEADER_BYTES || size > INT32_MAX - STORED_HEADER_BYTES) return false;
    uint64_t codec = load(in + 21, 2) & ~(uint64_t)TRANSACTIONAL, count = load(in + 57, 4);
    int64_t base_ms = (int64_t)load(in + 27, 8), max_ms = (int64_t)load(in + 35, 8), largest;
    if (load(in + 8, 4) + 12 != (uint64_t)size || in[16] != 2 || codec > CODEC_MAX) return false;
    if (count != load(in + 23, 4) + 1 || count > RECORDS_MAX) return false;
    if (base_ms < 0 || max_ms < base_ms) return false;
    if (codec || !check_inside) return true;
    Reader records = {in + KAFKA_HEADER_BYTES, in + size};
    return check_section(records, (int64_t)count, &largest) && largest == max_ms - base_ms;
}

static void write_stored(uint8_t *out, Py_ssize_t size, const uint8_t *in) {
    memset(out, 0, STORED_HEADER_BYTES);
    memcpy(out, in, 8);          /* base offset */
    memcpy(out + 8, in + 12, 4); /* leader epoch */
    store(out + 20, 4, (uint64_t)size);
    out[24] = 2;                             /* magic */
    out[25] = in[22] & 7;                    /* codec */
    out[27] = (in[22] & TRANSACTIONAL) != 0; /* flags */
    memcpy(out + 28, in + 57, 4);            /* record count */
    memcpy(out + 32, in + 23, 4);            /* last offset delta */
    memcpy(out + 40, in + 27, 24);           /* timestamps, producer id */
    memcpy(out + 64, in + 53, 4);            /* base sequence */
    memcpy(out + 68, in + 51, 2);            /* producer epoch */
    memcpy(out + 72, in + 21, 2);            /* attributes */
    memcpy(out + 74, in + 17, 4);            /* CRC32C */
    memcpy(out + STORED_HEADER_BYTES, in + KAFKA_HEADER_BYTES, (size_t)(size - STORED_HEADER_BYTES));
}

/* Py_BuildValue would take longer to parse its format than to build the fields. */
static PyObject *read_header(PyObject *new_header, const uint8_t *at) {
    const int64_t numbers[] = {
        (int64_t)load(at, 8), (int32_t)load(at + 8, 4), 0 /* the unsigned checksum */,
        (int32_t)load(at + 20, 4), at[24], at[25], at[27], (int32_t)load(at + 28, 4),
        (int32_t)load(at + 32, 4), 0, (int64_t)load(at + 40, 8), (int64_t)load(at + 48, 8),
        (int64_t)load(at + 56, 8), (int32_t)load(at + 64, 4), (int16_t)load(at + 68, 2), 0};
    enum { COUNT = sizeof numbers / sizeof *numbers, CHECKSUM = 2 };
    PyObject *fields = PyTuple_New(COUNT);
    for (int index = 0; fields && index < COUNT; index++) {
        PyObject *field = index == CHECKSUM ? PyLong_FromUnsignedLongLong(load(at + 12, 8))
                                            : PyLong_FromLongLong(numbers[index]);
        if (!field || PyTuple_SetItem(fields, index, field) < 0) Py_CLEAR(fields);
    }
    PyObject *header = fields ? PyObject_CallFunctionObjArgs(new_header, fields, nullptr) : nullptr;
    Py_XDECREF(fields);
    return header;
}

static PyObject *wrap_regular(PyObject *Py_UNUSED(module), PyObject *arguments) {
    PyObject *crc32c, *xxh3, *new_header, *stored = nullptr, *result = nullptr;
    Py_buffer batch;
    Py_ssize_t bytes_max;
    int check_inside;
    if (!PyArg_ParseTuple(arguments, "OOOy*pn", &crc32c, &xxh3, &new_header, &batch, &check_inside,
                          &bytes_max)) return nullptr;

    const uint8_t *in = batch.buf;
    Py_ssize_t size = batch.len - KAFKA_HEADER_BYTES + STORED_HEADER_BYTES;
    uint64_t sum;
    if (batch.len <= bytes_max && is_regular(in, batch.len, check_inside)
        && checksum(crc32c, in + 21, batch.len - 21, &sum) && sum == load(in + 17, 4)
        && (stored = PyBytes_FromStringAndSize(nullptr, size))) {
        uint8_t *out = (uint8_t *)PyBytes_AsString(stored);
        write_stored(out, size, in);
        if (checksum(xxh3, out + 20, size - 20, &sum)) {
            store(out + 12, 8, sum);
            result = Py_BuildValue("NO", read_header(new_header, out), stored);
        }
    }
    Py_XDECREF(stored);
    PyBuffer_Release(&batch);
    return result || PyErr_Occurred() ? result : Py_NewRef(Py_None);
}

/* --- split_produce and join_produced: see _produce.py --- */

typedef struct {
    Reader reader;
    const uint8_t *start, *copied; /* the frame, and the first byte that the outline lacks */
    PyObject *view, *batches, *outline;
} Request;

/* A compact length is one more than the count. Unusually long encodings are left to Python. */
static bool read_length(Reader *reader, int64_t *count) {
    const uint8_t *start = reader->at;
    return read_varint(reader, count) && reader->at - start <= 4 && --*count >= 0;
}

static bool skip_empty_tags(Reader *reader) { return skip(reader, 1) && !reader->at[-1]; }

static bool extend_outline(Request *request) {
    Py_ssize_t size = request->reader.at - request->copied;
    return append_new(request->outline, PyBytes_FromStringAndSize((const char *)request->copied, size));
}

static bool split_partition(Request *request, PyObject *topic) {
    Reader *reader = &request->reader;
    int64_t size;
    if (!skip(reader, 4) || !extend_outline(request)) return false;
    int32_t partition = (int32_t)load(reader->at - 4, 4);
    if (!read_length(reader, &size)) return false;
    Py_ssize_t from = reader->at - request->start;
    if (!skip(reader, size) || !skip_empty_tags(reader)) return false;
    request->copied = reader->at;
    PyObject *records = PySequence_GetSlice(request->view, from, from + (Py_ssize_t)size);
    return append_new(request->batches, Py_BuildValue("OiN", topic, partition, records));
}

static bool split_topic(Request *request, bool has_id, Py_ssize_t *entries_left) {
    Reader *reader = &request->reader;
    int64_t size = 16, count;
    if (!has_id && !read_length(reader, &size)) return false;
    const char *name = (const char *)reader->at;
    if (!skip(reader, size) || !read_length(reader, &count) || count >= *entries_left) return false;
    *entries_left -= (Py_ssize_t)count + 1;
    PyObject *topic = Py_BuildValue(has_id ? "y#" : "s#", name, (Py_ssize_t)size);
    bool valid = topic != nullptr;
    while (valid && count--) valid = split_partition(request, topic);
    Py_XDECREF(topic);
    return valid && skip_empty_tags(reader);
}

static bool split_topics(Request *request, Py_ssize_t at, bool has_ids, Py_ssize_t entries_left) {
    char head[5] = {0}; /* the correlation id, and no tagged fields */
    int64_t count;
    if (at < 8 || !skip(&request->reader, at)) return false;
    request->copied = request->reader.at;
    memcpy(head, request->start + 4, 4);
    if (!append_new(request->outline, PyBytes_FromStringAndSize(head, sizeof head))) return false;
    if (!read_length(&request->reader, &count)) return false;
    while (count--) {
        if (!split_topic(request, has_ids, &entries_left)) return false;
    }
    return extend_outline(request) && skip_empty_tags(&request->reader);
}

static PyObject *split_produce(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Py_buffer frame;
    Py_ssize_t at, entries_max;
    int has_ids;
    if (!PyArg_ParseTuple(arguments, "y*npn", &frame, &at, &has_ids, &entries_max)) return nullptr;

    const uint8_t *start = frame.buf;
    Request request = {.reader = {start, start + frame.len}, .start = start};
    bool valid = (request.view = PyMemoryView_FromObject(frame.obj))
                 && (request.batches = PyList_New(0)) && (request.outline = PyList_New(0))
                 && split_topics(&request, at, has_ids, entries_max);
    PyObject *result = valid ? PyTuple_Pack(2, request.batches, request.outline) : nullptr;
    Py_XDECREF(request.view);
    Py_XDECREF(request.batches);
    Py_XDECREF(request.outline);
    PyBuffer_Release(&frame);
    if (!result && !PyErr_Occurred()) PyErr_SetString(PyExc_ValueError, "an irregular request");
    return result;
}

static bool extend(PyObject *array, const void *data, Py_ssize_t size) {
    Py_ssize_t used = PyByteArray_Size(array);
    if (PyByteArray_Resize(array, used + size) < 0) return false;
    memcpy(PyByteArray_AsString(array) + used, data, (size_t)size);
    return true;
}

static bool extend_by_item(PyObject *array, PyObject *outline, Py_ssize_t index) {
    PyObject *item = PySequence_GetItem(outline, index);
    char *data;
    Py_ssize_t size;
    bool done = item && PyBytes_AsStringAndSize(item, &data, &size) == 0 && extend(array, data, size);
    Py_XDECREF(item);
    return done;
}

static bool extend_by_result(PyObject *array, PyObject *result, size_t size) {
    uint8_t packed[26] = {0}; /* no error code, then the result's last three numbers */
    for (int index = 0; index < 3; index++) {
        PyObject *number = PySequence_GetItem(result, index - 3);
        if (number) store(packed + 2 + 8 * index, 8, (uint64_t)PyLong_AsLongLong(number));
        Py_XDECREF(number);
        if (PyErr_Occurred()) return false;
    }
    return extend(array, packed, (Py_ssize_t)(size < sizeof packed ? size : sizeof packed));
}

static PyObject *join_produced(PyObject *Py_UNUSED(module), PyObject *arguments) {
    PyObject *outline, *results, *array = nullptr, *frame = nullptr;
    const char *result_end, *end;
    Py_ssize_t result_bytes, result_end_bytes, end_bytes;
    if (!PyArg_ParseTuple(arguments, "OOny#y#", &outline, &results, &result_bytes, &result_end,
                          &result_end_bytes, &end, &end_bytes)) return nullptr;

    bool valid = (results = PySequence_Tuple(results))
                 && (array = PyByteArray_FromStringAndSize(nullptr, 4)) && extend_by_item(array, outline, 0);
    for (Py_ssize_t index = 0; valid && index < PyTuple_Size(results); index++) {
        valid = extend_by_item(array, outline, index + 1)
                && extend_by_result(array, PyTuple_GetItem(results, index), (size_t)result_bytes)
                && extend(array, result_end, result_end_bytes);
    }
    if (valid && extend_by_item(array, outline, -1) && extend(array, end, end_bytes)) {
        store((uint8_t *)PyByteArray_AsString(array), 4, (uint64_t)PyByteArray_Size(array) - 4);
        frame = PyBytes_FromObject(array);
    }
    Py_XDECREF(results);
    Py_XDECREF(array);
    return frame;
}

/* --- restore_batches: see _restoring.py --- */

/* The length of the whole stored Kafka batch that begins at `at`; 0 for anything else. */
static Py_ssize_t stored_length(const uint8_t *at, Py_ssize_t left) {
    if (left <= STORED_HEADER_BYTES || at[24] != 2 /* the magic */) return 0;
    int64_t length = (int64_t)at[20] << 24 | at[21] << 16 | at[22] << 8 | at[23];
    return length > STORED_HEADER_BYTES && length <= left ? (Py_ssize_t)length : 0;
}

/* Writes Kafka's header, except for its checksum and attributes. */
static void restore_header(uint8_t *to, const uint8_t *from, size_t records_bytes) {
    size_t counted = records_bytes + KAFKA_HEADER_BYTES - KAFKA_LENGTH_FROM;
    memcpy(to, from, 8); /* the base offset */
    for (int index = 0; index < 4; index++) to[11 - index] = (uint8_t)(counted >> 8 * index);
    memcpy(to + 12, from + 8, 4);   /* the leader epoch */
    to[16] = 2;                     /* the magic */
    memcpy(to + 23, from + 32, 4);  /* the last offset delta */
    memcpy(to + 27, from + 40, 24); /* both timestamps, and the producer id */
    memcpy(to + 51, from + 68, 2);  /* the producer epoch */
    memcpy(to + 53, from + 64, 4);  /* the base sequence */
    memcpy(to + 57, from + 28, 4);  /* the record count */
}

static uint8_t *restore_batch(uint8_t *to, const uint8_t *from, Py_ssize_t length) {
    size_t records_bytes = (size_t)length - STORED_HEADER_BYTES;
    restore_header(to, from, records_bytes);
    memcpy(to + 17, from + 74, 4); /* the checksum */
    memcpy(to + 21, from + 72, 2); /* the attributes */
    memcpy(to + KAFKA_HEADER_BYTES, from + STORED_HEADER_BYTES, records_bytes);
    return to + KAFKA_HEADER_BYTES + records_bytes;
}

static PyObject *restore_batches(PyObject *Py_UNUSED(module), PyObject *arguments) {
    const uint8_t *data; /* read twice, so the caller passes immutable bytes */
    Py_ssize_t end, start, length, size = 0;
    if (!PyArg_ParseTuple(arguments, "y#n", &data, &end, &start)) return nullptr;

    Py_ssize_t stop = start;
    while (stop >= 0 && stop < end && (length = stored_length(data + stop, end - stop))) {
        stop += length;
        size += length - STORED_HEADER_BYTES + KAFKA_HEADER_BYTES;
    }
    PyObject *restored = PyBytes_FromStringAndSize(nullptr, size);
    if (!restored) return nullptr;
    uint8_t *to = (uint8_t *)PyBytes_AsString(restored);
    for (Py_ssize_t at = start; at < stop; at += length) {
        length = stored_length(data + at, end - at);
        to = restore_batch(to, data + at, length);
    }
    return Py_BuildValue("Nn", restored, stop);
}

/* --- translate_batches: see _translating.py. The columns are msgpack: see columns.py. --- */

typedef enum { INVALID, NIL, INTEGER, BINARY, TEXT, ARRAY } Kind;
enum { VALUES, KEYS, DELTAS, HEADERS, OFFSETS, COLUMNS };
enum { NATIVE_HEADER_BYTES = 72, FLAT_HEADERS_MAX = 2000, THINNED = 8, LENGTH_BYTES_MAX = 5 };
enum { RECORD_GROWTH_MAX = 24 }; /* no length grows, so only a record's own numbers add bytes */

/* Reads an item, but not the entries of an array. `number` gets its value or its length. */
static inline Kind read_item(Reader *reader, int64_t *number) {
    if (!skip(reader, 1)) return INVALID;
    uint8_t tag = reader->at[-1];
    Kind kind = tag < 0x80 || tag >= 0xe0 ? INTEGER : tag >> 4 == 9 ? ARRAY : tag >> 5 == 5 ? TEXT : INVALID;
    int size = 0;
    *number = tag == 0xc0 ? -1 : kind == INTEGER ? (int8_t)tag : tag & (kind == TEXT ? 31 : 15);
    if (tag == 0xc0) return NIL;
    if (tag >= 0xc4 && tag <= 0xc6) kind = BINARY, size = 1 << (tag - 0xc4);
    else if (tag >= 0xcc && tag <= 0xd3) kind = INTEGER, size = 1 << (tag & 3);
    else if (tag >= 0xd9 && tag <= 0xdb) kind = TEXT, size = 1 << (tag - 0xd9);
    else if (tag == 0xdc || tag == 0xdd) kind = ARRAY, size = 2 << (tag & 1);
    if (size) {
        if (!skip(reader, size)) return INVALID;
        uint64_t bits = load(reader->at - size, size), sign = (uint64_t)1 << (8 * size - 1);
        bool is_signed = tag >= 0xd0 && tag <= 0xd3;
        if (!is_signed && bits > INT64_MAX) return INVALID;
        *number = (int64_t)(is_signed ? (bits ^ sign) - sign : bits);
    }
    return (kind == BINARY || kind == TEXT) && !skip(reader, *number) ? INVALID : kind;
}

/* Finds the entries of each column; `at` is nullptr for an absent one. */
static bool find_columns(Reader reader, int64_t count, Reader *columns) {
    int64_t number;
    if (read_item(&reader, &number) != ARRAY || number != COLUMNS) return false;
    for (int index = 0; index < COLUMNS; index++) {
        Kind kind = read_item(&reader, &number);
        if (kind == ARRAY ? number != count : kind != NIL || index == VALUES) return false;
        columns[index] = (Reader){kind == ARRAY ? reader.at : nullptr, reader.end};
        for (int64_t left = kind == ARRAY ? count : 0; left; left--) {
            if (!(kind = read_item(&reader, &number)) || (kind == ARRAY && number > FLAT_HEADERS_MAX)) return false;
            if (kind == ARRAY) left += number;
        }
    }
    return reader.at == reader.end;
}

static inline uint8_t *write_zigzag(uint8_t *to, int64_t number) {
    uint64_t bits = number < 0 ? ~((uint64_t)number << 1) : (uint64_t)number << 1;
    for (; bits > 127; bits >>= 7) *to++ = (uint8_t)(bits | 128);
    *to++ = (uint8_t)bits;
    return to;
}

/* Copies bytes, nil or a name. Names beyond ASCII are left to Python. */
static inline bool copy_field(uint8_t **to, Reader *column, Kind expected) {
    int64_t size = -1;
    Kind kind = column->at ? read_item(column, &size) : NIL;
    if (kind != expected && (kind != NIL || expected == TEXT)) return false;
    *to = write_zigzag(*to, size);
    if (size <= 0) return true;
    for (int64_t index = 1; kind == TEXT && index <= size; index++) {
        if (column->at[-index] > 127) return false;
    }
    *to = (uint8_t *)memcpy(*to, column->at - size, (size_t)size) + size;
    return true;
}

/* `offset` holds the offset delta of the record before, and receives this record's. */
static bool write_record(uint8_t **at, Reader *columns, int64_t *offset) {
    uint8_t *start = *at + LENGTH_BYTES_MAX, *to = start;
    int64_t delta = 0, before = (*offset)++, count = -1, limit = (int64_t)1 << 62;
    if (columns[DELTAS].at && read_item(columns + DELTAS, &delta) != INTEGER) return false;
    if (columns[OFFSETS].at && read_item(columns + OFFSETS, offset) != INTEGER) return false;
    if (delta < -limit || delta > limit || *offset <= before || *offset > INT32_MAX) return false;
    *to++ = 0; /* the attributes */
    to = write_zigzag(write_zigzag(to, delta), *offset);
    if (!copy_field(&to, columns + KEYS, BINARY) || !copy_field(&to, columns + VALUES, BINARY)) return false;
    Kind kind = columns[HEADERS].at ? read_item(columns + HEADERS, &count) : NIL;
    if (kind != NIL && (kind != ARRAY || count & 1)) return false;
    for (to = write_zigzag(to, count /= 2); count; count--) {
        if (!copy_field(&to, columns + HEADERS, TEXT) || !copy_field(&to, columns + HEADERS, BINARY)) return false;
    }
    *at = (uint8_t *)memmove(write_zigzag(*at, to - start), start, (size_t)(to - start)) + (to - start);
    return true;
}

/* The length of the whole uncompressed native batch of records at `at`; 0 for anything else. */
static Py_ssize_t native_length(const uint8_t *at, Py_ssize_t left) {
    if (left <= NATIVE_HEADER_BYTES || load(at + 24, 3) != 1 << 16 /* magic 1, codec 0 */) return 0;
    uint64_t length = load(at + 20, 4), count = load(at + 28, 4);
    bool valid = !(at[27] & ~(1 | 4 | THINNED)) && !load(at + 70, 2) && at[32] < 128 && length < 1 << 30
                 && length <= (uint64_t)left && length == load(at + 36, 4) + NATIVE_HEADER_BYTES;
    return valid && count && count <= RECORDS_MAX && count < length ? (Py_ssize_t)length : 0;
}

/* Returns the end of the translated batch, which still lacks its checksum; nullptr if it is irregular. */
static uint8_t *translate_batch(uint8_t *start, const uint8_t *from, Py_ssize_t length) {
    Reader columns[COLUMNS];
    int64_t count = (int64_t)load(from + 28, 4), last = (int64_t)load(from + 32, 4), offset = -1;
    bool is_thinned = from[27] & THINNED;
    uint8_t *to = start + KAFKA_HEADER_BYTES;
    if (!find_columns((Reader){from + NATIVE_HEADER_BYTES, from + length}, count, columns)) return nullptr;
    for (int64_t index = 0; index < count; index++) {
        if (!write_record(&to, columns, &offset) || (!index && offset && !is_thinned)) return nullptr;
    }
    restore_header(start, from, (size_t)(to - start - KAFKA_HEADER_BYTES));
    store(start + 21, 2, (from[27] & 1 ? TRANSACTIONAL : 0) | (from[27] & 4 ? 8 /* append time */ : 0));
    return offset == last || (is_thinned && offset < last) ? to : nullptr;
}

static PyObject *translate_batches(PyObject *Py_UNUSED(module), PyObject *arguments) {
    PyObject *crc32c;
    const uint8_t *data; /* read twice, so the caller passes immutable bytes */
    uint8_t *output = nullptr, *end;
    Py_ssize_t size, at, length, used = 0, capacity = 0;
    long long budget;
    unsigned short record_cost;
    uint64_t sum;
    if (!PyArg_ParseTuple(arguments, "Oy#nLH", &crc32c, &data, &size, &at, &budget, &record_cost)) return nullptr;

    for (; budget > 0 && at >= 0 && at < size && (length = native_length(data + at, size - at)); at += length) {
        Py_ssize_t count = (Py_ssize_t)load(data + at + 28, 4), needed = length + count * RECORD_GROWTH_MAX;
        if (needed > capacity - used) {
            if (!(end = PyMem_Realloc(output, (size_t)needed + 2 * (size_t)used))) break;
            output = end, capacity = needed + 2 * used;
        }
        if (!(end = translate_batch(output + used, data + at, length))) break;
        if (!checksum(crc32c, output + used + 21, end - output - used - 21, &sum)) break;
        store(output + used + 17, 4, sum);
        used = end - output;
        budget -= length - NATIVE_HEADER_BYTES + (long long)count * record_cost;
    }
    PyObject *result = PyErr_Occurred() ? nullptr : Py_BuildValue("y#nL", used ? (char *)output : "", used, at, budget);
    PyMem_Free(output);
    return result;
}

/* --- convert_rows: see _wire/decoder.py --- */

/* A column is (type, low, high). Of nested lists, only empty ones are accepted. */
static PyObject *convert_field(PyObject *field, PyObject *column) {
    if (!field || (PyObject *)Py_TYPE(field) != PyTuple_GetItem(column, 0)) return nullptr;
    if (PyList_CheckExact(field)) return PyList_Size(field) ? nullptr : PyTuple_New(0);
    bool valid = !PyLong_CheckExact(field)
                 || (PyObject_RichCompareBool(field, PyTuple_GetItem(column, 1), Py_GE) > 0
                     && PyObject_RichCompareBool(field, PyTuple_GetItem(column, 2), Py_LE) > 0);
    return valid ? Py_NewRef(field) : nullptr;
}

static PyObject *convert_rows(PyObject *Py_UNUSED(module), PyObject *arguments) {
    PyObject *rows, *columns, *new_row;
    if (!PyArg_ParseTuple(arguments, "O!O!O", &PyList_Type, &rows, &PyTuple_Type, &columns, &new_row)) return nullptr;
    PyObject *result = PyList_New(0);
    for (Py_ssize_t index = 0, width = PyTuple_Size(columns); result && index < PyList_Size(rows); index++) {
        PyObject *row = PyList_GetItem(rows, index);
        PyObject *fields = PyList_CheckExact(row) && PyList_Size(row) == width ? PyTuple_New(width) : nullptr;
        for (Py_ssize_t at = 0; fields && at < width; at++) {
            PyObject *field = convert_field(PyList_GetItem(row, at), PyTuple_GetItem(columns, at));
            if (!field || PyTuple_SetItem(fields, at, field) < 0) Py_CLEAR(fields);
        }
        if (!fields || !append_new(result, PyObject_CallFunctionObjArgs(new_row, fields, nullptr))) Py_CLEAR(result);
        Py_XDECREF(fields);
    }
    return result || PyErr_Occurred() ? result : Py_NewRef(Py_None);
}

/* --- split_fetch: see _fetch.py --- */

static bool read_count(Reader *reader, int version, int size, int64_t *count) {
    const uint8_t *start = reader->at;
    if (version >= 12) return read_length(reader, count) && reader->at - start <= 2 && reader->at[-1];
    return skip(reader, size) && *start < 128 && (*count = (int64_t)load(start, size)) >= 0;
}

static PyObject *split_fetch(PyObject *Py_UNUSED(module), PyObject *arguments) {
    const uint8_t *data, *key, *rows;
    Py_ssize_t end, at, left;
    int version, row_bytes;
    int64_t topic_count = 0, size = 16, count;
    if (!PyArg_ParseTuple(arguments, "y#niin", &data, &end, &at, &version, &row_bytes, &left)) return nullptr;
    Reader reader = {data, data + end};
    PyObject *topics = PyList_New(0);
    bool valid = topics && skip(&reader, at) && read_count(&reader, version, 4, &topic_count);
    for (const uint8_t *head = reader.at; valid && topic_count--; head = reader.at)
        valid = (version >= 13 || read_count(&reader, version, 2, &size)) && (key = reader.at)
                && skip(&reader, size) && read_count(&reader, version, 4, &count) && (rows = reader.at)
                && count && skip(&reader, count * row_bytes) && (left -= (Py_ssize_t)count + 1) >= 0
                && append_new(topics, Py_BuildValue("y#y#iy#", key, (Py_ssize_t)size, head, rows - head,
                                                    (int)count, rows, reader.at - rows))
                && (version < 12 || skip_empty_tags(&reader));
    if (valid) return Py_BuildValue("Ny#", topics, reader.at, reader.end - reader.at);
    Py_XDECREF(topics);
    return PyErr_Occurred() ? nullptr : Py_NewRef(Py_None);
}

/* --- split_frames: see _frames.py --- */

static PyObject *split_frames(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Py_buffer data;
    double bytes_max; /* any number */
    if (!PyArg_ParseTuple(arguments, "y*d", &data, &bytes_max)) return nullptr;
    PyObject *frames = PyList_New(0);
    const uint8_t *at = data.buf;
    Py_ssize_t left = data.len, size;
    while (frames && left >= 4 && (size = (int32_t)load(at, 4)) >= 4) {
        if (size > left - 4 || (double)size > bytes_max) break;
        if (!append_new(frames, PyBytes_FromStringAndSize((const char *)at + 4, size))) Py_CLEAR(frames);
        at += 4 + size;
        left -= 4 + size;
    }
    PyBuffer_Release(&data);
    return Py_BuildValue("Nn", frames, left);
}

static PyMethodDef methods[] = {
    {"split_frames", split_frames, METH_VARARGS, "The whole frames, and the size of the rest."},
    {"split_fetch", split_fetch, METH_VARARGS, "A request's topics and the rest, or None."},
    {"convert_rows", convert_rows, METH_VARARGS, "A message's list of flat structures, or None."},
    {"restore_batches", restore_batches, METH_VARARGS,
     "restore_batches(stored, start): consecutive batches in Kafka's format, and where they end."},
    {"translate_batches", translate_batches, METH_VARARGS,
     "Consecutive native batches in Kafka's format, where they end, and the remaining budget."},
    {"wrap_regular", wrap_regular, METH_VARARGS, "A batch's stored header and bytes, or None."},
    {"split_produce", split_produce, METH_VARARGS, "A request's batches and response template."},
    {"join_produced", join_produced, METH_VARARGS, "A response from its template and results."},
    {"check_records", check_records, METH_VARARGS,
     "check_records(data, count, start): the largest timestamp delta of valid records, or None."},
    {nullptr, nullptr, 0, nullptr},
};

static PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_speedups", .m_methods = methods};

PyMODINIT_FUNC PyInit__speedups(void) { return PyModuleDef_Init(&module); }
