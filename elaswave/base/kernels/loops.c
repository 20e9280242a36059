/* Inner loops that take numpy several passes, called through ctypes; `in_torch.py` computes the same.

Every result must have the same bits on every machine, with and without vector instructions: no contraction to fused
multiply-adds (see the compiler's flags in pyproject.toml), and float sums keep their order. */

#include <stdint.h>
#include <string.h>

#ifdef WIDE /* compiled for one kind of processor */
#elif defined(__x86_64__) && defined(__GNUC__) && !defined(__clang__)
#define WIDE __attribute__((target_clones("default", "arch=x86-64-v3", "arch=x86-64-v4")))
#else
#define WIDE
#endif

#define LANES 8
#define STATE 3
#define NEAR 2048 /* elements that fit in the cache; a multiple of LANES */

/* Raise this whenever a function's arguments or results change. */
int32_t elaswave_version(void) { return 8; }

/* The value of one unit in fixed-point sums at a scale of 1. */
static const double RESOLUTION = 0x1p-44;

static inline __attribute__((always_inline)) uint32_t add_fixed(const float *restrict values, int64_t *restrict sums,
                                                                int64_t num_elements, double magic, int is_first) {
    int64_t magic_bits;
    memcpy(&magic_bits, &magic, sizeof magic_bits);
    int32_t largest = 0;
    for (int64_t i = 0; i < num_elements; i++) {
        double wide = (double)values[i] + magic;
        int64_t bits;
        int32_t magnitude;
        memcpy(&bits, &wide, sizeof bits);
        memcpy(&magnitude, &values[i], sizeof magnitude);
        magnitude &= 0x7fffffff;
        largest = magnitude > largest ? magnitude : largest;
        sums[i] = (is_first ? 0 : sums[i]) + (bits - magic_bits);
    }
    return (uint32_t)largest;
}

/* Adds `values` to fixed-point `sums`. `magic` is 1.5 * 2**52 units: adding it rounds a value to whole units.

Returns the bits of the largest magnitude as float32; they are above those of infinity if some value is NaN. */
WIDE uint32_t elaswave_add_fixed(const float *restrict values, int64_t *restrict sums, int64_t num_elements,
                                 double magic) {
    return add_fixed(values, sums, num_elements, magic, 0);
}

/* As `elaswave_add_fixed`, for the first values: whatever `sums` had is overwritten. */
WIDE uint32_t elaswave_begin_fixed(const float *restrict values, int64_t *restrict sums, int64_t num_elements,
                                   double magic) {
    return add_fixed(values, sums, num_elements, magic, 1);
}

typedef int64_t loose_sum __attribute__((may_alias));

/* Converts an integer to float64, rounded once, with operations that all vector instruction sets have: its halves
become the last bits of 2**52 and 2**84, which are then subtracted. */
static inline __attribute__((always_inline)) double as_double(int64_t value) {
    uint64_t low = ((uint64_t)value & 0xffffffff) | 0x4330000000000000;
    uint64_t high = ((uint64_t)value >> 32) ^ 0x4530000080000000;
    double of_low, of_high;
    memcpy(&of_low, &low, sizeof low);
    memcpy(&of_high, &high, sizeof high);
    return (of_high - (0x1p84 + 0x1p63 + 0x1p52)) + of_low;
}

static inline __attribute__((always_inline)) void to_float(const loose_sum *sums, float *out, int64_t num_elements,
                                                           double resolution) {
#pragma GCC ivdep
    for (int64_t i = 0; i < num_elements; i++) out[i] = (float)(as_double(sums[i]) * resolution);
}

/* Converts fixed-point sums to float64, then to float32; both arrays may begin at the same address. `resolution` is the
value of one unit, a power of two. */
WIDE void elaswave_to_float(const loose_sum *sums, float *out, int64_t num_elements, double resolution) {
    to_float(sums, out, num_elements, resolution);
}

/* Finds the largest magnitude of each array of `sizes[i]` float32, as bits: see `elaswave_add_fixed`. */
WIDE void elaswave_largest(const int64_t *addresses, const int64_t *sizes, int64_t num_arrays, int32_t *restrict out) {
    for (int64_t array = 0; array < num_arrays; array++) {
        const float *values = (const float *)(intptr_t)addresses[array];
        int32_t largest = 0;
        for (int64_t i = 0; i < sizes[array]; i++) {
            int32_t magnitude;
            memcpy(&magnitude, &values[i], sizeof magnitude);
            magnitude &= 0x7fffffff;
            largest = magnitude > largest ? magnitude : largest;
        }
        out[array] = largest;
    }
}

/* One worker's part of a piece: float32 (width 4) or fixed-point sums (width 8); address 0: none. */
struct part {
    int64_t address, width;
};

static inline __attribute__((always_inline)) void add_part(const struct part *part, int64_t at, int64_t size,
                                                           double magic, int64_t *restrict total) {
    if (part->width == 8) {
        const loose_sum *sums = (const loose_sum *)(intptr_t)part->address + at;
        for (int64_t i = 0; i < size; i++) total[i] += sums[i];
        return;
    }
    const float *values = (const float *)(intptr_t)part->address + at;
    int64_t magic_bits;
    memcpy(&magic_bits, &magic, sizeof magic_bits);
    for (int64_t i = 0; i < size; i++) {
        double wide = (double)values[i] + magic;
        int64_t bits;
        memcpy(&bits, &wide, sizeof bits);
        total[i] += bits - magic_bits;
    }
}

/* Computes means of pieces: adds up the parts of `num_parts` workers, and divides by `weight`.

A piece consists of its number of elements, magic and resolution as above, the address of the output, and its parts. If
magic is 0, the parts are float32 and are added in float32, in order, each times 1 / weight. */
WIDE void elaswave_mean(const int64_t *pieces, int64_t num_pieces, int64_t num_parts, float weight) {
    float inverse = 1.0f / weight;
    for (; num_pieces--; pieces += 4 + 2 * num_parts) {
        const struct part *parts = (const struct part *)(pieces + 4);
        double magic, resolution;
        memcpy(&magic, pieces + 1, sizeof magic);
        memcpy(&resolution, pieces + 2, sizeof resolution);
        for (int64_t at = 0; at < pieces[0]; at += NEAR) {
            float *restrict out = (float *)(intptr_t)pieces[3] + at;
            int64_t size = pieces[0] - at < NEAR ? pieces[0] - at : NEAR, total[NEAR];
            if (magic == 0) {
                memset(out, 0, size * sizeof *out);
                for (const struct part *part = parts; part < parts + num_parts; part++) {
                    const float *values = (const float *)(intptr_t)part->address + at;
                    if (part->address)
                        for (int64_t i = 0; i < size; i++) out[i] += values[i] * inverse;
                }
                continue;
            }
            memset(total, 0, size * sizeof *total);
            for (const struct part *part = parts; part < parts + num_parts; part++)
                if (part->address) add_part(part, at, size, magic, total);
            for (int64_t i = 0; i < size; i++) out[i] = (float)(as_double(total[i]) * resolution);
            for (int64_t i = 0; i < size; i++) out[i] /= weight;
        }
    }
}

/* Sums the squares of chunks that begin at `starts`, in float64: elements go to the lanes in turn; at the end halves of
the lanes are added.

Fixed-point sums are first stored as float32: GCC 12 may remove a conversion to float32 and straight back when it
vectorises both, and with it the rounding. */
WIDE void elaswave_square_sums(const void *values, int32_t are_sums, int64_t num_elements,
                               const int64_t *restrict starts, int64_t num_chunks, double *restrict out) {
    float near[NEAR];
    for (int64_t chunk = 0; chunk < num_chunks; chunk++) {
        int64_t stop = chunk + 1 < num_chunks ? starts[chunk + 1] : num_elements;
        double lanes[LANES] = {0};
        for (int64_t start = starts[chunk]; start < stop; start += NEAR) {
            int64_t size = stop - start < NEAR ? stop - start : NEAR, at = 0;
            if (are_sums) to_float((const loose_sum *)values + start, near, size, RESOLUTION);
            const float *numbers = are_sums ? near : (const float *)values + start;
            for (; at + LANES <= size; at += LANES)
                for (int lane = 0; lane < LANES; lane++) {
                    double value = numbers[at + lane];
                    lanes[lane] += value * value;
                }
            for (int lane = 0; at < size; lane++, at++) {
                double value = numbers[at];
                lanes[lane] += value * value;
            }
        }
        for (int half = LANES / 2; half; half /= 2)
            for (int lane = 0; lane < half; lane++) lanes[lane] += lanes[lane + half];
        out[chunk] = lanes[0];
    }
}

typedef uint64_t loose_word __attribute__((aligned(1)));

/* A word with `num_bytes` bytes from the `inside`-th on, and zeros elsewhere. */
static uint64_t part_of_word(const uint8_t *bytes, int64_t inside, int64_t num_bytes) {
    uint64_t word = 0;
    memcpy((uint8_t *)&word + inside, bytes, num_bytes);
    return word;
}

/* Sums words times weights, modulo 2**64. The bytes begin at byte `low` of the weighted words. */
static inline __attribute__((always_inline)) uint64_t weigh(const uint8_t *bytes, int64_t num_bytes, int64_t low,
                                                            const uint64_t *weights) {
    const uint64_t *weight = weights + low / 8;
    int64_t inside = low % 8;
    uint64_t sum = 0;
    if (inside && num_bytes) {
        int64_t size = 8 - inside < num_bytes ? 8 - inside : num_bytes;
        sum = part_of_word(bytes, inside, size) * *weight++;
        bytes += size;
        num_bytes -= size;
    }
    const loose_word *words = (const loose_word *)bytes;
    int64_t num_words = num_bytes / 8;
    for (int64_t i = 0; i < num_words; i++) sum += words[i] * weight[i];
    if (num_bytes % 8) sum += part_of_word(bytes + 8 * num_words, 0, num_bytes % 8) * weight[num_words];
    return sum;
}

/* Sums words times weights over every piece of `bytes`, times the piece's factor; then over all pieces, modulo 2**64. A
piece consists of its factor, the byte in the weighted words where it begins, its first byte and the one after its last.

Returns 0 if a piece reaches outside of the bytes or the weights. */
WIDE int32_t elaswave_weigh(const uint8_t *restrict bytes, int64_t num_bytes, const uint64_t *restrict weights,
                            int64_t num_weights, const int64_t *restrict pieces, int64_t num_pieces,
                            uint64_t *restrict out) {
    uint64_t total = 0;
    for (const int64_t *piece = pieces; piece < pieces + 4 * num_pieces; piece += 4) {
        int64_t low = piece[1], at = piece[2], stop = piece[3];
        if (low < 0 || at < 0 || stop < at || stop > num_bytes || low + stop - at > 8 * num_weights) return 0;
        total += (uint64_t)piece[0] * weigh(bytes + at, stop - at, low, weights);
    }
    *out = total;
    return 1;
}

/* Reads one number, from float32 or from fixed-point sums. `are_sums` must be a constant at compile time. */
static inline __attribute__((always_inline)) float number(const void *numbers, int64_t i, int32_t are_sums) {
    return are_sums ? (float)(as_double(((const loose_sum *)numbers)[i]) * RESOLUTION) : ((const float *)numbers)[i];
}

/* Factors of an AdamW update, in float32. */
struct factors {
    float scale, decay, first_weight, second_decay, second_weight, root, eps, rate;
};

static inline __attribute__((always_inline)) void adamw(const void *const *before, float *const *after, int64_t i,
                                                        int64_t stop, struct factors by, int32_t are_sums,
                                                        int32_t keeps_gradient) {
    const float *weights = before[0], *first = before[1], *second = before[2];
    float *new_weights = after[0], *new_first = after[1], *new_second = after[2], *new_gradient = after[3];
#pragma GCC ivdep
    for (; i < stop; i++) {
        float g = number(before[3], i, are_sums) * by.scale;
        float m = first[i] + (g - first[i]) * by.first_weight;
        float v = second[i] * by.second_decay + (g * g) * by.second_weight;
        float w = weights[i] * by.decay - by.rate * m / (__builtin_sqrtf(v) / by.root + by.eps);
        if (keeps_gradient) new_gradient[i] = g;
        new_first[i] = m;
        new_second[i] = v;
        new_weights[i] = w;
    }
}

/* One AdamW update of the stretches [first, last) of four arrays: weights, first and second moment, gradient. The
outputs may be the same arrays. The gradient may be fixed-point sums, and its output may be missing. Every operation is
rounded to float32.

Returns 0 if a stretch reaches outside of the arrays. */
WIDE int32_t elaswave_adamw(const void *const *before, float *const *after, int32_t are_sums, int64_t num_elements,
                            const int64_t *stretches, int64_t num_stretches, const struct factors *by) {
    for (int64_t i = 0; i < num_stretches; i++) {
        int64_t first = stretches[2 * i], last = stretches[2 * i + 1];
        if (first < 0 || last > num_elements) return 0;
        if (after[STATE]) {
            if (are_sums) adamw(before, after, first, last, *by, 1, 1);
            else adamw(before, after, first, last, *by, 0, 1);
        } else {
            if (are_sums) adamw(before, after, first, last, *by, 1, 0);
            else adamw(before, after, first, last, *by, 0, 0);
        }
    }
    return 1;
}
