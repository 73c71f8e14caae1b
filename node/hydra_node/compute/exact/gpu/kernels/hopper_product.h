// The body of the kernel for a deep product `p` on Hopper. It has the ring of product.h, which one thread fills.
//
// Each warp has 16 rows of the tile, and takes its columns in PIECES of 32. While the tensor cores multiply one piece,
// the warp scales and adds the one before.

enum { SCALES = (HEIGHT + WIDTH) * LINE_WORDS, SLOT_WORDS = SCALES + HEIGHT + WIDTH, PIECES = WIDTH / 32 };
SHARED(ring, 0);
uint lane = THREAD % 32, row = THREAD / 32 * 16;
uint is_full = shared_address(ring + SLOTS * SLOT_WORDS), is_free = is_full + 8 * SLOTS;
if (THREAD == 0) {
  for (uint i = 0; i < SLOTS; i++) create_barrier(is_full + 8 * i, 1), create_barrier(is_free + 8 * i, THREADS / 32);
  asm volatile("fence.proxy.async.shared::cta;" ::: "memory");
}
SYNCHRONIZE();

auto fetch = [&](uint block) {
  if (THREAD != 0 || block >= p.blocks) return;
  uint number = block % SLOTS, rows = padded(p.rows), columns = padded(p.columns), barrier = is_full + 8 * number;
  if (block >= SLOTS) await_phase(is_free + 8 * number, (block / SLOTS - 1) % 2);
  int *slot = ring + number * SLOT_WORDS;
  size_t left = block * p.left_step, right = block * p.right_step;
  arrive_and_expect(barrier, (rows + columns) * 4 * (LINE_WORDS + 1));
  begin_bulk_copy(slot, p.left + left * LINE_WORDS, rows * LINE_WORDS, barrier);
  begin_bulk_copy(slot + HEIGHT * LINE_WORDS, p.right + right * LINE_WORDS, columns * LINE_WORDS, barrier);
  begin_bulk_copy(slot + SCALES, p.left_scales + left, rows, barrier);
  begin_bulk_copy(slot + SCALES + HEIGHT, p.right_scales + right, columns, barrier);
};
for (uint block = 0; block < SLOTS - 2; block++) fetch(block);

float totals[PIECES][16] = {};
Sums sums[2] = {};
#pragma unroll 1
for (uint block = 0; block < p.blocks; block++) {
  uint number = block % SLOTS;
  const int *slot = ring + number * SLOT_WORDS;
  __syncwarp();
  await_phase(is_full + 8 * number, block / SLOTS % 2);
  Left left = load_left(slot + row * LINE_WORDS);
  int row_scales[2] = {slot[SCALES + row + lane / 4], slot[SCALES + row + lane / 4 + 8]};
  uint right = describe(slot + HEIGHT * LINE_WORDS);
  begin_sums(sums[0], left, right);
#pragma unroll
  for (uint piece = 0; piece < PIECES; piece++) {
    if (piece + 1 < PIECES) {
      begin_sums(sums[(piece + 1) % 2], left, right + (piece + 1) * 32 * LINE_WORDS / 4);
      AWAIT_SUMS(1);
    } else {
      AWAIT_SUMS(0);
    }
    Sums &done = sums[piece % 2];
    pin(done);
#pragma unroll
    for (uint i = 0; i < 16; i++) {
      int2 scales = *(const int2 *)(slot + SCALES + HEIGHT + 32 * piece + i / 4 * 8 + lane % 4 * 2);
      int dot = join_products(done.high[i], done.middle[i], done.low[i]);
      totals[piece][i] = add_term(totals[piece][i], dot, row_scales[i % 4 / 2], i % 2 ? scales.y : scales.x);
    }
  }
  __syncwarp();
  if (lane == 0) arrive(is_free + 8 * number);
  fetch(block + SLOTS - 2);  // into the slot of two blocks ago, which the other warps have probably left
}

#pragma unroll
for (uint i = 0; i < 4 * PIECES; i++) write_results(p, row, 8 * i, totals[i / 4] + i % 4 * 4);
