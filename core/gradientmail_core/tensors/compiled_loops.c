/* The loops that take most of a merge's time. compiled_loops.py checks their arguments, and says what they compute.
 *
 * They are written with the vector types of GCC and Clang, and compiled once for each instruction set. Inputs may
 * lie at any address. Little-endian processors only.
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
enum { BEHIND = 2 * ROWS }; /* multiplying so many rows takes longer than memory needs to answer */
enum { STRIP_ROWS = 16, STRIP_TILES = 16 }; /* with rows of only four tiles, a step takes a fifth longer */
enum { AHEAD = 2 * GROUP }; /* encoding so many values takes longer than memory needs to answer */

#define INLINE static inline __attribute__((always_inline))
#define SIGN 0x80000000u
#define INFINITE 0x7F800000u

typedef ptrdiff_t count;
typedef float floats __attribute__((vector_size(4 * LANES), aligned(1), may_alias));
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

INLINE float add_lanes(floats values) {
    typedef float four __attribute__((vector_size(16)));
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
        for (int at = 0; at < GROUP; at += LANES) {
            floats magnitudes = (floats)((words)load(values + at, LANES) & ~SIGN);
            sums += magnitudes;
            squares += magnitudes * magnitudes;
        }
        float total = add_lanes(sums);
        if (!(total == 0 || (total >= low && total <= high))) return 0;
        float border = total == 0 ? 0 : share * add_lanes(squares) / total;
        border = border > total / GROUP ? border : total / GROUP;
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
        levels[0] = total > above && highs < GROUP ? (total - above) / (GROUP - highs) : 0;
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

/* Copies a matrix into a block, and fills its rows and columns up to whole vectors with zeros. */
static void read_block(const float *source, count stride, count rows, count columns, float *target) {
    for (count row = 0; row < round_up(rows, LANES); row++)
        for (count at = 0; at < columns; at += LANES)
            *(floats *)(target + row * SIDE + at) =
                row < rows ? load(source + row * stride + at, columns - at) : (floats){0};
}

static void write_block(const float *source, count rows, count columns, float *target, count stride) {
    for (count row = 0; row < rows; row++)
        for (count at = 0; at < columns; at += LANES)
            store(target + row * stride + at, load(source + row * SIDE + at, LANES), columns - at);
}

static void interleave(const float *restrict source, float *restrict target) {
    for (int at = 0; at < SIDE * SIDE / 2; at++)
        target[2 * at] = source[at], target[2 * at + 1] = source[SIDE * SIDE / 2 + at];
}

/* Interleaving the halves of a block rotates the bits of each index by one, and six of them name the column. */
static void transpose(float *values, float *spare) {
    for (int pair = 0; pair < 3; pair++) interleave(values, spare), interleave(spare, values);
}

/* ROWS rows and some vectors of a product. An element of `a` is at row * down + index * along. */
INLINE void multiply_part(const float *a, int down, int along, const float *b, float *c, count depth, int vectors,
                          int adds) {
    floats sums[ROWS][VECTORS];
    for (int row = 0; row < ROWS; row++)
        for (int at = 0; at < vectors; at++)
            sums[row][at] = adds ? load(c + row * SIDE + at * LANES, LANES) : (floats){0};
    for (; depth--; a += along, b += SIDE)
        for (int row = 0; row < ROWS; row++)
            for (int at = 0; at < vectors; at++) sums[row][at] += a[row * down] * load(b + at * LANES, LANES);
    for (int row = 0; row < ROWS; row++)
        for (int at = 0; at < vectors; at++) store(c + row * SIDE + at * LANES, sums[row][at], LANES);
}

INLINE void multiply_rows(const float *a, int down, int along, const float *b, float *c, count depth, count columns,
                          int adds) {
    count at = 0, end = round_up(columns, LANES);
    for (; at + VECTORS * LANES <= end; at += VECTORS * LANES)
        multiply_part(a, down, along, b + at, c + at, depth, VECTORS, adds);
    if (VECTORS > 3 && end - at == 3 * LANES) multiply_part(a, down, along, b + at, c + at, depth, VECTORS - 1, adds);
    else if (end - at == 2 * LANES) multiply_part(a, down, along, b + at, c + at, depth, 2, adds);
    else if (end - at == LANES) multiply_part(a, down, along, b + at, c + at, depth, 1, adds);
}

static void multiply(const float *a, const float *b, float *c, count rows, count depth, count columns) {
    for (count row = 0; row < rows; row += ROWS)
        multiply_rows(a + row * SIDE, SIDE, 1, b, c + row * SIDE, depth, columns, 0);
}

/* Adds the lower half of the inner products of a block's columns. */
static void add_gram(const float *lines, count length, count width, float *gram) {
    for (count row = 0; row < width; row += ROWS)
        multiply_rows(lines + row, 1, SIDE, lines, gram + row * SIDE, length, row + ROWS, 1);
}

/* -- whitening. The tiles of a tall slab lie side by side, and those of another one below each other. ----------- */

void compute_grams(const float *slab, count stride, count length, count width, count tiles, int is_tall, float *grams) {
    block lines = {0}, spare, gram;
    for (count tile = 0; tile < tiles; tile++, grams += width * width) {
        memset(gram, 0, 4 * SIDE * round_up(width, ROWS));
        for (count at = 0; at < length; at += SIDE) {
            count some = least(length - at, SIDE);
            const float *source = is_tall ? slab + at * stride + tile * width : slab + tile * width * stride + at;
            read_block(source, stride, is_tall ? some : width, is_tall ? width : some, lines);
            if (!is_tall) transpose(lines, spare);
            add_gram(lines, some, width, gram);
        }
        for (count row = 0; row < width; row++)
            for (count column = 0; column <= row; column++)
                grams[row * width + column] = grams[column * width + row] = gram[row * SIDE + column];
    }
}

/* Writes `matrix * factor + diagonal * identity`. */
static void scale(const float *matrix, count width, float factor, float diagonal, float *result) {
    for (count row = 0; row < round_up(width, ROWS); row++) {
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

void find_roots(const float *grams, count width, count tiles, const float *stretches, count steps, float floor,
                float min_squares, float *roots, float *cosines) {
    block gram, rest, factor, product, one, other;
    for (; tiles--; grams += width * width, roots += width * width) {
        float *root = one, *spare = other, squares = 0;
        for (count line = 0; line < width; line++) squares += grams[line * width + line];
        read_block(grams, width, width, width, gram);
        scale(gram, width, squares >= min_squares ? 1 / squares : 0, 0, gram);
        scale(gram, width, 1 / (1 + floor), floor / width / (1 + floor), rest);
        for (count step = 0; step < steps; step++) {
            float stretch = __builtin_sqrtf(stretches[step]), *into = step ? factor : root;
            scale(rest, width, -0.5f * stretch * stretches[step], 1.5f * stretch, into);
            if (step) {
                multiply(factor, root, spare, width, width, width);
                float *unused = root;
                root = spare, spare = unused;
            }
            if (step < steps - 1) {
                multiply(into, rest, product, width, width, width);
                multiply(product, into, rest, width, width, width);
            }
        }
        multiply(root, gram, product, width, width, width);
        float white_squares = dot(product, root, width);
        scale(root, width, white_squares >= min_squares ? 1 / __builtin_sqrtf(white_squares) : 0, 0, root);
        *cosines++ = dot(root, gram, width);
        write_block(root, width, width, roots, width);
    }
}

/* -- the outer step. Its arrays have one shape and stride, and results may take the place of inputs. ------------ */

typedef struct {
    float *delta, *earlier, *parameters, *new_earlier, *new_parameters;
} arrays;
typedef struct {
    float white, delta, earlier, momentum;
} shares;
typedef struct {
    floats product, squares; /* of the parameters with the delta, and with themselves */
} scale_sums;

/* Results that fill whole cache lines are streamed, so that the processor needn't first read what they replace. */
INLINE int is_streamed(arrays all, count start, count size) {
    uintptr_t borders = (uintptr_t)(all.new_earlier + start) | (uintptr_t)(all.new_parameters + start) | 4 * size;
    return CAN_STREAM && borders % (4 * LINE) == 0;
}

/* Returns how many values come before the first whole cache line. Once they are done, the others can be streamed. */
INLINE count measure_head(const float *values) { return CAN_STREAM ? -(uintptr_t)values % (4 * LINE) / 4 : 0; }

INLINE void step_row(arrays all, count start, count size, const float *white, shares of, scale_sums *sums) {
    int streams = is_streamed(all, start, size);
    for (count column = 0; column < size; column += LANES) {
        count at = start + column, left = size - column;
        floats delta = load(all.delta + at, left), earlier = load(all.earlier + at, left);
        floats old = load(all.parameters + at, left), even = load(white + column, left);
        floats change = earlier * of.earlier + delta * of.delta + even * of.white;
        words may_change = (words)(old != 0.0f) | (words)(delta != 0.0f);
        sums->product += old * delta, sums->squares += old * old;
        floats momentum = earlier * of.momentum + even, stepped = old - (floats)((words)change & may_change);
        if (streams) STREAM(all.new_earlier + at, momentum), STREAM(all.new_parameters + at, stepped);
        else store(all.new_earlier + at, momentum, left), store(all.new_parameters + at, stepped, left);
    }
}

INLINE void step_long_row(arrays all, count start, count size, const float *white, shares of, scale_sums *sums) {
    count head = least(measure_head(all.new_parameters + start), size), tail = size - (size - head) % LINE;
    step_row(all, start, head, white, of, sums);
    step_row(all, start + head, tail - head, white + head, of, sums);
    step_row(all, start + tail, size - tail, white + tail, of, sums);
}

/* Memory that is asked for before a product arrives during it. The delta's next block begins so far `ahead`. */
INLINE void prefetch_row(arrays all, count start, count size, count ahead) {
    int streams = is_streamed(all, start, size);
    for (count at = start; at < start + size; at += LINE) {
        __builtin_prefetch(all.parameters + at), __builtin_prefetch(all.earlier + at);
        __builtin_prefetch(all.delta + at + ahead, 0, 2);
        if (!streams) __builtin_prefetch(all.new_earlier + at), __builtin_prefetch(all.new_parameters + at);
    }
}

INLINE void add_sums(scale_sums sums, double *totals) {
    totals[0] += add_lanes(sums.product), totals[1] += add_lanes(sums.squares);
}

void step_vector(const arrays *all, const shares *of, double *totals, count size) {
    scale_sums sums = {0};
    step_long_row(*all, 0, size, all->delta, *of, &sums);
    add_sums(sums, totals);
    FINISH_STREAMS();
}

/* Tall tiles lie side by side. One after the other, they would read memory in short pieces that are far apart. So a few
 * rows of several are whitened, and then stepped as whole rows. */
void step_strips(const arrays *all, const shares *of, double *totals, count stride, count length, count width,
                 count tiles, const float *roots) {
    block root, lines, white;
    float strip[STRIP_ROWS][STRIP_TILES * SIDE] __attribute__((aligned(64)));
    for (count at = 0; at < length; at += STRIP_ROWS)
        for (count first = 0; first < tiles; first += STRIP_TILES) {
            count rows = least(length - at, STRIP_ROWS), some = least(tiles - first, STRIP_TILES);
            count start = at * stride + first * width, columns = some * width;
            for (count tile = 0; tile < some; tile++) {
                const float *right = roots + (first + tile) * width * width;
                if (width < SIDE) read_block(right, width, width, width, root), right = root;
                read_block(all->delta + start + tile * width, stride, rows, width, lines);
                multiply(lines, right, white, rows, width, width);
                write_block(white, rows, width, strip[0] + tile * width, STRIP_TILES * SIDE);
            }
            scale_sums sums = {0};
            for (count row = 0; row < rows; row++)
                step_long_row(*all, start + row * stride, columns, strip[row], *of, &sums);
            add_sums(sums, totals);
        }
    FINISH_STREAMS();
}

void step_tiles(const arrays *all, const shares *of, double *totals, count stride, count length, count width,
                count tiles, int is_tall, const float *roots) {
    block root, lines, white;
    count head = is_tall || stride % LINE ? 0 : measure_head(all->new_parameters);
    for (count tile = 0; tile < tiles; tile++, roots += width * width) {
        read_block(roots, width, width, width, root);
        for (count at = 0, some; at < length; at += some) {
            some = least(length - at, at < head ? head : SIDE);
            count rows = is_tall ? some : width, columns = is_tall ? width : some;
            count start = is_tall ? at * stride + tile * width : tile * width * stride + at;
            const float *left = is_tall ? lines : root, *right = is_tall ? root : lines;
            read_block(all->delta + start, stride, rows, columns, lines);
            count ahead = at + 2 * some > length ? 0 : is_tall ? some * stride : some;
            scale_sums sums = {0};
            for (count row = 0; row < rows + BEHIND; row += ROWS) {
                for (count next = row; next < least(row + ROWS, rows); next++)
                    prefetch_row(*all, start + next * stride, columns, ahead);
                if (row < rows) multiply(left + row * SIDE, right, white + row * SIDE, ROWS, width, columns);
                for (count done = row - BEHIND; 0 <= done && done < least(row - BEHIND + ROWS, rows); done++)
                    step_row(*all, start + done * stride, columns, white + done * SIDE, *of, &sums);
            }
            add_sums(sums, totals);
        }
    }
    FINISH_STREAMS();
}
