// The kernels that every graph shares. `renderer.library` puts the constants and the elementwise functions before them.
//
// All memory is read as int, and floats travel as their bits. A kernel finds its sizes, and its offsets and strides in
// elements, in a struct at `table + at`. Every work group has GROUP items. See fused/instructions.py for the packed form.

#define GROUP (SIDE * SIDE)
#define PAIRS (BLOCK / 2)
#define BLOCK_WORDS (LANES * (1 + PAIRS))

uint pieces(uint length, uint size) { return (length + size - 1) / size; }

// Return where a row's scale for a block is, within a packed matrix. Its pairs follow, LANES words apart.
uint packed_at(uint batch, uint rows, uint depth, uint row, uint block) {
  uint panel = batch * pieces(rows, LANES) + row / LANES;
  uint panel_words = LANES * (pieces(depth, BLOCK) + pieces(depth, 2));
  return panel * panel_words + block * BLOCK_WORDS + row % LANES;
}

// Return the 32 bits that an element stands for. All items take the same branch.
int widen(global const int *codes, uint encoding, uint index) {
  if (encoding == BFLOAT16) return from_bfloat16(((global const ushort *)codes)[index]);
  if (encoding == FLOAT16) return from_float16(((global const ushort *)codes)[index]);
  return codes[index];
}

typedef struct { uint first, batches, rows, depth, batch_stride, row_stride, stride; } Matrix;

typedef struct { Matrix matrix; uint encoding, result; } Pack;

// A group quantizes one block of one panel.
kernel void pack(global const uint *table, uint at, global const int *codes, global int *result) {
  const Pack p = *(global const Pack *)(table + at);
  const Matrix m = p.matrix;
  local int stage[BLOCK][LANES + 1];  // the spare column spreads a row over the memory's banks
  local int gains[LANES];
  uint item = get_local_id(0), group = get_group_id(0);
  uint blocks = pieces(m.depth, BLOCK), panels = pieces(m.rows, LANES);
  uint block = group % blocks, top = group / blocks % panels * LANES, batch = group / blocks / panels;
  uint height = min((uint)LANES, m.rows - top), width = min((uint)BLOCK, m.depth - block * BLOCK);
  uint corner = m.first + batch * m.batch_stride + top * m.row_stride + block * BLOCK * m.stride;
  global int *packed = result + p.result + packed_at(batch, m.rows, m.depth, top, block);

  for (uint i = item; i < LANES * BLOCK; i += GROUP) {
    // Neighboring items read neighboring elements, whichever way the matrix lies.
    uint row = m.stride == 1 ? i / BLOCK : i % LANES;
    uint column = m.stride == 1 ? i % BLOCK : i / LANES;
    int bits = 0;
    if (row < height && column < width) bits = widen(codes, p.encoding, corner + row * m.row_stride + column * m.stride);
    stage[column][row] = bits;
  }
  barrier(CLK_LOCAL_MEM_FENCE);

  for (uint row = item; row < LANES; row += GROUP) {
    int peak = MIN_PEAK_BITS;
    for (uint column = 0; column < width; column++) peak = max(peak, stage[column][row] & 0x7FFFFFFF);
    packed[row] = scale_of(peak);
    gains[row] = gain_of(peak);
  }
  barrier(CLK_LOCAL_MEM_FENCE);

  for (uint i = item; i < LANES * pieces(width, 2); i += GROUP) {
    uint row = i % LANES, column = i / LANES * 2;
    packed[LANES + i] = quantize_pair(stage[column][row], stage[column + 1][row], gains[row]);
  }
}

#define TILE (SIDE * MICRO)

// Copy one block of TILE rows to local memory: the scales, and then `pairs` pairs. Rows that do not exist are zero.
void stage_tile(local int *tile, global const int *matrix, uint batch, uint rows, uint depth, uint top, uint block, uint pairs) {
  for (uint i = get_local_id(0); i < TILE * (1 + pairs); i += GROUP) {
    uint row = top + i % TILE;
    int word = 0;
    if (row < rows) word = matrix[packed_at(batch, rows, depth, row, block) + i / TILE * LANES];
    tile[i] = word;
  }
}

typedef struct { uint left, right, result, rows, columns, depth, row_stride; } Matmul;

// A group computes TILE x TILE results, and each item MICRO x MICRO of them in registers.
kernel void matmul(global const uint *table, uint at, global const int *left, global const int *right, global int *result) {
  const Matmul p = *(global const Matmul *)(table + at);
  local int left_tile[TILE * (1 + PAIRS)], right_tile[TILE * (1 + PAIRS)];
  uint x = get_local_id(0) % SIDE, y = get_local_id(0) / SIDE, group = get_group_id(0);
  uint across = pieces(p.columns, TILE), down = pieces(p.rows, TILE);
  uint first_column = group % across * TILE, first_row = group / across % down * TILE, batch = group / across / down;
  float totals[MICRO][MICRO] = {{0.0f}};

  for (uint block = 0; block < pieces(p.depth, BLOCK); block++) {
    uint pairs = min((uint)PAIRS, pieces(p.depth, 2) - block * PAIRS);
    stage_tile(left_tile, left + p.left, batch, p.rows, p.depth, first_row, block, pairs);
    stage_tile(right_tile, right + p.right, batch, p.columns, p.depth, first_column, block, pairs);
    barrier(CLK_LOCAL_MEM_FENCE);

    // Unsigned, because the integers of a row that is not finite are arbitrary, and a signed sum must not overflow.
    uint dots[MICRO][MICRO] = {{0}};
    for (uint pair = 1; pair <= pairs; pair++) {
#pragma unroll
      for (uint i = 0; i < MICRO; i++) {
        int2 a = convert_int2(as_short2(left_tile[pair * TILE + i * SIDE + y]));
#pragma unroll
        for (uint j = 0; j < MICRO; j++) {
          int2 b = convert_int2(as_short2(right_tile[pair * TILE + j * SIDE + x]));
          dots[i][j] += (uint)(a.x * b.x) + (uint)(a.y * b.y);
        }
      }
    }
#pragma unroll
    for (uint i = 0; i < MICRO; i++) {
#pragma unroll
      for (uint j = 0; j < MICRO; j++) {
        float dot = convert_float_rte(as_int(dots[i][j]));
        float term = dot * as_float(left_tile[i * SIDE + y]) * as_float(right_tile[j * SIDE + x]);
        totals[i][j] = totals[i][j] + term;
      }
    }
    barrier(CLK_LOCAL_MEM_FENCE);  // or a fast item would overwrite the tiles while a slow one still reads them
  }

#pragma unroll
  for (uint i = 0; i < MICRO; i++) {
#pragma unroll
    for (uint j = 0; j < MICRO; j++) {
      uint row = first_row + i * SIDE + y, column = first_column + j * SIDE + x;
      if (row < p.rows && column < p.columns) result[p.result + (batch * p.rows + row) * p.row_stride + column] = as_int(totals[i][j]);
    }
  }
}

typedef struct { Matrix matrix; uint result, opcode, spread; } Reduce;

// A group reduces GROUP / spread rows. The items of a row fold one block each, and its first item folds their results.
kernel void reduce(global const uint *table, uint at, global const int *source, global int *result) {
  const Reduce p = *(global const Reduce *)(table + at);
  const Matrix m = p.matrix;
  local int folded[GROUP];
  uint item = get_local_id(0), height = GROUP / p.spread, blocks = pieces(m.depth, BLOCK);
  uint row = get_group_id(0) * height + item % height, part = item / height;
  bool exists = row < m.batches * m.rows;
  uint start = m.first + row / m.rows * m.batch_stride + row % m.rows * m.row_stride;
  int total = 0;

  for (uint first = 0; first < blocks; first += p.spread) {
    if (exists && first + part < blocks) {
      uint column = (first + part) * BLOCK, end = min(m.depth, column + BLOCK);
      int value = source[start + column * m.stride];
      for (column++; column < end; column++) value = combine(p.opcode, value, source[start + column * m.stride]);
      folded[item] = value;
    }
    barrier(CLK_LOCAL_MEM_FENCE);
    if (exists && part == 0) {
      for (uint i = 0; i < min(p.spread, blocks - first); i++) {
        int value = folded[i * height + item];
        total = first + i == 0 ? value : combine(p.opcode, total, value);
      }
    }
    barrier(CLK_LOCAL_MEM_FENCE);
  }
  if (exists && part == 0) result[p.result + row] = total;
}

typedef struct { uint first, row_stride, stride, index, index_stride, result, count, length, width; } Lookup;

typedef struct { Lookup lookup; uint encoding; } Gather;

// An item copies one element. A negative row becomes so large as a uint that one comparison excludes it too.
kernel void gather(global const uint *table, uint at, global const int *codes, global const int *index, global int *result) {
  const Gather p = *(global const Gather *)(table + at);
  const Lookup l = p.lookup;
  uint i = get_global_id(0);
  if (i >= l.count * l.width) return;
  uint row = index[l.index + i / l.width * l.index_stride];
  int bits = 0;
  if (row < l.length) bits = widen(codes, p.encoding, l.first + row * l.row_stride + i % l.width * l.stride);
  result[l.result + i] = bits;
}

typedef struct { uint first, size; } Clear;

kernel void clear(global const uint *table, uint at, global int *result) {
  const Clear p = *(global const Clear *)(table + at);
  if (get_global_id(0) < p.size) result[p.first + get_global_id(0)] = 0;
}

typedef struct { Lookup lookup; uint opcode, shares; } ScatterAdd;

// An item owns one column of every `shares`-th row, where `shares` is a power of two. Atomic additions have no order.
kernel void scatter_add(global const uint *table, uint at, global const int *rows, global const int *index, global int *result) {
  const ScatterAdd p = *(global const ScatterAdd *)(table + at);
  const Lookup l = p.lookup;
  uint column = get_global_id(0) % l.width, share = get_global_id(0) / l.width;
  if (share >= p.shares) return;
  for (uint position = 0; position < l.count; position++) {
    uint row = index[l.index + position * l.index_stride];
    if (row < l.length && (row & (p.shares - 1)) == share) {
      uint target = l.result + row * l.width + column;
      result[target] = combine(p.opcode, result[target], rows[l.first + position * l.row_stride + column * l.stride]);
    }
  }
}
