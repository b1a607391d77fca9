/* Fused passes over the bytes of fragments. Compiled when the package is built (pyproject.toml), loaded by kernels.py.

   Their arithmetic is docs/internals/numerics.md, to the last bit: every operation is one IEEE operation, in the order told
   there. So no fast-math, and no contraction of a product and a sum into one operation. The tests compare them with
   tests/support/reference/kernels.py.

   A payload is bf16 (wide 0) or fp32 (wide 1), little-endian. n counts values. A block is 65,536 values from where the
   tensor begins; who cuts a tensor cuts it between two blocks. */
#include <math.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#define BLOCK 65536
#define WAYS 16
#define STRIDE (BLOCK / WAYS)
#define PART 128
#define LANES 64
#define INLINE static inline __attribute__((always_inline))
/* The compiler makes a variant for each generation of processors, and the loader takes the best one. All have the same
   bits. */
#if !defined(__x86_64__) || !defined(__GLIBC__) || defined(__clang__)
#define VARIANTS
#elif __GNUC__ >= 12
#define VARIANTS __attribute__((target_clones("arch=x86-64-v4", "arch=x86-64-v3", "default")))
#else
#define VARIANTS __attribute__((target_clones("avx2", "default")))
#endif
#define EXPORT __attribute__((visibility("default"))) VARIANTS

typedef int64_t i64;

INLINE float narrow(uint16_t bits) {
    uint32_t wide = (uint32_t)bits << 16;
    float value;
    memcpy(&value, &wide, 4);
    return value;
}

/* To nearest, ties to even. Some NaNs would become zero. */
INLINE uint16_t rounded_number(float value) {
    uint32_t bits;
    memcpy(&bits, &value, 4);
    return (uint16_t)((bits + 0x7fffu + ((bits >> 16) & 1u)) >> 16);
}

/* The same, but NaN stays one. */
INLINE uint16_t rounded(float value) {
    uint32_t bits;
    memcpy(&bits, &value, 4);
    uint16_t nan = (uint16_t)((bits >> 16) | 0x40u);
    return (bits & 0x7fffffffu) > 0x7f800000u ? nan : rounded_number(value);
}

INLINE float load(const void *payload, i64 at, int wide) {
    return wide ? ((const float *)payload)[at] : narrow(((const uint16_t *)payload)[at]);
}

INLINE void store(void *payload, i64 at, float value, int wide) {
    if (wide)
        ((float *)payload)[at] = value;
    else
        ((uint16_t *)payload)[at] = rounded(value);
}

INLINE uint32_t endless(float value) {
    uint32_t bits;
    memcpy(&bits, &value, 4);
    return (bits & 0x7f800000u) == 0x7f800000u;
}

/* ---------------------------------------------------------------- sums of a block, by halving */

/* One step of four halvings at once: out[i] of in[i + k * stride], k < 16. */
#define HALVE4(at)                                                                                       \
    (((((at(0)) + (at(8))) + ((at(4)) + (at(12)))) + (((at(2)) + (at(10))) + ((at(6)) + (at(14))))) +      \
     ((((at(1)) + (at(9))) + ((at(5)) + (at(13)))) + (((at(3)) + (at(11))) + ((at(7)) + (at(15))))))

/* The sum of STRIDE values that are left after the first four halvings. */
INLINE double finish(double *left) {
    for (int i = 0; i < STRIDE / WAYS; i++) {
#define AT(k) left[i + (k) * (STRIDE / WAYS)]
        left[i] = HALVE4(AT);
#undef AT
    }
    for (int half = STRIDE / WAYS / 2; half; half /= 2)
        for (int i = 0; i < half; i++)
            left[i] = left[i] + left[i + half];
    return left[0];
}

/* The sum of up to a block, padded with zeros to a power of two, which changes nothing. */
INLINE double halved(double *values, i64 n) {
    i64 width = 1;
    while (width < n)
        width *= 2;
    memset(values + n, 0, (size_t)(width - n) * sizeof(double));
    for (i64 half = width / 2; half; half /= 2)
        for (i64 i = 0; i < half; i++)
            values[i] = values[i] + values[i + half];
    return values[0];
}

INLINE double square_at(const void *payload, i64 at, int wide) {
    double value = load(payload, at, wide);
    return value * value;
}

INLINE void squares(const void *payload, int wide, i64 n, double *sums, double *room) {
    i64 start = 0;
    for (; start + BLOCK <= n; start += BLOCK) {
        for (int i = 0; i < STRIDE; i++) {
#define AT(k) square_at(payload, start + i + (k)*STRIDE, wide)
            room[i] = HALVE4(AT);
#undef AT
        }
        *sums++ = finish(room);
    }
    if (start < n) {
        for (i64 i = start; i < n; i++)
            room[i - start] = square_at(payload, i, wide);
        *sums = halved(room, n - start);
    }
}

/* Sums of squares, one per block: 0, or -1 where there is no memory. They are finite exactly where all values are. */
EXPORT int atoll_squares(const void *payload, int wide, i64 n, double *sums) {
    double *room = malloc((n < BLOCK ? 2 * (size_t)(n + 1) : BLOCK) * sizeof(double));
    if (!room)
        return -1;
    if (wide)
        squares(payload, 1, n, sums, room);
    else
        squares(payload, 0, n, sums, room);
    free(room);
    return 0;
}

/* ---------------------------------------------------------------- merging */

/* One step of a sum over the contributions, `size` of them at once, so that it stays in registers. */
INLINE void mix_some(int size, const void *const *sent, const double *coefficients, int wide, i64 start, int n,
                     int first, double *restrict out) {
    const void *a = sent[0], *b = sent[size > 1], *c = sent[size > 2 ? 2 : 0], *d = sent[size > 3 ? 3 : 0];
    double ca = coefficients[0], cb = coefficients[size > 1], cc = coefficients[size > 2 ? 2 : 0];
    double cd = coefficients[size > 3 ? 3 : 0];
    for (int i = 0; i < n; i++) {
        double sum = (double)-load(a, start + i, wide) * ca;
        if (!first)
            sum = out[i] + sum;
        if (size > 1)
            sum = sum + (double)-load(b, start + i, wide) * cb;
        if (size > 2)
            sum = sum + (double)-load(c, start + i, wide) * cc;
        if (size > 3)
            sum = sum + (double)-load(d, start + i, wide) * cd;
        out[i] = sum;
    }
}

/* out[i] = sum of coefficient * -sent over the contributions, in their order, fp64. */
INLINE void mix(int count, const void *const *sent, const double *coefficients, int wide, i64 start, int n,
                double *restrict out) {
    int done = 0;
    for (; count - done >= 4; done += 4)
        mix_some(4, sent + done, coefficients + done, wide, start, n, done == 0, out);
    if (count - done == 3)
        mix_some(3, sent + done, coefficients + done, wide, start, n, done == 0, out);
    else if (count - done == 2)
        mix_some(2, sent + done, coefficients + done, wide, start, n, done == 0, out);
    else if (count - done == 1)
        mix_some(1, sent + done, coefficients + done, wide, start, n, done == 0, out);
}

INLINE void directions(int count, const void *const *sent, const double *coefficients, int wide, i64 n, double *sums,
                       double *room) {
    double mixed[PART];
    for (i64 start = 0; start < n; start += BLOCK) {
        i64 length = n - start < BLOCK ? n - start : BLOCK;
        for (i64 from = 0; from < length; from += PART) {
            int size = (int)(length - from < PART ? length - from : PART);
            mix(count, sent, coefficients, wide, start + from, size, mixed);
            for (int i = 0; i < size; i++)
                room[from + i] = mixed[i] * mixed[i];
        }
        *sums++ = halved(room, length);
    }
}

/* Sums of squares of the mixed direction, one per block. */
EXPORT int atoll_directions(int count, const void *const *sent, const double *coefficients, int wide, i64 n,
                            double *sums) {
    double *room = malloc((n < BLOCK ? 2 * (size_t)(n + 1) : BLOCK) * sizeof(double));
    if (!room)
        return -1;
    if (wide)
        directions(count, sent, coefficients, 1, n, sums, room);
    else
        directions(count, sent, coefficients, 0, n, sums, room);
    free(room);
    return 0;
}

INLINE void delta(int count, const void *const *sent, const double *coefficients, double scale, int wide, i64 n,
                  float *restrict out) {
    double mixed[PART];
    for (i64 from = 0; from < n; from += PART) {
        int size = (int)(n - from < PART ? n - from : PART);
        mix(count, sent, coefficients, wide, from, size, mixed);
        for (int i = 0; i < size; i++)
            out[from + i] = (float)(mixed[i] * scale);
    }
}

/* The merged delta: the mixed direction times scale. count: at least 1. */
EXPORT void atoll_delta(int count, const void *const *sent, const double *coefficients, double scale, int wide, i64 n,
                        float *out) {
    if (wide)
        delta(count, sent, coefficients, scale, 1, n, out);
    else
        delta(count, sent, coefficients, scale, 0, n, out);
}

/* Figures for people, summed by lanes: |delta|^2, delta.momentum, |momentum|^2, |step|^2. */
#define FIGURES 4

/* Up to LANES values of the outer step. */
INLINE uint32_t outer_row(int size, int wide, const float *restrict delta, const float *restrict theta,
                          const float *restrict momentum, float lr, float mu, float *restrict theta_new,
                          float *restrict momentum_new, void *restrict update, double *restrict sums) {
    uint32_t bad = 0;
    for (int i = 0; i < size; i++) {
        float kept = momentum[i] * mu;
        float buffer = kept + delta[i];
        float ahead = buffer * mu;
        float both = delta[i] + ahead;
        float step = both * lr;
        float moved = theta[i] - step;
        theta_new[i] = moved;
        momentum_new[i] = buffer;
        store(update, i, moved, wide);
        bad |= endless(load(update, i, wide)) | endless(buffer);
    }
    for (int i = 0; i < size; i++) {
        double d = delta[i], m = momentum[i], s = (double)(theta_new[i] - theta[i]);
        sums[i] += d * d;
        sums[LANES + i] += d * m;
        sums[2 * LANES + i] += m * m;
        sums[3 * LANES + i] += s * s;
    }
    return bad;
}

INLINE int outer(const float *delta, int wide, i64 n, const float *theta, const float *momentum, float lr, float mu,
                 float *theta_new, float *momentum_new, char *update, double *figures) {
    uint32_t bad = 0;
    double sums[FIGURES * LANES] = {0};
    i64 from = 0, width = wide ? 4 : 2;
    for (; from + LANES <= n; from += LANES)
        bad |= outer_row(LANES, wide, delta + from, theta + from, momentum + from, lr, mu, theta_new + from,
                         momentum_new + from, update + from * width, sums);
    bad |= outer_row((int)(n - from), wide, delta + from, theta + from, momentum + from, lr, mu, theta_new + from,
                     momentum_new + from, update + from * width, sums);
    for (int f = 0; f < FIGURES; f++)
        figures[f] = halved(sums + f * LANES, LANES);
    return bad != 0;
}

/* The outer step, and the update as it travels. Returns 1 if a value is not finite. */
EXPORT int atoll_outer(const float *delta, int wide, i64 n, const float *theta, const float *momentum, float lr,
                       float mu, float *theta_new, float *momentum_new, void *update, double *figures) {
    return wide ? outer(delta, 1, n, theta, momentum, lr, mu, theta_new, momentum_new, update, figures)
                : outer(delta, 0, n, theta, momentum, lr, mu, theta_new, momentum_new, update, figures);
}

INLINE void sketch(const void *payload, int wide, i64 n, const float *signs, i64 width, float *restrict sums) {
    for (i64 from = 0; from < n; from += width) {
        float sign = *signs++;
        i64 size = n - from < width ? n - from : width;
        for (i64 i = 0; i < size; i++)
            sums[i] += sign * load(payload, from + i, wide);
    }
}

/* Cuts a payload into rows of `width` values, and adds each to `sums` with its sign. */
EXPORT void atoll_sketch(const void *payload, int wide, i64 n, const float *signs, i64 width, float *sums) {
    if (wide)
        sketch(payload, 1, n, signs, width, sums);
    else
        sketch(payload, 0, n, signs, width, sums);
}

/* ---------------------------------------------------------------- at the learner */

INLINE void capture(const float *theta, const void *anchor, int wide, i64 n, void *sent) {
    for (i64 i = 0; i < n; i++)
        store(sent, i, theta[i] - load(anchor, i, wide), wide);
}

/* sent = encode(theta - anchor). */
EXPORT void atoll_capture(const float *theta, const void *anchor, int wide, i64 n, void *sent) {
    if (wide)
        capture(theta, anchor, 1, n, sent);
    else
        capture(theta, anchor, 0, n, sent);
}

INLINE void rebase(float *theta, void *anchor, const void *update, const void *sent, int wide, i64 n, float keep) {
    for (i64 i = 0; i < n; i++) {
        float rest = theta[i] - load(anchor, i, wide);
        if (sent)
            rest = rest - load(sent, i, wide);
        float fresh = load(update, i, wide);
        theta[i] = fresh + rest * keep;
        store(anchor, i, fresh, wide);
    }
}

/* theta' = update + ((theta - anchor) - sent) * keep, and anchor' = update. sent NULL: it is not in the update. */
EXPORT void atoll_rebase(float *theta, void *anchor, const void *update, const void *sent, int wide, i64 n,
                         float keep) {
    if (wide && sent)
        rebase(theta, anchor, update, sent, 1, n, keep);
    else if (wide)
        rebase(theta, anchor, update, NULL, 1, n, keep);
    else if (sent)
        rebase(theta, anchor, update, sent, 0, n, keep);
    else
        rebase(theta, anchor, update, NULL, 0, n, keep);
}

/* ---------------------------------------------------------------- quantization */

#define LEVEL_MAX 127
#define FINE 64
/* Products of levels that fit into a sum of 32 bits. */
#define RUN 2048

/* To nearest, ties to even: a sum with this constant has no room for a fraction, and its last bits are the integer. */
INLINE int16_t nearest(float value) {
    float sum = value + 12582912.0f;
    uint32_t bits;
    memcpy(&bits, &sum, 4);
    return (int16_t)bits;
}

/* The levels of one block. Returns its scale, or NaN if a value is too large. */
INLINE float quantize_block(const float *restrict x, int n, double spacing, int8_t *restrict levels, double *room) {
    uint32_t most_bits = 0;
    for (int i = 0; i < n; i++) {
        uint32_t bits;
        memcpy(&bits, x + i, 4);
        bits &= 0x7fffffffu;
        most_bits = bits > most_bits ? bits : most_bits;
    }
    float most;
    memcpy(&most, &most_bits, 4);
    if (!(most < 0x1p100f))
        return NAN;
    double sum;
    squares(x, 1, n, &sum, room);
    double step = fmax(fmax(spacing * sqrt(sum / n), (double)most / LEVEL_MAX), 0x1p-100);
    float inverse = (float)(1 / step);
    i64 dot = 0, length = 0;
    for (int from = 0; from < n; from += RUN) {
        int stop = n - from < RUN ? n : from + RUN;
        int32_t run_dot = 0, run_length = 0;
        for (int i = from; i < stop; i++) {
            float steps = x[i] * inverse;
            int16_t level = nearest(steps);
            levels[i] = (int8_t)level;
            run_dot += level * nearest(steps * FINE);
            run_length += level * level;
        }
        dot += run_dot;
        length += run_length;
    }
    return length ? (float)(step * ((double)dot / (double)(FINE * length))) : 0.0f;
}

/* Levels of values - base, and one scale per block: 0, or -1 without memory. base may be NULL. */
EXPORT int atoll_quantize(const uint16_t *values, const uint16_t *base, i64 n, double spacing, int8_t *levels,
                          float *scales) {
    size_t width = n < BLOCK / 2 ? 2 * (size_t)(n + 1) : BLOCK;
    double *room = malloc(width * (sizeof(double) + sizeof(float)));
    if (!room)
        return -1;
    float *x = (float *)(room + width);
    for (i64 start = 0; start < n; start += BLOCK) {
        int size = (int)(n - start < BLOCK ? n - start : BLOCK);
        for (int i = 0; i < size; i++)
            x[i] = narrow(values[start + i]) - (base ? narrow(base[start + i]) : 0.0f);
        *scales++ = quantize_block(x, size, spacing, levels + start, room);
    }
    free(room);
    return 0;
}

/* values = bf16(base + level * scale). base may be NULL. */
EXPORT void atoll_dequantize(const int8_t *restrict levels, const float *scales, const uint16_t *base, i64 n,
                             uint16_t *restrict values) {
    for (i64 start = 0; start < n; start += BLOCK) {
        float scale = *scales++;
        i64 stop = n - start < BLOCK ? n : start + BLOCK;
        for (i64 i = start; i < stop; i++)
            values[i] = rounded_number((base ? narrow(base[i]) : 0.0f) + (float)levels[i] * scale);
    }
}

/* ---------------------------------------------------------------- packing */

/* A level from -OFFSET to OFFSET is a symbol of four bits. Any other is an ESCAPE, and a byte of the overflow. */
#define OFFSET 7
#define ESCAPE 15
/* Levels whose escapes fit into one mask. */
#define GROUP 64

/* One bit for each level of a group, which is set for an escape. A branch per level would be mispredicted. */
INLINE uint64_t escapes(const uint8_t *symbols) {
    uint64_t mask = 0;
    for (int k = 0; k < 4; k++) {
        uint64_t bits;
        memcpy(&bits, symbols + 8 * k, 8);
        bits &= bits >> 2;
        bits &= (bits >> 1) & 0x1111111111111111u;
        bits = (bits | bits >> 3) & 0x0303030303030303u;
        bits = (bits | bits >> 6) & 0x000f000f000f000fu;
        mask |= (bits * 0x0001001001001000u) >> 48 << 16 * k; /* The product moves the four nibbles to the top. */
    }
    return mask;
}

INLINE uint8_t symbol_of(int8_t level) {
    uint8_t symbol = (uint8_t)(level + OFFSET);
    return symbol < ESCAPE ? symbol : ESCAPE;
}

/* Two levels per byte of `symbols`; n is a multiple of GROUP. Returns the bytes in `overflow`, which needs room for n. */
EXPORT i64 atoll_pack(const int8_t *restrict levels, i64 n, uint8_t *restrict symbols, int8_t *restrict overflow) {
    for (i64 i = 0; i < n / 2; i++)
        symbols[i] = (uint8_t)(symbol_of(levels[2 * i]) | symbol_of(levels[2 * i + 1]) << 4);
    i64 count = 0;
    for (i64 start = 0; start < n; start += GROUP)
        for (uint64_t mask = escapes(symbols + start / 2); mask; mask &= mask - 1)
            overflow[count++] = levels[start + __builtin_ctzll(mask)];
    return count;
}

/* The inverse. Returns 1 if the symbols have exactly as many escapes as `overflow` has bytes, and 0 otherwise. */
EXPORT int atoll_unpack(const uint8_t *restrict symbols, const int8_t *restrict overflow, i64 overflow_bytes, i64 n,
                        int8_t *restrict levels) {
    for (i64 i = 0; i < n / 2; i++) {
        levels[2 * i] = (int8_t)((symbols[i] & 15) - OFFSET);
        levels[2 * i + 1] = (int8_t)((symbols[i] >> 4) - OFFSET);
    }
    i64 count = 0;
    for (i64 start = 0; start < n; start += GROUP)
        for (uint64_t mask = escapes(symbols + start / 2); mask; mask &= mask - 1) {
            if (count == overflow_bytes)
                return 0;
            levels[start + __builtin_ctzll(mask)] = overflow[count++];
        }
    return count == overflow_bytes;
}
