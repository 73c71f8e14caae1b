// The body of the kernel for a deep product `p`. products.py defines the constants.
//
// A group computes HEIGHT x WIDTH results, and each of its warps a part of TALL x WIDE times 16 x 8. While the warps
// multiply one block, the next ones are on their way into a ring of SLOTS slots in shared memory.

enum { SCALES = (HEIGHT + WIDTH) * LINE_WORDS, SLOT_WORDS = SCALES + HEIGHT + WIDTH, ACROSS = WIDTH / (8 * WIDE) };
SHARED(ring, SLOTS * SLOT_WORDS);
uint lane = THREAD % 32, row = THREAD / 32 / ACROSS * 16 * TALL, column = THREAD / 32 % ACROSS * 8 * WIDE;
float totals[TALL][WIDE][4] = {{{0.0f}}};
uint filled = 0, emptied = 0;

#pragma unroll 1
for (uint turn = 0; turn < p.blocks + SLOTS - 1; turn++) {
  // After this, the oldest block has arrived, and every warp has left the slot that is filled next.
  if (turn >= SLOTS - 1) {
    AWAIT_COPIES(SLOTS - 2);
    SYNCHRONIZE();
  }
  if (turn < p.blocks) {
    LOCAL int *slot = ring + filled * SLOT_WORDS;
    fetch_lines(slot, slot + SCALES, p.left, p.left_scales, p.rows, HEIGHT, THREADS);
    fetch_lines(slot + HEIGHT * LINE_WORDS, slot + SCALES + HEIGHT, p.right, p.right_scales, p.columns, WIDTH, THREADS);
    p.left += (size_t)p.left_step * LINE_WORDS, p.right += (size_t)p.right_step * LINE_WORDS;
    p.left_scales += p.left_step, p.right_scales += p.right_step;
    filled = filled + 1 == SLOTS ? 0 : filled + 1;
  }
  END_COPIES();
  if (turn >= SLOTS - 1 && row < p.rows && column < p.columns) {
    LOCAL const int *slot = ring + emptied * SLOT_WORDS;
    emptied = emptied + 1 == SLOTS ? 0 : emptied + 1;
    Left lefts[TALL];
    int row_scales[TALL][2];
    UNROLL for (uint i = 0; i < TALL; i++) {
      lefts[i] = load_left(slot + (row + 16 * i) * LINE_WORDS);
      row_scales[i][0] = slot[SCALES + row + 16 * i + lane / 4];
      row_scales[i][1] = slot[SCALES + row + 16 * i + lane / 4 + 8];
    }
    UNROLL for (uint j = 0; j < WIDE; j++) {
      Right right = load_right(slot + (HEIGHT + column + 8 * j) * LINE_WORDS);
      int2 scales = *(LOCAL const int2 *)(slot + SCALES + HEIGHT + column + 8 * j + lane % 4 * 2);
      UNROLL for (uint i = 0; i < TALL; i++) {
        int dots[4];
        multiply_lines(lefts[i], right, dots);
        UNROLL for (uint k = 0; k < 4; k++) totals[i][j][k] = add_term(totals[i][j][k], dots[k], row_scales[i][k / 2], k % 2 ? scales.y : scales.x);
      }
    }
  }
}

UNROLL for (uint i = 0; i < TALL * WIDE; i++) write_results(p, row + i / WIDE * 16, column + i % WIDE * 8, totals[i / WIDE][i % WIDE]);
