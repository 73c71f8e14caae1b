// The instructions of Hopper (sm_90a), whose tensor cores reach their full speed only through `wgmma`. Four warps issue
// that together, and it runs on while they do other work. A barrier in shared memory counts arrivals and copied bytes.

FUNCTION void create_barrier(uint barrier, uint arrivals) {
  asm volatile("mbarrier.init.shared::cta.b64 [%0], %1;" ::"r"(barrier), "r"(arrivals) : "memory");
}

FUNCTION void arrive(uint barrier) { asm volatile("mbarrier.arrive.shared::cta.b64 _, [%0];" ::"r"(barrier) : "memory"); }

FUNCTION void arrive_and_expect(uint barrier, uint bytes) {
  asm volatile("mbarrier.arrive.expect_tx.shared::cta.b64 _, [%0], %1;" ::"r"(barrier), "r"(bytes) : "memory");
}

// Wait for the end of the barrier's phase whose number has this parity.
FUNCTION void await_phase(uint barrier, uint parity) {
  asm volatile("{ .reg .pred done; AGAIN: mbarrier.try_wait.parity.shared::cta.b64 done, [%0], %1; @!done bra AGAIN; }"
               ::"r"(barrier), "r"(parity) : "memory");
}

FUNCTION void begin_bulk_copy(int *target, const int *source, uint words, uint barrier) {
  asm volatile("cp.async.bulk.shared::cluster.global.mbarrier::complete_tx::bytes [%0], [%1], %2, [%3];"
               ::"r"(shared_address(target)), "l"(source), "r"(4 * words), "r"(barrier) : "memory");
}

// Describe packed lines to `wgmma`, in units of 16 bytes: quarters lie 128 bytes apart, and groups of lines 1,024.
// This is the lower word, and WGMMA adds the upper one. The shuffle tells the compiler that all lanes agree.
FUNCTION uint describe(const int *lines) { return __shfl_sync(~0u, shared_address(lines) / 16 + (8 << 16), 0); }

#define EIGHT(c, i) "+r"(c[i]), "+r"(c[i + 1]), "+r"(c[i + 2]), "+r"(c[i + 3]), "+r"(c[i + 4]), "+r"(c[i + 5]), "+r"(c[i + 6]), "+r"(c[i + 7])
// Multiply 64 x 32 bytes `a` with the 32 x 32 bytes that `b` describes. The result is added to `c`, or replaces it.
#define WGMMA(types, c, a, b, adds)                                                                      \
  asm volatile("{ .reg .pred adds; setp.ne.b32 adds, %21, 0; .reg .b64 b; mov.b64 b, {%20, 64};"               \
               " wgmma.mma_async.sync.aligned.m64n32k32.s32." types \
               " {%0, %1, %2, %3, %4, %5, %6, %7, %8, %9, %10, %11, %12, %13, %14, %15}, {%16, %17, %18, %19}, b, adds; }" \
               : EIGHT(c, 0), EIGHT(c, 8)                                                                \
               : "r"((a)[0]), "r"((a)[1]), "r"((a)[2]), "r"((a)[3]), "r"(b), "n"(adds))

// The sums of the products of high and low bytes for 64 x 32 results; see `join_products`.
typedef struct { int high[16], middle[16], low[16]; } Sums;

// Keep the compiler from moving a use of the sums across this point, since it does not know when they are written.
FUNCTION void pin(Sums &sums) {
#pragma unroll
  for (int i = 0; i < 16; i++) asm volatile("" : "+r"(sums.high[i]), "+r"(sums.middle[i]), "+r"(sums.low[i])::"memory");
}

FUNCTION void begin_sums(Sums &sums, const Left &left, uint right) {
  pin(sums);
  asm volatile("wgmma.fence.sync.aligned;" ::: "memory");
  WGMMA("s8.u8", sums.middle, left.words[0], right + 32, 0);
  WGMMA("s8.s8", sums.high, left.words[0], right, 0);
  WGMMA("u8.s8", sums.middle, left.words[1], right, 1);
  WGMMA("u8.u8", sums.low, left.words[1], right + 32, 0);
  WGMMA("s8.u8", sums.middle, left.words[0] + 4, right + 48, 1);
  WGMMA("s8.s8", sums.high, left.words[0] + 4, right + 16, 1);
  WGMMA("u8.s8", sums.middle, left.words[1] + 4, right + 16, 1);
  WGMMA("u8.u8", sums.low, left.words[1] + 4, right + 48, 1);
  asm volatile("wgmma.commit_group.sync.aligned;" ::: "memory");
}

#define AWAIT_SUMS(pending) asm volatile("wgmma.wait_group.sync.aligned %0;" ::"n"(pending) : "memory")
