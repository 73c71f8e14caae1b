// The functions that all kernels share. A dialect and the elementwise functions come before them.
//
// All memory is read as int, and floats travel as their bits. launches.py describes the packed form of a matrix.

#define LINE_WORDS 32
// A group of 256 threads works on a tile of 64 x 64 positions. It turns a tile around in the *stage*, whose spare
// columns spread a column over the banks of shared memory. A word for each thread follows the stage.
#define PITCH 68
#define STAGE_WORDS (64 * PITCH + 256)

FUNCTION uint pieces(uint length, uint size) { return (length + size - 1) / size; }

FUNCTION uint padded(uint rows) { return pieces(rows, 8) * 8; }

// Divide a number below 2^31 by a multiplication (Granlund and Montgomery 1994). `Text.divide` gives the arguments.
FUNCTION uint quotient(uint number, uint factor, uint shift) { return (mul_hi(number, factor) + number) >> shift; }

FUNCTION int load_float32(GLOBAL const int *source, uint at) { return source[at]; }
FUNCTION int load_bfloat16(GLOBAL const int *source, uint at) { return from_bfloat16(((GLOBAL const ushort *)source)[at]); }
FUNCTION int load_float16(GLOBAL const int *source, uint at) { return from_float16(((GLOBAL const ushort *)source)[at]); }

FUNCTION void spread(int4 four, int *values) { values[0] = four.x, values[1] = four.y, values[2] = four.z, values[3] = four.w; }

FUNCTION int4 join(const int *values) { return INT4(values[0], values[1], values[2], values[3]); }

FUNCTION void load_four_float32(GLOBAL const int *source, uint at, int *values) { spread(*(GLOBAL const int4 *)(source + at), values); }

#define LOAD_FOUR_CODES(widen)                                    \
  int2 codes = *(GLOBAL const int2 *)(source + at / 2);           \
  values[0] = widen(codes.x & 0xFFFF), values[1] = widen(as_uint(codes.x) >> 16); \
  values[2] = widen(codes.y & 0xFFFF), values[3] = widen(as_uint(codes.y) >> 16);

FUNCTION void load_four_bfloat16(GLOBAL const int *source, uint at, int *values) { LOAD_FOUR_CODES(from_bfloat16) }
FUNCTION void load_four_float16(GLOBAL const int *source, uint at, int *values) { LOAD_FOUR_CODES(from_float16) }

// A block of 32 elements is its scale, and then 16 or 8 ushorts with their codes. weights.py describes it.
FUNCTION GLOBAL const ushort *block_of(GLOBAL const int *source, uint at, uint bits) { return (GLOBAL const ushort *)source + at / 32 * (1 + 2 * bits); }

// Return the codes of the element `at` and, if that is even, of the next, in the lowest bits of two bytes.
FUNCTION uint codes_of_8_bits(GLOBAL const ushort *block, uint at) { return block[1 + at % 32 / 2] >> (at % 2 * 8); }
FUNCTION uint codes_of_4_bits(GLOBAL const ushort *block, uint at) { return block[1 + at % 16 / 2] >> (at % 2 * 8 + at % 32 / 16 * 4) & 0x0F0F; }

#define LOAD_FROM_BLOCK(bits)                                                                       \
  FUNCTION int load_block##bits(GLOBAL const int *source, uint at) {                                \
    GLOBAL const ushort *block = block_of(source, at, bits);                                        \
    return from_block##bits(codes_of_##bits##_bits(block, at) & 0xFF, block[0]);                    \
  }                                                                                                 \
  FUNCTION void load_four_block##bits(GLOBAL const int *source, uint at, int *values) {             \
    GLOBAL const ushort *block = block_of(source, at, bits);                                        \
    UNROLL for (uint i = 0; i < 4; i += 2) {                                                        \
      uint codes = codes_of_##bits##_bits(block, at / 4 * 4 + i);                                   \
      values[i] = from_block##bits(codes & 0xFF, block[0]), values[i + 1] = from_block##bits(codes >> 8, block[0]); \
    }                                                                                               \
  }

LOAD_FROM_BLOCK(8)
LOAD_FROM_BLOCK(4)

// Add what one pair of lines contributes to an element of a product.
FUNCTION float add_term(float total, int dot, int left_scale, int right_scale) {
  return total + convert_float_rte(dot) * as_float(left_scale) * as_float(right_scale);
}

// The tiling of a fusion, and the corner of this group's tile.
typedef struct { uint batches, rows, columns, batch, top, left; } Tile;

// In each of four passes, a thread has four adjacent positions of the tile.
FUNCTION uint row_of(uint pass) { return pass * 16 + THREAD / 16; }
FUNCTION uint first_column() { return THREAD % 16 * 4; }

// Return how many of those four exist.
FUNCTION uint count_positions(Tile t, uint pass) {
  uint column = t.left + first_column();
  return t.top + row_of(pass) < t.rows && column < t.columns ? min(4u, t.columns - column) : 0;
}

// Return the first of them, or 0 if none exists, so that a thread can load without asking.
FUNCTION uint first_position(Tile t, uint pass) {
  return count_positions(t, pass) ? (t.batch * t.rows + t.top + row_of(pass)) * t.columns + t.left + first_column() : 0;
}

// Put each thread's 16 values on the stage, with zeros for the positions that do not exist.
FUNCTION void stage_values(LOCAL int *stage, Tile t, const int *values) {
  if (t.top + 64 <= t.rows && t.left + 64 <= t.columns) {
    UNROLL for (uint pass = 0; pass < 4; pass++) *(LOCAL int4 *)(stage + row_of(pass) * PITCH + first_column()) = join(values + 4 * pass);
  } else {
    UNROLL for (uint i = 0; i < 16; i++) stage[row_of(i / 4) * PITCH + first_column() + i % 4] = i % 4 < count_positions(t, i / 4) ? values[i] : 0;
  }
  SYNCHRONIZE();
}

// Read 16 adjacent values of a row of the stage or, if it `is_transposed`, of a column.
FUNCTION void read_quarter(LOCAL const int *stage, bool is_transposed, uint line, uint quarter, int *values) {
  UNROLL for (uint i = 0; i < 16; i++) {
    if (is_transposed) values[i] = stage[(quarter * 16 + i) * PITCH + line];
    else if (i % 4 == 0) spread(*(LOCAL const int4 *)(stage + line * PITCH + quarter * 16 + i), values + i);
  }
}

// Where one of the 64 lines of a staged tile belongs: its row among those of all batches, and its block.
typedef struct { uint row, all_rows, block, depth; bool exists; } Line;

FUNCTION Line line_of(Tile t, bool is_transposed) {
  uint rows = is_transposed ? t.columns : t.rows, row = (is_transposed ? t.left : t.top) + THREAD % 64;
  Line line = {t.batch * rows + row, t.batches * rows, (is_transposed ? t.top : t.left) / 64, is_transposed ? t.rows : t.columns, row < rows};
  return line;
}

// Quantize the staged lines, a quarter in each thread. They lie in `batch` of a matrix with `batches` of `rows` rows.
FUNCTION void pack_tile(LOCAL int *stage, bool is_transposed, Line line, uint batch, uint batches, uint rows, GLOBAL int *packed) {
  LOCAL int *peaks = stage + 64 * PITCH;
  uint quarter = THREAD / 64;
  int values[16], peak = MIN_PEAK_BITS;
  read_quarter(stage, is_transposed, THREAD % 64, quarter, values);
  // The bits of magnitudes are ordered like their values, with infinity and NaN on top.
  UNROLL for (uint i = 0; i < 16; i++) peak = max(peak, values[i] & 0x7FFFFFFF);
  peaks[THREAD] = peak;
  SYNCHRONIZE();
  UNROLL for (uint i = 0; i < 4; i++) peak = max(peak, peaks[i * 64 + THREAD % 64]);

  int gain = gain_of(peak), high[4], low[4];
  UNROLL for (uint i = 0; i < 4; i++) {
    uint first = quantize_pair(values[4 * i], values[4 * i + 2], gain), second = quantize_pair(values[4 * i + 1], values[4 * i + 3], gain);
    high[i] = (first >> 8 & 0x00FF00FF) | (second & 0xFF00FF00);
    low[i] = (first & 0x00FF00FF) | (second << 8 & 0xFF00FF00);
  }
  if (line.exists) {
    uint blocks = pieces(line.depth, 64), number = (batch * blocks + line.block) * padded(rows) + line.row - batch * rows;
    GLOBAL int *target = packed + (size_t)(number / 8) * 8 * LINE_WORDS + quarter * 32 + number % 8 * 4;
    *(GLOBAL int4 *)target = join(high);
    *(GLOBAL int4 *)(target + 128) = join(low);
    if (quarter == 0) packed[(size_t)(batches * blocks * padded(rows)) * LINE_WORDS + number] = scale_of(peak);
  }
}

// Combine each staged line from first to last, in one thread.
#define REDUCE_TILE(stage, is_transposed, t, combine, results)                       \
  {                                                                                  \
    Line line = line_of(t, is_transposed);                                           \
    if (THREAD < 64 && line.exists) {                                                \
      uint length = line.depth - 64 * line.block;                                    \
      int total, terms[16];                                                          \
      if (length >= 64) {                                                            \
        UNROLL for (uint i = 0; i < 64; i++) {                                       \
          if (i % 16 == 0) read_quarter(stage, is_transposed, THREAD, i / 16, terms); \
          total = i ? combine(total, terms[i % 16]) : terms[0];                      \
        }                                                                            \
      } else {                                                                       \
        LOCAL const int *first = stage + THREAD * (is_transposed ? 1 : PITCH);       \
        total = first[0];                                                            \
        for (uint i = 1; i < length; i++) total = combine(total, first[i * (is_transposed ? PITCH : 1)]); \
      }                                                                              \
      results[line.block * line.all_rows + line.row] = total;                        \
    }                                                                                \
  }

// Compute the tile of a shallow product, 16 x 32 elements in each warp, and give each thread its 16 positions.
FUNCTION void multiply_tile(LOCAL int *stage, Tile t, GLOBAL const int *left, GLOBAL const int *right, uint depth, int *values) {
  uint lane = THREAD % 32, row = THREAD / 64 * 16, column = THREAD / 32 % 2 * 32;
  uint blocks = pieces(depth, 64), left_rows = padded(t.rows), right_rows = padded(t.columns);
  GLOBAL const int *left_scales = left + (size_t)(t.batches * blocks * left_rows) * LINE_WORDS;
  GLOBAL const int *right_scales = right + (size_t)(t.batches * blocks * right_rows) * LINE_WORDS;
  float totals[16] = {0.0f};
#pragma unroll 1
  for (uint block = 0; block < blocks; block++) {
    // Beyond an edge, the last lines are multiplied again, and nothing reads the results.
    uint left_first = (t.batch * blocks + block) * left_rows, right_first = (t.batch * blocks + block) * right_rows;
    uint upper = left_first + min(t.top + row, left_rows - 8), lower = left_first + min(t.top + row + 8, left_rows - 8);
    int row_scales[2] = {left_scales[upper + lane / 4], left_scales[lower + lane / 4]};
    UNROLL for (uint j = 0; j < 4; j++) {
      uint first = right_first + min(t.left + column + 8 * j, right_rows - 8);
      int2 scales = *(GLOBAL const int2 *)(right_scales + first + lane % 4 * 2);
      int dots[4];
      multiply_global_lines(left + (size_t)upper * LINE_WORDS, left + (size_t)lower * LINE_WORDS, right + (size_t)first * LINE_WORDS, depth - 64 * block, dots);
      UNROLL for (uint i = 0; i < 4; i++) totals[4 * j + i] = add_term(totals[4 * j + i], dots[i], row_scales[i / 2], i % 2 ? scales.y : scales.x);
    }
  }
  SYNCHRONIZE();
  UNROLL for (uint i = 0; i < 16; i += 2) {
    LOCAL int *pair = stage + (row + i % 4 * 4 + lane / 4) * PITCH + column + i / 4 * 8 + lane % 4 * 2;
    *(LOCAL int2 *)pair = INT2(as_int(totals[i]), as_int(totals[i + 1]));
  }
  SYNCHRONIZE();
  UNROLL for (uint pass = 0; pass < 4; pass++) spread(*(LOCAL const int4 *)(stage + row_of(pass) * PITCH + first_column()), values + 4 * pass);
}

// A deep product, and the part of it that this group computes.
typedef struct {
  GLOBAL const int *left, *right, *left_scales, *right_scales;  // at the tile's lines in the first block
  GLOBAL int *result;                                           // at the tile's corner
  uint blocks, row_stride;
  uint left_step, right_step;  // the lines from one block to the next
  uint rows, columns;          // of the tile, as far as they exist
  bool is_even;                // whether two adjacent results can be written at once
} Product;

// Tiles are taken in bands of eight rows, so that those that run together find their operands in the cache.
FUNCTION Product product_at(GLOBAL const int *left, GLOBAL const int *right, GLOBAL int *result, uint offset, uint row_stride,
                            uint batches, uint rows, uint columns, uint depth, uint tile, uint height, uint width) {
  uint down = pieces(rows, height), across = pieces(columns, width), batch = tile / (down * across);
  tile -= batch * down * across;
  uint band = tile / (8 * across), band_height = min(8u, down - 8 * band), within = tile - band * 8 * across;
  uint top = (8 * band + within % band_height) * height, first = within / band_height * width;
  Product p;
  p.blocks = pieces(depth, 64), p.row_stride = row_stride;
  p.left_step = padded(rows), p.right_step = padded(columns);
  p.rows = min(height, rows - top), p.columns = min(width, columns - first);
  size_t left_line = batch * p.blocks * p.left_step + top, right_line = batch * p.blocks * p.right_step + first;
  p.left = left + left_line * LINE_WORDS, p.right = right + right_line * LINE_WORDS;
  p.left_scales = left + (size_t)(batches * p.blocks * p.left_step) * LINE_WORDS + left_line;
  p.right_scales = right + (size_t)(batches * p.blocks * p.right_step) * LINE_WORDS + right_line;
  p.result = result + offset + (batch * rows + top) * row_stride + first;
  p.is_even = (offset | row_stride | columns) % 2 == 0;
  return p;
}

// Write a warp's 16 x 8 results, whose corner is at `row` and `column` of the tile.
FUNCTION void write_results(Product p, uint row, uint column, const float *totals) {
  row += THREAD % 32 / 4, column += THREAD % 4 * 2;
  UNROLL for (uint i = 0; i < 4; i += 2) {
    GLOBAL int *target = p.result + (row + 4 * i) * p.row_stride + column;
    if (row + 4 * i >= p.rows || column >= p.columns) continue;
    if (p.is_even) {
      *(GLOBAL int2 *)target = INT2(as_int(totals[i]), as_int(totals[i + 1]));
    } else {
      target[0] = as_int(totals[i]);
      if (column + 1 < p.columns) target[1] = as_int(totals[i + 1]);
    }
  }
}

// Begin to copy up to `most` lines of one block to shared memory, of which `count` exist, and their scales.
FUNCTION void fetch_lines(LOCAL int *lines, LOCAL int *scales, GLOBAL const int *source, GLOBAL const int *source_scales,
                          uint count, uint most, uint threads) {
  UNROLL for (uint first = 0; first < most * LINE_WORDS; first += 4 * threads) {
    uint word = first + 4 * THREAD;
    if (word < padded(count) * LINE_WORDS) begin_copy(lines + word, source + word);
  }
  if (4 * THREAD < count) begin_copy(scales + 4 * THREAD, source_scales + 4 * THREAD);
}
