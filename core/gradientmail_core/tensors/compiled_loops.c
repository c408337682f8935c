/* The loops that take most of a merge's time. compiled_loops.py checks their arguments, and says what they compute.
 *
 * They are written with the vector types of GCC and Clang, and compiled once for each instruction set. Inputs may
 * lie at any address. Little-endian processors only. A call needs up to 420 KB of its thread's stack.
 */

#include <stddef.h>
#include <stdint.h>
#include <string.h>

/* A product keeps ROWS * VECTORS sums in registers. STREAM writes a vector to memory, past the caches. */
#if defined(__AVX512F__)
#include <immintrin.h>
enum { LANES = 16, VECTORS = 4, CAN_STREAM = 1 };
#define STREAM _mm512_stream_ps
#define FINISH_STREAMS _mm_sfence
#elif defined(__AVX2__)
#include <immintrin.h>
enum { LANES = 8, VECTORS = 2, CAN_STREAM = 1 };
#define STREAM _mm256_stream_ps
#define FINISH_STREAMS _mm_sfence
#else
enum { LANES = 4, VECTORS = 4, CAN_STREAM = 0 };
#define STREAM(target, values) store(target, values, LANES)
#define FINISH_STREAMS()
#endif
enum { ROWS = 4, SIDE = 64, GROUP = 256 };
enum { LINE = 16 }; /* values in a cache line */
enum { SLICE = VECTORS * LANES }; /* columns that a product works on at once */
enum { STRIP_ROWS = 16 };         /* with 8, a step takes a quarter longer; 32 gain nothing */
enum { PANEL = 1024 };            /* columns of a strip; with 256, a step takes a fifth longer */
enum { BLOCKS = 8 };              /* are read side by side; 4 take a third longer for rows of 384, and 16 gain little */
enum { TURN = 128 };              /* values that are read or stepped between products; 64 and 256 are a little slower */
enum { AHEAD = 2 * GROUP };       /* encoding so many values takes longer than memory needs to answer */
enum { TURNS_AHEAD = 2 * TURN };  /* and so do the products for so many */

#define INLINE static inline __attribute__((always_inline))
#define SIGN 0x80000000u
#define INFINITE 0x7F800000u
#define ZERO_BORDER_SHARE 0.5f /* as in codec_integer.py */

typedef ptrdiff_t count;
typedef float floats __attribute__((vector_size(4 * LANES), aligned(1), may_alias));
typedef float four __attribute__((vector_size(16), may_alias));
typedef uint32_t words __attribute__((vector_size(4 * LANES)));
typedef uint16_t halves __attribute__((vector_size(2 * LANES), aligned(1), may_alias));
typedef float block[SIDE * SIDE] __attribute__((aligned(64)));

int is_supported(void) {
#if defined(__AVX512F__)
    return __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw") &&
           __builtin_cpu_supports("avx512vl");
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

/* -- error feedback. Sizes are multiples of GROUP. ------------------------------------------------------------- */

void add_bf16(float *values, const uint16_t *patterns, count size, float factor) {
    for (count at = 0; at < size; at += LANES) {
        words wide = __builtin_convertvector(*(const halves *)(patterns + at), words) << 16;
        *(floats *)(values + at) += (floats)wide * factor;
    }
}

void subtract_to_bf16(const float *a, const float *b, uint16_t *patterns, count size) {
    for (count at = 0; at < size; at += LANES) {
        words bits = (words)(*(const floats *)(a + at) - *(const floats *)(b + at));
        *(halves *)(patterns + at) = __builtin_convertvector((bits + 0x8000) >> 16, halves);
    }
}

/* -- two bits for each value ----------------------------------------------------------------------------------- */

int encode_int2(const float *values, count groups, float *levels, uint8_t *packed, float share, float low, float high) {
    for (; groups--; values += GROUP, levels += 2, packed += GROUP / 4) {
        floats sums = {0}, squares = {0}, sums_above = {0}, counts = {0}, ones = sums + 1.0f;
        words is_zero = {0};
        for (int at = 0; at < GROUP; at += LANES) {
            floats magnitudes = (floats)((words)load(values + at, LANES) & ~SIGN);
            sums += magnitudes;
            squares += magnitudes * magnitudes;
            is_zero |= (words)(magnitudes == 0.0f);
        }
        float total = add_lanes(sums);
        if (!(total == 0 || (total >= low && total <= high))) return 0;
        int has_zero = add_lanes((floats)((words)ones & is_zero)) > 0;
        float border = total == 0 ? 0 : (has_zero ? ZERO_BORDER_SHARE : share) * add_lanes(squares) / total;
        border = has_zero || border > total / GROUP ? border : total / GROUP;
        uint32_t codes[GROUP], fours[GROUP / 4];
        for (int at = 0; at < GROUP; at += LANES) {
            floats some = load(values + at, LANES), magnitudes = (floats)((words)some & ~SIGN);
            words is_high = (words)(magnitudes > border), code = (is_high & 1) | ((words)(some < 0.0f) & 2);
            sums_above += (floats)((words)magnitudes & is_high);
            counts += (floats)((words)ones & is_high);
            memcpy(codes + at, &code, sizeof code);
        }
        for (int at = 0; at < GROUP; at++) ((uint8_t *)fours)[at] = (uint8_t)codes[at];
        for (int at = 0; at < GROUP / 4; at++) packed[at] = (uint8_t)(fours[at] * 0x01041040u >> 24);
        float above = add_lanes(sums_above), highs = add_lanes(counts);
        levels[0] = !has_zero && total > above && highs < GROUP ? (total - above) / (GROUP - highs) : 0;
        levels[1] = highs > 0 ? above / highs : 0;
    }
    return 1;
}

int decode_int2(const uint8_t *packed, const uint8_t *scales, count groups, float *values) {
    words zeros = {0}, high_bits = {0};
    for (int lane = 0; lane < LANES; lane++) high_bits[lane] = 1u << 2 * lane;
    for (; groups--; scales += 4) {
        uint32_t both;
        memcpy(&both, scales, 4);
        uint32_t low = both << 16, high = both & 0xFFFF0000u;
        if (low >= INFINITE || high >= INFINITE) return 0;
        for (int at = 0; at < GROUP; at += LANES, packed += LANES / 4, values += LANES) {
            uint32_t codes = 0;
            memcpy(&codes, packed, LANES / 4);
            words level = choose((words)((high_bits & codes) != 0), zeros + high, zeros + low);
            words is_negative = (words)((high_bits << 1 & codes) != 0) & (words)(level != 0);
            *(floats *)values = (floats)(level | (is_negative & SIGN));
        }
    }
    return 1;
}

/* Does all of the above for one group after the other, while the next ones arrive from memory. `earlier` and `sums`
 * may be NULL, and `sums` may be `a`. Returns how many groups were encoded before the first one with unsafe sums. */
count encode_difference(const float *a, const float *b, const uint16_t *earlier, float decay, count groups,
                        uint8_t *scales, uint8_t *packed, uint16_t *residual, float *sums, float share, float low,
                        float high) {
    for (count group = 0, start = 0; group < groups; group++, start += GROUP, scales += 4, packed += GROUP / 4) {
        float values[GROUP], decoded[GROUP], levels[2];
        for (count at = start + AHEAD; at < least(start + AHEAD + GROUP, groups * GROUP); at += LINE) {
            __builtin_prefetch(a + at), __builtin_prefetch(b + at), __builtin_prefetch(residual + at);
            if (earlier) __builtin_prefetch(earlier + at);
        }
        for (int at = 0; at < GROUP; at += LANES)
            store(values + at, load(a + start + at, LANES) - load(b + start + at, LANES), LANES);
        if (earlier) add_bf16(values, earlier + start, GROUP, decay);
        if (!encode_int2(values, 1, levels, packed, share, low, high)) return group;
        for (int level = 0; level < 2; level++) {
            uint32_t bits;
            memcpy(&bits, levels + level, 4);
            uint16_t pattern = (bits + 0x7FFF + (bits >> 16 & 1)) >> 16; /* ties to even */
            memcpy(scales + 2 * level, &pattern, 2);
        }
        decode_int2(packed, scales, 1, decoded);
        subtract_to_bf16(values, decoded, residual + start, GROUP);
        for (int at = 0; sums && at < GROUP; at += LANES)
            store(sums + start + at, load(b + start + at, LANES) + load(decoded + at, LANES), LANES);
    }
    return groups;
}

/* -- sums with the bits that numpy gives ------------------------------------------------------------------------ */

/* `base` may be NULL. Levels are multiplied before they are chosen, so no product is fused with its sum. */
int add_int2(const uint8_t *const *packed, const uint8_t *const *scales, const float *factors, count terms,
             count groups, const float *base, float *sums) {
    words zeros = {0}, high_bits = {0};
    for (int lane = 0; lane < LANES; lane++) high_bits[lane] = 1u << 2 * lane;
    for (count group = 0, start = 0; group < groups; group++, start += GROUP) {
        for (count at = start + AHEAD; at < least(start + AHEAD + GROUP, groups * GROUP); at += LINE) {
            __builtin_prefetch(sums + at);
            if (base) __builtin_prefetch(base + at);
        }
        for (count term = 0; term < terms; term++) {
            uint32_t both;
            memcpy(&both, scales[term] + 4 * group, 4);
            if (both << 16 >= INFINITE || both >= INFINITE) return 0;
            words low = zeros + (both << 16), high = zeros + (both & 0xFFFF0000u);
            words signs = choose((words)(low != 0), zeros + SIGN, zeros); /* a level of zero has no sign */
            words high_signs = choose((words)(high != 0), zeros + SIGN, zeros);
            low = (words)((floats)low * factors[term]), high = (words)((floats)high * factors[term]);
            const float *before = term ? sums : base;
            for (count at = start; at < start + GROUP; at += LANES) {
                uint32_t codes = 0;
                memcpy(&codes, packed[term] + at / 4, LANES / 4);
                words is_high = (words)((high_bits & codes) != 0), is_negative = (words)((high_bits << 1 & codes) != 0);
                floats sum = (floats)(choose(is_high, high, low) ^ (is_negative & choose(is_high, high_signs, signs)));
                if (before) sum += load(before + at, LANES);
                store(sums + at, sum, LANES);
            }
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
            *(floats *)(sums + at) += (floats)((words)(some * some) | zero);
        }
}

/* The products are exact. */
void sum_int2_squares(const uint8_t *packed, const uint8_t *scales, count groups, double *sums) {
    for (; groups--; packed += GROUP / 4, scales += 4) {
        uint64_t codes[GROUP / 32];
        uint32_t both, patterns[2];
        float levels[2];
        memcpy(codes, packed, sizeof codes), memcpy(&both, scales, 4);
        patterns[0] = both << 16, patterns[1] = both & 0xFFFF0000u;
        memcpy(levels, patterns, sizeof levels);
        int highs = 0;
        for (int at = 0; at < GROUP / 32; at++) highs += __builtin_popcountll(codes[at] & 0x5555555555555555u);
        *sums++ = (double)levels[0] * levels[0] * (GROUP - highs) + (double)levels[1] * levels[1] * highs;
    }
}

/* Writes the sum of each row, and behind them that of each column. */
void sum_table(const uint8_t *restrict table, count rows, count columns, uint64_t *restrict sums) {
    uint64_t *restrict of_columns = memset(sums + rows, 0, 8 * columns);
    for (count row = 0; row < rows; row++) {
        uint64_t total = 0, value;
        for (count at = 0; at < columns; at++, table += 8) {
            memcpy(&value, table, 8);
            total += value, of_columns[at] += value;
        }
        sums[row] = total;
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

/* ROWS rows and some vectors of a product. An element of `a` is at row * down + index * along. The rows of `b` and `c`
 * are a pitch apart. */
INLINE void multiply_part(const float *a, int down, int along, const float *b, count b_pitch, float *c, count c_pitch,
                          count depth, int vectors, int adds) {
    floats sums[ROWS][VECTORS];
    for (int row = 0; row < ROWS; row++)
        for (int at = 0; at < vectors; at++)
            sums[row][at] = adds ? load(c + row * c_pitch + at * LANES, LANES) : (floats){0};
#pragma GCC unroll 4 /* a third faster where another thread shares the core, as on most rented machines */
    for (const float *end = b + depth * b_pitch; b != end; a += along, b += b_pitch) {
        for (int row = 0; row < ROWS; row++)
            for (int at = 0; at < vectors; at++) sums[row][at] += a[row * down] * load(b + at * LANES, LANES);
        __asm__ volatile("" ::: "memory"); /* or GCC loads for all four turns at once, and runs out of registers */
    }
    for (int row = 0; row < ROWS; row++)
        for (int at = 0; at < vectors; at++) store(c + row * c_pitch + at * LANES, sums[row][at], LANES);
}

INLINE void multiply_rows(const float *a, int down, int along, const float *b, count b_pitch, float *c, count c_pitch,
                          count depth, count columns, int adds) {
    count left = round_up(columns, LANES) / LANES;
    for (; left >= VECTORS; left -= VECTORS, b += SLICE, c += SLICE)
        multiply_part(a, down, along, b, b_pitch, c, c_pitch, depth, VECTORS, adds);
    if (VECTORS > 3 && left == 3) multiply_part(a, down, along, b, b_pitch, c, c_pitch, depth, VECTORS - 1, adds);
    else if (left == 2) multiply_part(a, down, along, b, b_pitch, c, c_pitch, depth, 2, adds);
    else if (left == 1) multiply_part(a, down, along, b, b_pitch, c, c_pitch, depth, 1, adds);
}

/* For matrices whose product is symmetric, as that of polynomials of one symmetric matrix is. */
static void multiply_symmetric(const float *a, const float *b, float *c, count width) {
    for (count row = 0; row < round_up(width, LANES); row += ROWS)
        multiply_rows(a + row * SIDE, SIDE, 1, b, SIDE, c + row * SIDE, SIDE, width, row + ROWS, 0);
    mirror(c, width);
}

/* -- whitening. The tiles of a tall band lie side by side, and those of another one below each other. ----------- */

typedef struct {
    count start, stride, length, width, tiles, is_tall;
} tiling;

/* Some blocks that lie side by side, each `wide` columns wide. They are read in the order of their memory, while the
 * products of those before are computed. `row` and `column` say how far that is. */
typedef struct {
    const float *delta, *earlier;
    count stride, rows, columns, wide;
    block *blocks;
    count row, column, index;
    floats product, squares; /* of the earlier deltas with the delta, and with themselves */
} panel;

INLINE void read_piece(panel *next, count size) {
    count at = next->row * next->stride + next->column;
    const float *delta = next->delta + at, *earlier = next->earlier + at;
    count ahead = TURNS_AHEAD + (next->column + TURNS_AHEAD < next->columns ? 0 : next->stride - next->columns);
    float *target = next->blocks[next->index] + next->row * SIDE;
    floats product = {0}, squares = {0};
    for (at = ahead; at < ahead + size; at += LINE) __builtin_prefetch(delta + at), __builtin_prefetch(earlier + at);
    for (at = 0; at < size; at += LANES) {
        floats own = load(delta + at, size - at), old = load(earlier + at, size - at);
        product += old * own, squares += old * old;
        store(target + at, own, LANES);
    }
    next->product += product, next->squares += squares, next->index++;
    if ((next->column += size) == next->columns) next->row++, next->column = next->index = 0;
}

/* Reads about TURN values, if any are left. */
static void read_on(panel *next) {
    for (int pieces = TURN / SIDE; pieces-- && next->row < next->rows;) {
        count size = least(next->columns - next->column, next->wide);
        if (size == SIDE) read_piece(next, SIDE);
        else read_piece(next, size);
    }
}

/* Adds the lower half of the inner products of a block's columns. */
static void add_gram(const float *lines, count length, count width, float *gram, panel *next) {
    for (count row = 0; row < width; row += ROWS)
        for (count at = 0; at < row + ROWS; at += SLICE) {
            count columns = least(row + ROWS - at, SLICE);
            multiply_rows(lines + row, 1, SIDE, lines + at, SIDE, gram + row * SIDE + at, SIDE, length, columns, 1);
            for (count turn = 0; turn < columns; turn += LINE) read_on(next);
        }
}

/* Adds the products of each block of a panel to its tile's sums, and reads the next panel meanwhile. */
static void add_panel(panel ready, count width, int is_tall, block *sums, panel *next) {
    block lines;
    count padded = round_up(width, LANES);
    for (count index = 0, at = 0; at < ready.columns; index++, at += ready.wide) {
        float *values = ready.blocks[index];
        if (is_tall) {
            add_gram(values, ready.rows, width, sums[index], next);
            continue;
        }
        count columns = least(ready.columns - at, SIDE);
        memset(values + width * SIDE, 0, 4 * SIDE * (padded - width));
        transpose(values, padded, columns, lines);
        add_gram(lines, columns, width, sums[0], next);
    }
}

/* Returns the panel that begins so far into a tile. A tall one also has blocks of the tiles that follow. */
static panel find_panel(const float *delta, const float *earlier, tiling of, count tile, count at, block *blocks) {
    count start = of.start + (of.is_tall ? at * of.stride + tile * of.width : tile * of.width * of.stride + at);
    panel found = {.delta = delta + start, .earlier = earlier + start, .stride = of.stride, .blocks = blocks};
    found.rows = of.is_tall ? least(of.length - at, SIDE) : of.width;
    found.columns = of.is_tall ? least(of.tiles - tile, BLOCKS) * of.width : least(of.length - at, BLOCKS * SIDE);
    found.wide = of.is_tall ? of.width : SIDE;
    return found;
}

static void measure_tiles(const float *delta, const float *earlier, tiling of, float *grams, double *totals) {
    block blocks[2][BLOCKS], sums[BLOCKS];
    count length = of.length, width = of.width, tiles = of.tiles, is_tall = of.is_tall;
    count together = is_tall ? BLOCKS : 1, along = is_tall ? SIDE : BLOCKS * SIDE, turn = 0;
    panel next = find_panel(delta, earlier, of, 0, 0, blocks[turn]);
    for (count tile = 0; tile < tiles; tile += together) {
        count some = least(tiles - tile, together);
        for (count index = 0; index < some; index++) memset(sums[index], 0, 4 * SIDE * round_up(width, LANES));
        for (count at = 0; at < length; at += along) {
            while (next.row < next.rows) read_on(&next);
            totals[0] += add_lanes(next.product), totals[1] += add_lanes(next.squares);
            panel ready = next;
            if (at + along < length) next = find_panel(delta, earlier, of, tile, at + along, blocks[turn ^= 1]);
            else if (tile + some < tiles) next = find_panel(delta, earlier, of, tile + some, 0, blocks[turn ^= 1]);
            add_panel(ready, width, is_tall, sums, &next);
        }
        for (count index = 0; index < some; index++, grams += width * width)
            mirror(sums[index], width), write_block(sums[index], width, width, grams, width);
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

/* Results that fill whole cache lines are streamed, so that the processor needn't first read what they replace. */
INLINE int is_streamed(arrays all, count start, count size) {
    uintptr_t borders = (uintptr_t)(all.new_earlier + start) | (uintptr_t)(all.new_parameters + start) | 4 * size;
    return CAN_STREAM && borders % (4 * LINE) == 0;
}

/* Returns how many values come before the first whole cache line. Once they are done, the others can be streamed. */
INLINE count measure_head(const float *values) { return CAN_STREAM ? -(uintptr_t)values % (4 * LINE) / 4 : 0; }

INLINE void step_values(arrays all, count start, count size, const float *white, shares of, int streams) {
    for (count column = 0; column < size; column += LANES) {
        count at = start + column, left = streams ? LANES : size - column;
        floats delta = load(all.delta + at, left), earlier = load(all.earlier + at, left);
        floats old = load(all.parameters + at, left), even = load(white + column, left);
        floats change = multiply_add(even, of.white, multiply_add(earlier, of.earlier, delta * of.delta));
        words may_change = (words)(old > of.kept_size) | (words)(old < -of.kept_size) | (words)(delta != 0.0f);
        floats momentum = multiply_add(earlier, of.momentum, even);
        floats stepped = old - (floats)((words)change & may_change);
        if (streams) STREAM(all.new_earlier + at, momentum), STREAM(all.new_parameters + at, stepped);
        else store(all.new_earlier + at, momentum, left), store(all.new_parameters + at, stepped, left);
    }
}

static void step_vector(arrays all, shares of, count start, count size) {
    count head = least(measure_head(all.new_parameters + start), size), lines = (size - head) & -LINE;
    count middle = start + head, tail = middle + lines;
    step_values(all, start, head, all.delta + start, of, 0);
    step_values(all, middle, lines, all.delta + middle, of, is_streamed(all, middle, lines));
    step_values(all, tail, size - head - lines, all.delta + tail, of, 0);
}

/* Products wait for the processor, and steps for memory. So both take turns: while a strip of rows is whitened, the
 * one before it is stepped, in the order of its memory. This is its rest, from `column` of its first row. */
typedef struct {
    arrays all;
    shares of;
    const float *white;
    count start, column, rows, columns;
    count due;           /* values that were whitened since the last turn */
    count stride, pitch; /* from one row to the next, in the arrays and in `white` */
    count ahead;         /* from here to a part of the delta that a later product needs */
} backlog;

/* Steps so many values of the first row that is left. */
INLINE void step_backlog(backlog *rest, count size, int streams) {
    step_values(rest->all, rest->start + rest->column, size, rest->white + rest->column, rest->of, streams);
    if ((rest->column += size) == rest->columns)
        rest->rows--, rest->column = 0, rest->start += rest->stride, rest->white += rest->pitch;
}

INLINE void prefetch_backlog(const backlog *rest, count size, int streams) {
    const arrays *all = &rest->all;
    count at = rest->start + rest->column, is_near_end = rest->column + TURNS_AHEAD >= rest->columns;
    count next = at + TURNS_AHEAD + (is_near_end ? rest->stride - rest->columns : 0);
    for (count line = 0; line < size; line += LINE) {
        __builtin_prefetch(all->parameters + next + line), __builtin_prefetch(all->earlier + next + line);
        __builtin_prefetch(all->delta + next + line), __builtin_prefetch(all->delta + at + rest->ahead + line, 0, 2);
        if (streams) continue;
        __builtin_prefetch(all->new_earlier + next + line), __builtin_prefetch(all->new_parameters + next + line);
    }
}

/* Steps about TURN values, or the rest of a row, and asks memory for those that follow. */
static void catch_up(backlog *rest) {
    if (!rest->rows) return;
    count at = rest->start + rest->column, left = rest->columns - rest->column;
    if (left >= TURN + LINE && is_streamed(rest->all, at, TURN)) {
        prefetch_backlog(rest, TURN, 1), step_backlog(rest, TURN, 1);
        return;
    }
    count head = least(measure_head(rest->all.new_parameters + at), left), lines = least(left - head, TURN) & -LINE;
    int streams = is_streamed(rest->all, at + head, lines);
    prefetch_backlog(rest, head + lines, streams);
    if (head) step_backlog(rest, head, 0);
    if (lines) step_backlog(rest, lines, streams);
    if ((left -= head + lines) && left < LINE) step_backlog(rest, left, 0);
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
            multiply_rows(left + row * SIDE, SIDE, 1, slices, SLICE, white + row * pitch + at, pitch, depth, some, 0);
            if ((rest->due += ROWS * some) >= TURN) rest->due -= TURN, catch_up(rest);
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
    rest.ahead = band.is_tall ? 2 * STRIP_ROWS * band.stride : PANEL;
    (band.is_tall ? step_tall : step_wide)(band, roots, &space, &rest);
    replace_backlog(&rest, NULL, 0, 0, 0, 0);
}

void step_bands(const arrays *all, const tiling *bands, count left, const float *roots, const shares *of) {
    for (; left--; roots += bands->tiles * bands->width * bands->width, bands++, of++)
        if (bands->width == 1) step_vector(*all, *of, bands->start, bands->length);
        else step_tiles(*all, *of, *bands, roots);
    FINISH_STREAMS();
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
