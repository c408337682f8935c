/* The loops that take most of a merge's time. compiled_loops.py checks their arguments, and says what they compute.
 *
 * They are written with the vector types of GCC and Clang, and compiled once for each instruction set. Inputs may
 * lie at any address. Little-endian processors only. A call needs up to 420 KB of its thread's stack.
 */

#include <stddef.h>
#include <stdint.h>
#include <string.h>

/* A product keeps ROWS * VECTORS sums in registers. */
#if defined(__AVX512F__)
#include <immintrin.h>
enum { LANES = 16, VECTORS = 4 };
#elif defined(__AVX2__)
#include <immintrin.h>
enum { LANES = 8, VECTORS = 2 };
#else
enum { LANES = 4, VECTORS = 4 };
#endif
enum { ROWS = 4, SIDE = 64, GROUP = 256 };
enum { COLUMNS = 2048, TOTALS = 16 }; /* of a sum of squares, as in reduction.py */
enum { LINE = 16 };                   /* values in a cache line */
enum { SLICE = VECTORS * LANES };     /* columns that a product works on at once */
enum { STRIP_ROWS = 16 };             /* with 8, a step takes a quarter longer; 32 gain nothing */
enum { PANEL = 1024 };                /* columns of a strip; with 256, a step takes a fifth longer */
enum { BLOCKS = 8 };                  /* tall tiles that are measured side by side, so that long rows are read */
enum { AHEAD = 2 * GROUP };           /* encoding so many values takes longer than memory needs to answer */
enum { LEAD = 256 };                  /* and so does the outer step of so many */
enum { MAX_WISHED_ARRAYS = 6, MAX_WISHES = MAX_WISHED_ARRAYS * ROWS * SIDE / LINE };

#define INLINE static inline __attribute__((always_inline))
#define SIGN 0x80000000u
#define INFINITE 0x7F800000u
#define ZERO_BORDER_SHARE 0.5f /* as in codec_integer.py */

typedef ptrdiff_t count;
typedef float floats __attribute__((vector_size(4 * LANES), aligned(1), may_alias));
typedef float four __attribute__((vector_size(16), may_alias));
typedef uint32_t words __attribute__((vector_size(4 * LANES)));
typedef uint16_t halves __attribute__((vector_size(2 * LANES), aligned(1), may_alias));
typedef uint64_t longs __attribute__((vector_size(4 * LANES), aligned(1), may_alias));
typedef float block[SIDE * SIDE] __attribute__((aligned(64)));

int is_supported(void) {
#if defined(__AVX512F__)
    return __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw") &&
           __builtin_cpu_supports("avx512vl") && __builtin_cpu_supports("bmi2");
#elif defined(__AVX2__)
    return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma");
#else
    return 1;
#endif
}

INLINE count least(count a, count b) { return a < b ? a : b; }
INLINE count round_up(count value, count unit) { return (value + unit - 1) / unit * unit; }
INLINE words choose(words mask, words yes, words no) { return (yes & mask) | (no & ~mask); }

/* Reads up to LANES values, and zeros for the others. */
INLINE floats load(const float *source, count size) {
    if (size >= LANES) return *(const floats *)source;
    floats some = {0};
    if (size > 0) memcpy(&some, source, 4 * size);
    return some;
}

INLINE void store(float *target, floats values, count size) {
    if (size >= LANES) *(floats *)target = values;
    else memcpy(target, &values, 4 * size);
}

/* Returns `a * b + c`, rounded once. In a sum of two products, a compiler may fuse either, and choose differently in
 * each copy of a loop. Which copy a value passes depends on its address, and its result must not. */
INLINE floats multiply_add(floats a, float b, floats c) {
#if defined(__AVX512F__)
    return _mm512_fmadd_ps(a, _mm512_set1_ps(b), c);
#elif defined(__AVX2__)
    return _mm256_fmadd_ps(a, _mm256_set1_ps(b), c);
#else
    for (int lane = 0; lane < LANES; lane++) c[lane] = __builtin_fmaf(a[lane], b, c[lane]);
    return c;
#endif
}

INLINE float add_lanes(floats values) {
    union {
        floats whole;
        four parts[LANES / 4];
    } view = {values};
    four sums = view.parts[0];
    for (int part = 1; part < LANES / 4; part++) sums += view.parts[part];
    return (sums[0] + sums[2]) + (sums[1] + sums[3]);
}

INLINE words number_lanes(void) {
    words numbers;
    for (int lane = 0; lane < LANES; lane++) numbers[lane] = lane;
    return numbers;
}

/* Asks memory for a cache line, once for all vectors in it. The processor has only about ten requests under way, and
 * waits if it gets more at once. So they are spread over the arithmetic. */
INLINE void ask_for(const float *values, count at) {
    if (at % LINE == 0) __builtin_prefetch(values + at);
}

/* -- error feedback. Sizes are multiples of GROUP. ------------------------------------------------------------- */

INLINE floats load_patterns(const uint16_t *patterns) {
    return (floats)(__builtin_convertvector(*(const halves *)patterns, words) << 16);
}

/* Rounds to the nearest bf16 number, and ties to the even one. NaN stays NaN. */
INLINE floats round_like_bf16(floats values) {
    words bits = (words)values;
    return (floats)choose((words)(values == values), (bits + 0x7FFF + (bits >> 16 & 1)) & 0xFFFF0000u, bits);
}

/* Ties round away from zero. */
INLINE void store_patterns(uint16_t *patterns, floats values) {
    *(halves *)patterns = __builtin_convertvector(((words)values + 0x8000) >> 16, halves);
}

void add_bf16(float *values, const uint16_t *patterns, count size, float factor) {
    for (count at = 0; at < size; at += LANES)
        store(values + at, multiply_add(load_patterns(patterns + at), factor, load(values + at, LANES)), LANES);
}

void subtract_to_bf16(const float *a, const float *b, uint16_t *patterns, count size) {
    for (count at = 0; at < size; at += LANES) store_patterns(patterns + at, load(a + at, LANES) - load(b + at, LANES));
}

/* -- two bits for each value ----------------------------------------------------------------------------------- */

/* Returns two bits for each value: whether it is above the border, and whether it is negative. */
INLINE uint32_t pack_codes(floats values, floats magnitudes, float border) {
#if defined(__AVX512F__)
    return _pdep_u32(_mm512_cmp_ps_mask(magnitudes, _mm512_set1_ps(border), _CMP_GT_OQ), 0x55555555u) |
           _pdep_u32(_mm512_cmp_ps_mask(values, _mm512_setzero_ps(), _CMP_LT_OQ), 0xAAAAAAAAu);
#elif defined(__AVX2__)
    /* The mask has the top bit of each byte. So each value gets two bytes. */
    words both = ((words)(magnitudes > border) & 0x80) | ((words)(values < 0.0f) & 0x8000);
    __m128i low = _mm256_castsi256_si128((__m256i)both), high = _mm256_extracti128_si256((__m256i)both, 1);
    return _mm_movemask_epi8(_mm_packus_epi32(low, high));
#else
    words codes = (((words)(magnitudes > border) & 1) | ((words)(values < 0.0f) & 2)) << 2 * number_lanes();
    return codes[0] + codes[1] + codes[2] + codes[3];
#endif
}

/* Encodes one group, and meanwhile asks memory for two others. Returns 0 if its sum isn't safe. */
INLINE int encode_group(const float *values, float *levels, uint8_t *packed, float share, float low, float high,
                        const float *wanted, const float *also_wanted) {
    floats sums = {0}, squares = {0}, sums_above = {0}, counts = {0}, ones = sums + 1.0f;
    words is_zero = {0};
    for (int at = 0; at < GROUP; at += LANES) {
        floats magnitudes = (floats)((words)load(values + at, LANES) & ~SIGN);
        ask_for(wanted, at);
        sums += magnitudes;
        squares += magnitudes * magnitudes;
        is_zero |= (words)(magnitudes == 0.0f);
    }
    float total = add_lanes(sums);
    if (!(total == 0 || (total >= low && total <= high))) return 0;
    int has_zero = add_lanes((floats)((words)ones & is_zero)) > 0;
    float border = total == 0 ? 0 : (has_zero ? ZERO_BORDER_SHARE : share) * add_lanes(squares) / total;
    border = has_zero || border > total / GROUP ? border : total / GROUP;
    for (int at = 0; at < GROUP; at += LANES) {
        floats some = load(values + at, LANES), magnitudes = (floats)((words)some & ~SIGN);
        words is_high = (words)(magnitudes > border);
        ask_for(also_wanted, at);
        sums_above += (floats)((words)magnitudes & is_high);
        counts += (floats)((words)ones & is_high);
        uint32_t codes = pack_codes(some, magnitudes, border);
        memcpy(packed + at / 4, &codes, LANES / 4);
    }
    float above = add_lanes(sums_above), highs = add_lanes(counts);
    levels[0] = !has_zero && total > above && highs < GROUP ? (total - above) / (GROUP - highs) : 0;
    levels[1] = highs > 0 ? above / highs : 0;
    return 1;
}

int encode_int2(const float *values, count groups, float *levels, uint8_t *packed, float share, float low, float high) {
    for (; groups--; values += GROUP, levels += 2, packed += GROUP / 4)
        if (!encode_group(values, levels, packed, share, low, high, values + AHEAD, values + AHEAD)) return 0;
    return 1;
}

/* Finds what the four codes of a group stand for, and repeats that across a vector. A level of zero has no sign.
 * Returns 0 if a level is negative or not finite. */
INLINE int read_levels(const uint8_t *scales, floats *table) {
    uint32_t both;
    memcpy(&both, scales, 4);
    words lanes = number_lanes(), zeros = {0};
    words levels = choose((words)((lanes & 1) != 0), zeros + (both & 0xFFFF0000u), zeros + (both << 16));
    *table = (floats)(levels | ((words)(levels != 0) & (lanes & 2) << 30));
    return both << 16 < INFINITE && both < INFINITE;
}

/* Returns the entries of such a table for the next LANES codes. */
INLINE floats look_up(floats table, const uint8_t *packed) {
    uint32_t bits = 0;
    memcpy(&bits, packed, LANES / 4);
    words zeros = {0}, codes = (zeros + bits) >> 2 * number_lanes(); /* only the lowest two bits of each count */
#if defined(__AVX512F__)
    return _mm512_permutevar_ps(table, (__m512i)codes);
#elif defined(__AVX2__)
    return _mm256_permutevar_ps(table, (__m256i)codes);
#else
    words entries = (words)table, is_high = (words)((codes & 1) != 0);
    words positive = choose(is_high, zeros + entries[1], zeros + entries[0]);
    words negative = choose(is_high, zeros + entries[3], zeros + entries[2]);
    return (floats)choose((words)((codes & 2) != 0), negative, positive);
#endif
}

int decode_int2(const uint8_t *packed, const uint8_t *scales, count groups, float *values) {
    for (; groups--; scales += 4, packed += GROUP / 4, values += GROUP) {
        floats table;
        if (!read_levels(scales, &table)) return 0;
        for (int at = 0; at < GROUP; at += LANES) store(values + at, look_up(table, packed + at / 4), LANES);
    }
    return 1;
}

/* Does all of the above for one group after the other, while the next ones arrive from memory. `earlier` and `sums`
 * may be NULL, and `sums` may be `a`. If `b` is in bf16, `a` is rounded to that, and `sums` must be NULL.
 * Returns how many groups were encoded before the first one with unsafe sums. */
count encode_difference(const float *a, const void *b, int is_bf16, const uint16_t *earlier, float decay, count groups,
                        uint8_t *scales, uint8_t *packed, uint16_t *residual, float *sums, float share, float low,
                        float high) {
    const float *b_values = b;
    const uint16_t *b_patterns = b;
    for (count group = 0, start = 0; group < groups; group++, start += GROUP, scales += 4, packed += GROUP / 4) {
        float values[GROUP] __attribute__((aligned(64))), levels[2];
        for (int at = 0; at < GROUP; at += LANES) {
            floats some = load(a + start + at, LANES);
            if (is_bf16) some = round_like_bf16(some) - load_patterns(b_patterns + start + at);
            else some -= load(b_values + start + at, LANES);
            if (earlier) some = multiply_add(load_patterns(earlier + start + at), decay, some);
            if (earlier && at % (2 * LINE) == 0) __builtin_prefetch(earlier + start + AHEAD + at);
            store(values + at, some, LANES);
        }
        const float *later_b = b_values + (start + AHEAD) / (is_bf16 ? 2 : 1);
        if (!encode_group(values, levels, packed, share, low, high, a + start + AHEAD, later_b)) return group;
        for (int level = 0; level < 2; level++) {
            uint32_t bits;
            memcpy(&bits, levels + level, 4);
            uint16_t pattern = (bits + 0x7FFF + (bits >> 16 & 1)) >> 16; /* ties to even */
            memcpy(scales + 2 * level, &pattern, 2);
        }
        floats table;
        read_levels(scales, &table);
        __builtin_prefetch(packed + 2 * AHEAD / 4);
        for (int at = 0; at < GROUP; at += LANES) {
            floats decoded = look_up(table, packed + at / 4);
            if (at % (2 * LINE) == 0) __builtin_prefetch(residual + start + AHEAD + at);
            store_patterns(residual + start + at, load(values + at, LANES) - decoded);
            if (sums) store(sums + start + at, load(b_values + start + at, LANES) + decoded, LANES);
        }
    }
    return groups;
}

/* -- sums with the bits that numpy gives ------------------------------------------------------------------------ */

typedef struct {
    const uint8_t *const *packed, *const *scales;
    const float *factors;
    count size;
} terms;

/* Levels are multiplied before they are chosen, so no product is fused with its sum. */
INLINE int add_groups(terms of, count group, count end, const float *base, float *sums) {
    for (count start = group * GROUP; group < end; group++, start += GROUP)
        for (count term = 0; term < of.size; term++) {
            floats table;
            if (!read_levels(of.scales[term] + 4 * group, &table)) return 0;
            table *= of.factors[term];
            const uint8_t *codes = of.packed[term] + start / 4;
            const float *before = term ? sums : base;
            __builtin_prefetch(codes + 2 * AHEAD / 4);
            for (int at = 0; at < GROUP; at += LANES) {
                floats sum = look_up(table, codes + at / 4);
                if (!term) ask_for(sums + start + AHEAD, at);
                if (!term && base) ask_for(base + start + AHEAD, at);
                if (before) sum += load(before + start + at, LANES);
                store(sums + start + at, sum, LANES);
            }
        }
    return 1;
}

/* `size` is a multiple of `columns`, and that one of LINE. */
void add_squares(const float *values, count size, count columns, float *sums) {
    volatile uint32_t unknown = 0; /* keeps the compiler from fusing product and sum, which rounds differently */
    uint32_t zero = unknown;
    for (; size; size -= columns, values += columns)
        for (count at = 0; at < columns; at += LANES) {
            floats some = load(values + at, LANES);
            ask_for(values + AHEAD, at);
            *(floats *)(sums + at) += (floats)((words)(some * some) | zero);
        }
}

static double add_columns(const float *columns) {
    double totals[TOTALS] = {0}, total = 0;
    for (int start = 0; start < COLUMNS; start += TOTALS)
        for (int at = 0; at < TOTALS; at++) totals[at] += columns[start + at];
    for (int at = 0; at < TOTALS; at++) total += totals[at];
    return total;
}

/* `base` may be NULL. `places` has the start and the end of each segment of the sums, in order. The squares of its
 * whole rows of COLUMNS values are added up as soon as a row is complete, because then it is still in the cache. */
int add_int2(const uint8_t *const *packed, const uint8_t *const *scales, const float *factors, count size, count groups,
             const float *base, float *sums, const count *places, count segments, double *squares) {
    terms of = {packed, scales, factors, size};
    count done = 0;
    for (; segments--; places += 2) {
        float columns[COLUMNS] __attribute__((aligned(64))) = {0};
        for (count start = places[0]; start + COLUMNS <= places[1]; start += COLUMNS) {
            count needed = round_up(start + COLUMNS, GROUP) / GROUP;
            if (!add_groups(of, done, needed, base, sums)) return 0;
            done = needed;
            add_squares(sums + start, COLUMNS, COLUMNS, columns);
        }
        *squares++ = add_columns(columns);
    }
    return add_groups(of, done, groups, base, sums);
}

/* The products are exact. */
void sum_int2_squares(const uint8_t *packed, const uint8_t *scales, count groups, double *sums) {
    for (; groups--; packed += GROUP / 4, scales += 4) {
        uint64_t codes[GROUP / 32];
        uint32_t both, patterns[2];
        float levels[2];
        __builtin_prefetch(packed + 32 * GROUP / 4);
        memcpy(codes, packed, sizeof codes), memcpy(&both, scales, 4);
        patterns[0] = both << 16, patterns[1] = both & 0xFFFF0000u;
        memcpy(levels, patterns, sizeof levels);
        int highs = 0;
        for (int at = 0; at < GROUP / 32; at++) highs += __builtin_popcountll(codes[at] & 0x5555555555555555u);
        *sums++ = (double)levels[0] * levels[0] * (GROUP - highs) + (double)levels[1] * levels[1] * highs;
    }
}

/* `size` is a multiple of GROUP. `out` may be `a` or `b`. */
void subtract(const float *a, const float *b, float *out, count size) {
    for (count at = 0; at < size; at += LANES) {
        ask_for(a + AHEAD, at), ask_for(b + AHEAD, at), ask_for(out + AHEAD, at);
        store(out + at, load(a + at, LANES) - load(b + at, LANES), LANES);
    }
}

/* Writes the sum of each row of each table, and behind them that of each column. A row consists of whole lines. */
void sum_tables(const uint8_t *cells, count tables, count rows, count columns, uint64_t *sums) {
    for (; tables--; sums += rows + columns) {
        uint64_t *of_columns = memset(sums + rows, 0, 8 * columns);
        for (count row = 0; row < rows; row++) {
            longs totals = {0};
            for (count at = 0; at < columns; at += LANES / 2, cells += 4 * LANES) {
                longs some = *(const longs *)cells;
                if (at % (LINE / 2) == 0) __builtin_prefetch(cells + 4 * AHEAD);
                totals += some, *(longs *)(of_columns + at) += some;
            }
            sums[row] = 0;
            for (int lane = 0; lane < LANES / 2; lane++) sums[row] += totals[lane];
        }
    }
}

/* -- products of blocks, which stay in the first-level cache ---------------------------------------------------- */

/* Fills the last vector with zeros. */
INLINE void copy_vectors(const float *source, count size, float *target) {
    for (count at = 0; at < size; at += LANES) store(target + at, load(source + at, size - at), LANES);
}

/* Copies a matrix into a block, and fills its rows and columns up to whole vectors with zeros. */
static void read_block(const float *source, count stride, count rows, count columns, float *target) {
    for (count row = 0; row < rows; row++, source += stride, target += SIDE)
        if (columns == SIDE) copy_vectors(source, SIDE, target);
        else copy_vectors(source, columns, target);
    memset(target, 0, 4 * SIDE * (round_up(rows, LANES) - rows));
}

static void write_block(const float *source, count rows, count columns, float *target, count stride) {
    for (count row = 0; row < rows; row++)
        for (count at = 0; at < columns; at += LANES)
            store(target + row * stride + at, load(source + row * SIDE + at, LANES), columns - at);
}

/* Transposes four rows and columns of a block. */
INLINE void transpose_four(const float *source, float *target) {
    const four *from = (const four *)source;
    four a = from[0], b = from[SIDE / 4], c = from[2 * SIDE / 4], d = from[3 * SIDE / 4], *to = (four *)target;
    four ab = {a[0], b[0], a[1], b[1]}, cd = {c[0], d[0], c[1], d[1]};
    to[0] = (four){ab[0], ab[1], cd[0], cd[1]}, to[SIDE / 4] = (four){ab[2], ab[3], cd[2], cd[3]};
    ab = (four){a[2], b[2], a[3], b[3]}, cd = (four){c[2], d[2], c[3], d[3]};
    to[2 * SIDE / 4] = (four){ab[0], ab[1], cd[0], cd[1]}, to[3 * SIDE / 4] = (four){ab[2], ab[3], cd[2], cd[3]};
}

static void transpose(const float *source, count rows, count columns, float *target) {
    for (count row = 0; row < rows; row += 4)
        for (count at = 0; at < columns; at += 4) transpose_four(source + row * SIDE + at, target + at * SIDE + row);
}

/* Completes a symmetric matrix of which the lower half is known, up to the squares of four on its diagonal. */
static void mirror(float *matrix, count width) {
    for (count row = 4; row < round_up(width, LANES); row += 4)
        for (count at = 0; at < row; at += 4) transpose_four(matrix + row * SIDE + at, matrix + at * SIDE + row);
}

/* The cache lines that a product asks memory for, one with each of its terms. So the processor multiplies and waits for
 * memory at the same time. They cover ROWS rows of some arrays, and each product moves them to a place of its own. */
typedef struct {
    const float *lines[MAX_WISHES];
    count size;
} wishes;

/* Repeats lines if there are fewer than the `depth` of the products. If a row doesn't begin at the start of a line,
 * its first line came with the values before it. So each wish is for the last of LINE values. */
static void list_wishes(const float *const *arrays, count number, count stride, count columns, count depth,
                        wishes *list) {
    const float *lines[MAX_WISHES];
    count size = 0;
    for (count row = 0; row < ROWS; row++)
        for (count array = 0; array < number; array++)
            for (count at = 0; at < columns; at += LINE) lines[size++] = arrays[array] + row * stride + at + LINE - 1;
    list->size = size < depth ? depth : size;
    for (count at = 0, pace = (size << 16) / list->size + 1; at < list->size; at++)
        list->lines[at] = lines[at * pace >> 16];
}

/* ROWS rows and some vectors of a product. An element of `a` is at row * down + index * along. The rows of `b` and `c`
 * are a pitch apart. `wanted` may be NULL. */
INLINE void multiply_part(const float *a, int down, int along, const float *b, count b_pitch, float *c, count c_pitch,
                          count depth, int vectors, int adds, const wishes *wanted, count place) {
    floats sums[ROWS][VECTORS];
    for (int row = 0; row < ROWS; row++)
        for (int at = 0; at < vectors; at++)
            sums[row][at] = adds ? load(c + row * c_pitch + at * LANES, LANES) : (floats){0};
#pragma GCC unroll 4 /* a third faster where another thread shares the core, as on most rented machines */
    for (count term = 0; term < depth; term++, a += along, b += b_pitch) {
        if (wanted) __builtin_prefetch(wanted->lines[term] + place);
        for (int row = 0; row < ROWS; row++)
            for (int at = 0; at < vectors; at++) sums[row][at] += a[row * down] * load(b + at * LANES, LANES);
        __asm__ volatile("" ::: "memory"); /* or GCC loads for all four turns at once, and runs out of registers */
    }
    for (count term = depth; wanted && term < wanted->size; term++) __builtin_prefetch(wanted->lines[term] + place);
    for (int row = 0; row < ROWS; row++)
        for (int at = 0; at < vectors; at++) store(c + row * c_pitch + at * LANES, sums[row][at], LANES);
}

INLINE void multiply_rows(const float *a, int down, int along, const float *b, count b_pitch, float *c, count c_pitch,
                          count depth, count columns, int adds, const wishes *wanted, count place) {
    count left = round_up(columns, LANES) / LANES;
    for (; left >= VECTORS; left -= VECTORS, b += SLICE, c += SLICE, place += SLICE)
        multiply_part(a, down, along, b, b_pitch, c, c_pitch, depth, VECTORS, adds, wanted, place);
    if (VECTORS > 3 && left == 3)
        multiply_part(a, down, along, b, b_pitch, c, c_pitch, depth, VECTORS - 1, adds, wanted, place);
    else if (left == 2) multiply_part(a, down, along, b, b_pitch, c, c_pitch, depth, 2, adds, wanted, place);
    else if (left == 1) multiply_part(a, down, along, b, b_pitch, c, c_pitch, depth, 1, adds, wanted, place);
}

/* For matrices whose product is symmetric, as that of polynomials of one symmetric matrix is. */
static void multiply_symmetric(const float *a, const float *b, float *c, count width) {
    for (count row = 0; row < round_up(width, LANES); row += ROWS)
        multiply_rows(a + row * SIDE, SIDE, 1, b, SIDE, c + row * SIDE, SIDE, width, row + ROWS, 0, NULL, 0);
    mirror(c, width);
}

/* -- whitening. The tiles of a tall band lie side by side, and those of another one below each other. ----------- */

typedef struct {
    count start, stride, length, width, tiles, is_tall;
} tiling;

/* The part of a tile that fits into a block. It begins `at` lines into the tile, and at `start` in the arrays. */
typedef struct {
    count tile, at, start, rows, columns;
} patch;

INLINE patch find_patch(tiling of, count tile, count at) {
    count length = least(of.length - at, SIDE);
    if (of.is_tall) return (patch){tile, at, of.start + at * of.stride + tile * of.width, length, of.width};
    return (patch){tile, at, of.start + tile * of.width * of.stride + at, of.width, length};
}

/* Patches follow each other in the order of their memory, but at most BLOCKS tiles are unfinished. */
INLINE patch find_next_patch(tiling of, patch now) {
    count first = of.is_tall ? now.tile / BLOCKS * BLOCKS : now.tile;
    count end = of.is_tall ? least(first + BLOCKS, of.tiles) : first + 1;
    if (now.tile + 1 < end) return find_patch(of, now.tile + 1, now.at);
    return now.at + SIDE < of.length ? find_patch(of, first, now.at + SIDE) : find_patch(of, end, 0);
}

/* Copies a patch of the delta into a block. Adds the products of the earlier deltas with it, and with themselves. */
INLINE void measure_patch(const float *delta, const float *earlier, count stride, count rows, count columns,
                          float *target, double *totals) {
    floats product = {0}, squares = {0};
    for (count row = 0; row < rows; row++, delta += stride, earlier += stride, target += SIDE) {
        floats row_product = {0}, row_squares = {0};
        for (count at = 0; at < columns; at += LANES) {
            floats own = load(delta + at, columns - at), old = load(earlier + at, columns - at);
            row_product += old * own, row_squares += old * old;
            store(target + at, own, LANES);
        }
        product += row_product, squares += row_squares;
    }
    totals[0] += add_lanes(product), totals[1] += add_lanes(squares);
}

static void measure_tiles(const float *delta, const float *earlier, tiling of, float *grams, double *totals) {
    block values, turned, sums[BLOCKS];
    count width = of.width, padded = round_up(width, LANES);
    wishes wanted;
    patch now = find_patch(of, 0, 0);
    list_wishes((const float *[]){delta, earlier}, 2, of.stride, now.columns, SIDE, &wanted);
    for (patch next; now.tile < of.tiles; now = next) {
        next = find_next_patch(of, now);
        const float *own = delta + now.start, *old = earlier + now.start;
        if (now.columns == SIDE) measure_patch(own, old, of.stride, now.rows, SIDE, values, totals);
        else measure_patch(own, old, of.stride, now.rows, now.columns, values, totals);
        if (!of.is_tall) {
            memset(values + width * SIDE, 0, 4 * SIDE * (padded - width));
            transpose(values, padded, now.columns, turned);
        }

        /* Add the lower half of the inner products of the tile's lines. */
        const float *lines = of.is_tall ? values : turned;
        float *gram = sums[now.tile % BLOCKS];
        if (now.at == 0) memset(gram, 0, 4 * SIDE * padded);
        for (count row = 0, length = least(of.length - now.at, SIDE); row < width; row += ROWS)
            multiply_rows(lines + row, 1, SIDE, lines, SIDE, gram + row * SIDE, SIDE, length, row + ROWS, 1, &wanted,
                          next.start + row * of.stride);
        if (now.at + SIDE < of.length) continue;
        mirror(gram, width);
        write_block(gram, width, width, grams + now.tile * width * width, width);
    }
}

/* Writes `matrix * factor + diagonal * identity`. */
static void scale(const float *matrix, count width, float factor, float diagonal, float *result) {
    for (count row = 0; row < round_up(width, LANES); row++) {
        for (count at = row * SIDE; at < row * SIDE + width; at += LANES)
            store(result + at, load(matrix + at, LANES) * factor, LANES);
        result[row * SIDE + row] += row < width ? diagonal : 0;
    }
}

/* Returns the sum of the products of all elements. Outside of the matrices, the blocks have zeros. */
static float dot(const float *a, const float *b, count width) {
    floats sums = {0};
    for (count row = 0; row < width; row++) {
        floats of_row = {0};
        for (count at = row * SIDE; at < row * SIDE + width; at += LANES)
            of_row += load(a + at, LANES) * load(b + at, LANES);
        sums += of_row;
    }
    return add_lanes(sums);
}

typedef struct {
    const float *stretches;
    count steps;
    float floor, min_squares;
} iteration;

/* Replaces the inner products of a tile's lines by its root. Adds the tile's with itself and its whitened form. */
static void find_root(float *matrix, count width, iteration by, double *totals) {
    block gram, rest, factor, product, one, other;
    float *root = one, *spare = other, squares = 0;
    for (count line = 0; line < width; line++) squares += matrix[line * width + line];
    read_block(matrix, width, width, width, gram);
    scale(gram, width, squares >= by.min_squares ? 1 / squares : 0, 0, gram);
    scale(gram, width, 1 / (1 + by.floor), by.floor / width / (1 + by.floor), rest);
    for (count step = 0; step < by.steps; step++) {
        float stretch = __builtin_sqrtf(by.stretches[step]), *into = step ? factor : root;
        scale(rest, width, -0.5f * stretch * by.stretches[step], 1.5f * stretch, into);
        if (step) {
            multiply_symmetric(factor, root, spare, width);
            float *unused = root;
            root = spare, spare = unused;
        }
        if (step < by.steps - 1) {
            multiply_symmetric(into, rest, product, width);
            multiply_symmetric(product, into, rest, width);
        }
    }
    multiply_symmetric(root, gram, product, width);
    float white_squares = dot(product, root, width);
    scale(root, width, white_squares >= by.min_squares ? 1 / __builtin_sqrtf(white_squares) : 0, 0, root);
    totals[0] += squares, totals[1] += dot(root, gram, width) * squares;
    write_block(root, width, width, matrix, width);
}

/* A vector is its own whitened form. Sums in fp32 are kept short, because long ones lose their last terms. */
static void measure_vector(const float *delta, const float *earlier, count size, double *totals) {
    for (count start = 0; start < size; start += PANEL) {
        floats squares = {0}, product = {0}, earlier_squares = {0};
        for (count at = start; at < least(start + PANEL, size); at += LANES) {
            floats own = load(delta + at, size - at), old = load(earlier + at, size - at);
            ask_for(delta + AHEAD, at), ask_for(earlier + AHEAD, at);
            squares += own * own, product += old * own, earlier_squares += old * old;
        }
        totals[0] += add_lanes(squares), totals[2] += add_lanes(product), totals[3] += add_lanes(earlier_squares);
    }
    totals[1] = totals[0];
}

void measure_bands(const float *delta, const float *earlier, const tiling *bands, count left, const float *stretches,
                   count steps, float floor, float min_squares, float *roots, double *totals) {
    iteration by = {stretches, steps, floor, min_squares};
    for (const tiling *of = bands; left--; roots += of->tiles * of->width * of->width, of++, totals += 4) {
        if (of->width == 1) {
            measure_vector(delta + of->start, earlier + of->start, of->length, totals);
            continue;
        }
        measure_tiles(delta, earlier, *of, roots, totals + 2);
        for (count tile = 0; tile < of->tiles; tile++)
            find_root(roots + tile * of->width * of->width, of->width, by, totals);
    }
}

/* -- the outer step. Its arrays have one shape and stride, and results may take the place of inputs. ------------ */

typedef struct {
    float *delta, *earlier, *parameters, *new_earlier, *new_parameters;
} arrays;
typedef struct {
    float white, delta, earlier, momentum, kept_size;
} shares;

INLINE void step_values(arrays all, count start, count size, const float *white, shares of) {
    for (count column = 0; column < size; column += LANES) {
        count at = start + column, left = size - column;
        floats delta = load(all.delta + at, left), earlier = load(all.earlier + at, left);
        floats old = load(all.parameters + at, left), even = load(white + column, left);
        floats change = multiply_add(even, of.white, multiply_add(earlier, of.earlier, delta * of.delta));
        words may_change = (words)(old > of.kept_size) | (words)(old < -of.kept_size) | (words)(delta != 0.0f);
        store(all.new_earlier + at, multiply_add(earlier, of.momentum, even), left);
        store(all.new_parameters + at, old - (floats)((words)change & may_change), left);
    }
}

static void step_vector(arrays all, shares of, count start, count size) {
    count lines = size / LINE * LINE;
    for (count at = start; at < start + lines; at += LINE) {
        count later = at + LEAD;
        __builtin_prefetch(all.delta + later), __builtin_prefetch(all.earlier + later);
        __builtin_prefetch(all.parameters + later);
        __builtin_prefetch(all.new_earlier + later), __builtin_prefetch(all.new_parameters + later);
        step_values(all, at, LINE, all.delta + at, of);
    }
    step_values(all, start + lines, size - lines, all.delta + start + lines, of);
}

/* Products wait for the processor, and steps for memory. So both take turns: while a strip of rows is whitened, the
 * one before it is stepped, in the order of its memory. This is its rest, from `column` of its first row. */
typedef struct {
    arrays all;
    shares of;
    const float *white;
    count start, column, rows, columns;
    count stride, pitch; /* from one row to the next, in the arrays and in `white` */
    count turn;          /* values that are stepped after each product */
    wishes wanted;       /* as many values of each array */
} backlog;

/* Returns the place of the values that will be stepped a little later. */
INLINE count find_lead(const backlog *rest) {
    count column = rest->column + LEAD;
    return rest->start + column + (column < rest->columns ? 0 : rest->stride - rest->columns);
}

/* Steps the values of one turn, or the rest of a row. */
static void catch_up(backlog *rest) {
    if (!rest->rows) return;
    count size = least(rest->columns - rest->column, rest->turn), whole = size / LANES * LANES;
    count start = rest->start + rest->column;
    const float *white = rest->white + rest->column;
    arrays all = rest->all;
    shares of = rest->of;
    for (count at = 0; at < whole; at += LANES) step_values(all, start + at, LANES, white + at, of);
    step_values(all, start + whole, size - whole, white + whole, of);
    if ((rest->column += size) == rest->columns)
        rest->rows--, rest->column = 0, rest->start += rest->stride, rest->white += rest->pitch;
}

/* Finishes the backlog, and makes a strip that was just whitened the next one. */
static void replace_backlog(backlog *rest, const float *white, count pitch, count start, count rows, count columns) {
    while (rest->rows) catch_up(rest);
    int is_one_row = rows && columns == pitch && columns == rest->stride;
    rest->white = white, rest->pitch = pitch, rest->start = start;
    rest->rows = is_one_row ? 1 : rows, rest->columns = is_one_row ? rows * columns : columns;
}

/* Copies a matrix as slices of SLICE columns, each of which a product reads in the order of its memory. */
static void read_slices(const float *source, count stride, count rows, count columns, float *slices) {
    for (count row = 0; row < rows; row++, source += stride) {
        float *target = slices + row * SLICE;
        count at = 0;
        for (; at + SLICE <= columns; at += SLICE, target += SLICE * rows) copy_vectors(source + at, SLICE, target);
        copy_vectors(source + at, columns - at, target);
    }
}

/* Multiplies rows of a block with such slices, and steps as many values of the backlog meanwhile. */
static void whiten_strip(const float *left, const float *slices, count rows, count depth, count columns, float *white,
                         count pitch, backlog *rest) {
    for (count at = 0; at < columns; at += SLICE, slices += SLICE * depth)
        for (count row = 0, some = least(columns - at, SLICE); row < rows; row += ROWS) {
            multiply_rows(left + row * SIDE, SIDE, 1, slices, SLICE, white + row * pitch + at, pitch, depth, some, 0,
                          &rest->wanted, find_lead(rest));
            catch_up(rest);
        }
}

/* What whitening needs beside the arrays. The products are written to the two strips in turn. */
typedef struct {
    block left;
    float slices[SIDE * PANEL], strips[2][STRIP_ROWS * PANEL];
    int turn;
} workspace;

/* A strip has rows of several tiles, each of which is multiplied with its root. */
static void step_tall(tiling of, const float *roots, workspace *in, backlog *rest) {
    count width = of.width, room = round_up(width, SLICE) * width;
    for (count first = 0; first < of.tiles; first += PANEL / SIDE) {
        count some = least(of.tiles - first, PANEL / SIDE), columns = some * width;
        count pitch = columns - width + round_up(width, LANES); /* products are written in whole vectors */
        for (count tile = 0; tile < some; tile++)
            read_slices(roots + (first + tile) * width * width, width, width, width, in->slices + tile * room);
        for (count row = 0; row < of.length; row += STRIP_ROWS) {
            count rows = least(of.length - row, STRIP_ROWS), start = of.start + row * of.stride + first * width;
            float *white = in->strips[in->turn ^= 1];
            for (count tile = 0; tile < some; tile++) {
                read_block(rest->all.delta + start + tile * width, of.stride, rows, width, in->left);
                whiten_strip(in->left, in->slices + tile * room, rows, width, width, white + tile * width, pitch, rest);
            }
            replace_backlog(rest, white, pitch, start, rows, columns);
        }
    }
}

/* A strip is the product of some rows of a root with columns of its tile, which are copied before any is stepped. */
static void step_wide(tiling of, const float *roots, workspace *in, backlog *rest) {
    count width = of.width;
    for (count tile = 0; tile < of.tiles; tile++) {
        read_block(roots + tile * width * width, width, width, width, in->left);
        for (count at = 0; at < of.length; at += PANEL) {
            count columns = least(of.length - at, PANEL), pitch = round_up(columns, LANES);
            count start = of.start + tile * width * of.stride + at;
            read_slices(rest->all.delta + start, of.stride, width, columns, in->slices);
            for (count row = 0; row < width; row += STRIP_ROWS) {
                count rows = least(width - row, STRIP_ROWS);
                float *white = in->strips[in->turn ^= 1];
                whiten_strip(in->left + row * SIDE, in->slices, rows, width, columns, white, pitch, rest);
                replace_backlog(rest, white, pitch, start + row * of.stride, rows, columns);
            }
        }
    }
}

static void step_tiles(arrays all, shares of, tiling band, const float *roots) {
    workspace space;
    space.turn = 0;
    backlog rest = {.all = all, .of = of, .stride = band.stride};
    count ahead = band.is_tall ? 2 * STRIP_ROWS * band.stride : PANEL; /* to a part that a later product needs */
    count columns = least(round_up(band.is_tall ? band.width : band.length, LINE), SLICE);
    const float *needed[] = {all.parameters, all.earlier, all.new_earlier, all.new_parameters, all.delta,
                             all.delta + ahead};
    rest.turn = ROWS * columns;
    list_wishes(needed, MAX_WISHED_ARRAYS, columns, columns, band.width, &rest.wanted); /* rows without gaps */
    (band.is_tall ? step_tall : step_wide)(band, roots, &space, &rest);
    replace_backlog(&rest, NULL, 0, 0, 0, 0);
}

void step_bands(const arrays *all, const tiling *bands, count left, const float *roots, const shares *of) {
    for (; left--; roots += bands->tiles * bands->width * bands->width, bands++, of++)
        if (bands->width == 1) step_vector(*all, *of, bands->start, bands->length);
        else step_tiles(*all, *of, *bands, roots);
}

/* -- models in bf16: these loops are simple enough for the compiler to vectorize ------------------------------- */

INLINE float widen_pattern(uint16_t pattern) {
    uint32_t bits = (uint32_t)pattern << 16;
    float value;
    memcpy(&value, &bits, 4);
    return value;
}

/* Rounds to the nearest number, and ties to the even one. NaN stays NaN. */
INLINE uint16_t round_to_pattern(float value) {
    uint32_t bits;
    memcpy(&bits, &value, 4);
    return ((bits & ~SIGN) > INFINITE ? bits | 0x400000u : bits + 0x7FFFu + (bits >> 16 & 1)) >> 16;
}

void approach_in_bf16(const float *target, const uint16_t *own, float share, uint16_t *out, count size) {
    for (count at = 0; at < size; at++) {
        float from = widen_pattern(own[at]);
        float to = share == 1 ? target[at] : from + share * (target[at] - from);
        out[at] = round_to_pattern(widen_pattern(round_to_pattern(to)) - from);
    }
}

void subtract_in_bf16(uint16_t *values, const uint16_t *others, count size) {
    for (count at = 0; at < size; at++)
        values[at] = round_to_pattern(widen_pattern(values[at]) - widen_pattern(others[at]));
}
