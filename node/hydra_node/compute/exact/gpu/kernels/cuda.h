// The dialect of NVIDIA's GPUs, from Turing (sm_75) on. opencl.h defines the same names, and explains them.

typedef unsigned int uint;
typedef unsigned short ushort;
typedef long long int64;  // `long` has 32 bits on Windows

#define FUNCTION __device__ __forceinline__
#define KERNEL(threads, resident) extern "C" __global__ __launch_bounds__(threads, resident)
#define GLOBAL
#define LOCAL
#define BUFFER(name) int *name
#define ENTER(name)
#define SHARED(name, words) extern __shared__ __align__(128) int name[]
#define THREAD threadIdx.x
#define GROUP blockIdx.x
#define SYNCHRONIZE() __syncthreads()
#define UNROLL _Pragma("unroll")
#define INT2 make_int2
#define INT4 make_int4
#define mul_hi __umulhi
#define convert_float_rte __int2float_rn
#define convert_int_rtz __float2int_rz

FUNCTION int as_int(float value) { return __float_as_int(value); }
FUNCTION int as_int(int value) { return value; }
FUNCTION int as_int(uint value) { return value; }
FUNCTION uint as_uint(int value) { return value; }
FUNCTION float as_float(int bits) { return __int_as_float(bits); }
FUNCTION float as_float(uint bits) { return __uint_as_float(bits); }

FUNCTION uint shared_address(const void *pointer) { return (uint)__cvta_generic_to_shared(pointer); }

#if __CUDA_ARCH__ >= 800
FUNCTION void begin_copy(int *target, const int *source) {
  asm volatile("cp.async.cg.shared.global [%0], [%1], 16;" ::"r"(shared_address(target)), "l"(source) : "memory");
}
#define END_COPIES() asm volatile("cp.async.commit_group;" ::: "memory")
#define AWAIT_COPIES(pending) asm volatile("cp.async.wait_group %0;" ::"n"(pending) : "memory")
#else
FUNCTION void begin_copy(int *target, const int *source) { *(int4 *)target = *(const int4 *)source; }
#define END_COPIES()
#define AWAIT_COPIES(pending)
#endif

// The lanes of a warp hold these together, as the operands of `mma`. Index 0 has the high bytes, and 1 the low ones.
typedef struct { int words[2][8]; } Left;
typedef struct { int words[2][4]; } Right;

FUNCTION void load_matrices(int *words, const int *row) {
  asm volatile("ldmatrix.sync.aligned.m8n8.x4.shared.b16 {%0, %1, %2, %3}, [%4];"
               : "=r"(words[0]), "=r"(words[1]), "=r"(words[2]), "=r"(words[3])
               : "r"(shared_address(row))
               : "memory");
}

FUNCTION Left load_left(const int *lines) {
  uint lane = THREAD % 32;
  const int *row = lines + lane / 8 % 2 * 256 + lane / 16 * 32 + lane % 8 * 4;
  Left left;
#pragma unroll
  for (int i = 0; i < 4; i++) load_matrices(left.words[i / 2] + i % 2 * 4, row + i * 64);
  return left;
}

FUNCTION Right load_right(const int *lines) {
  Right right;
#pragma unroll
  for (int i = 0; i < 2; i++) load_matrices(right.words[i], lines + i * 128 + THREAD % 32 * 4);
  return right;
}

// Add the products of 16 x 32 bytes `a` with 8 x 32 bytes `b` to `c`. High bytes are signed, and low ones are not.
#if __CUDA_ARCH__ >= 800
#define MMA(types, c, a, b)                                                                           \
  asm("mma.sync.aligned.m16n8k32.row.col.s32." types ".s32 {%0, %1, %2, %3}, {%4, %5, %6, %7}, {%8, %9}, {%0, %1, %2, %3};" \
      : "+r"(c[0]), "+r"(c[1]), "+r"(c[2]), "+r"(c[3])                                                \
      : "r"((a)[0]), "r"((a)[1]), "r"((a)[2]), "r"((a)[3]), "r"((b)[0]), "r"((b)[1]))
#else
#define MMA(types, c, a, b)                                                               \
  _Pragma("unroll") for (int i = 0; i < 4; i++)                                           \
      asm("mma.sync.aligned.m8n8k16.row.col.s32." types ".s32 {%0, %1}, {%2}, {%3}, {%0, %1};" \
          : "+r"(c[i % 2 * 2]), "+r"(c[i % 2 * 2 + 1])                                    \
          : "r"((a)[i]), "r"((b)[i / 2]))
#endif

// An integer is 256 h + l, so a product of two is 65,536 h h' + 256 (h l' + l h') + l l'.
FUNCTION int join_products(int high, int middle, int low) { return ((uint)high * 256 + middle) * 256 + low; }

FUNCTION void multiply_lines(const Left &left, const Right &right, int *dots) {
  int high[4] = {}, middle[4] = {}, low[4] = {};
#pragma unroll
  for (int half = 0; half < 2; half++) {
    MMA("s8.u8", middle, left.words[0] + 4 * half, right.words[1] + 2 * half);
    MMA("s8.s8", high, left.words[0] + 4 * half, right.words[0] + 2 * half);
    MMA("u8.s8", middle, left.words[1] + 4 * half, right.words[0] + 2 * half);
    MMA("u8.u8", low, left.words[1] + 4 * half, right.words[1] + 2 * half);
  }
#pragma unroll
  for (int i = 0; i < 4; i++) dots[i] = join_products(high[i], middle[i], low[i]);
}

// The order of the terms does not matter, so each lane reads a whole quarter of its line, on both sides alike.
FUNCTION void multiply_global_lines(const int *upper, const int *lower, const int *columns, uint depth, int *dots) {
  uint lane = THREAD % 32, at = lane % 4 * 32 + lane / 4 * 4;
  Left left;
  Right right;
#pragma unroll
  for (int plane = 0; plane < 2; plane++) {
    const int4 zeros = INT4(0, 0, 0, 0);
    bool exists = lane % 4 * 16 < depth;
    int4 a = exists ? __ldg((const int4 *)(upper + plane * 128 + at)) : zeros;
    int4 b = exists ? __ldg((const int4 *)(lower + plane * 128 + at)) : zeros;
    int4 c = exists ? __ldg((const int4 *)(columns + plane * 128 + at)) : zeros;
    int *l = left.words[plane], *r = right.words[plane];
    l[0] = a.x, l[1] = b.x, l[2] = a.y, l[3] = b.y, l[4] = a.z, l[5] = b.z, l[6] = a.w, l[7] = b.w;
    r[0] = c.x, r[1] = c.y, r[2] = c.z, r[3] = c.w;
  }
  multiply_lines(left, right, dots);
}
