"""The planner of all fast executors, and the one for CPUs. It must give the bits of `reference`, as the tests check.

`planner` translates a graph into `instructions` with fixed addresses, and `functions` defines their elementwise
operations. Those parts serve every target, and need only NumPy. For a CPU, `instructions` encodes the instructions, and
`machine` runs them in code that Numba compiles, on any number of threads. Its inner loops, in `kernels`, are written
with the vectors of `simd`. `jit` compiles the elementwise `chains` that are worth it, which the machine otherwise
interprets. For browsers, scripts/webassembly.py compiles the same `machine` to WebAssembly.
The package never imports torch. Start reading at `instructions`.
"""
