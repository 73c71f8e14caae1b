// The portable dialect. It also stands in for tensor cores, so that a CPU can test all the code that is built on them.

#pragma OPENCL FP_CONTRACT OFF

typedef long int64;

// PoCL 3 crashes on a function with a barrier that is called twice, unless that is inlined early.
#define FUNCTION static inline __attribute__((always_inline))
// `resident` is the number of groups that should fit one of the GPU's processors at a time.
#define KERNEL(threads, resident) kernel __attribute__((reqd_work_group_size(threads, 1, 1)))
#define GLOBAL global
#define LOCAL local
// A host cannot point into a buffer, so it passes an offset, which the kernel adds when it is entered.
#define BUFFER(name) global int *name, ulong name##_offset
#define ENTER(name) name += name##_offset / 4
#define SHARED(name, words) local int name[words] __attribute__((aligned(16)))
#define THREAD ((uint)get_local_id(0))
#define GROUP ((uint)get_group_id(0))
#define SYNCHRONIZE() barrier(CLK_LOCAL_MEM_FENCE)
// A GPU's compiler unrolls short loops anyway, and a CPU's takes several times as long if it is told to.
#define UNROLL
#define INT2(x, y) ((int2)(x, y))
#define INT4(x, y, z, w) ((int4)(x, y, z, w))

// Begin to copy 16 bytes. END_COPIES closes a set of copies, and AWAIT_COPIES waits for all sets but the last few.
FUNCTION void begin_copy(local int *target, global const int *source) { *(local int4 *)target = *(global const int4 *)source; }
#define END_COPIES()
#define AWAIT_COPIES(pending)

// 16 packed lines of the left operand of a product, and 8 of the right one.
typedef local const int *Left;
typedef local const int *Right;

FUNCTION Left load_left(local const int *lines) { return lines; }
FUNCTION Right load_right(local const int *lines) { return lines; }

// The 16 integers in a quarter of a line. They are unsigned, because those of a line that is not finite are arbitrary,
// and a signed sum must not overflow.
#define QUARTER(space, at) \
  as_uint16(convert_int16(as_char16(*(space const int4 *)(at))) * 256 + convert_int16(as_uchar16(*(space const int4 *)((at) + 128))))

#define MULTIPLY_LINES(space, upper, lower, columns, quarters)                             \
  uint lane = THREAD % 32;                                                                 \
  for (uint i = 0; i < 4; i++) {                                                           \
    space const int *row = (i < 2 ? upper : lower) + lane / 4 * 4;                         \
    space const int *column = columns + (lane % 4 * 2 + i % 2) * 4;                        \
    uint16 terms = 0;                                                                      \
    for (uint at = 0; at < 32 * quarters; at += 32) terms += QUARTER(space, row + at) * QUARTER(space, column + at); \
    uint4 sums = terms.lo.lo + terms.lo.hi + terms.hi.lo + terms.hi.hi;                    \
    dots[i] = as_int(sums.x + sums.y + sums.z + sums.w);                                   \
  }

// Each 32 threads, a warp, compute 16 x 8 exact dot products together. Lane 4 r + c of the warp gets four of them: those
// of the rows r and r + 8, in that order, with the columns 2 c and 2 c + 1.
FUNCTION void multiply_lines(Left left, Right right, int *dots) { MULTIPLY_LINES(local, left, left + 256, right, 4) }

// The same for lines in global memory, whose integers from `depth` on are zero.
FUNCTION void multiply_global_lines(global const int *upper, global const int *lower, global const int *columns, uint depth, int *dots) {
  MULTIPLY_LINES(global, upper, lower, columns, min(4u, (depth + 15) / 16))
}
