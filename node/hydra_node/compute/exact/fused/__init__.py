"""The fast executor for CPUs, and the planner that it shares with GPUs and browsers. All give the bits of `reference`.

`planner` translates a graph into `instructions` with fixed addresses, and `functions` defines their elementwise
operations. Those parts serve every device, and need only NumPy.

On a CPU, `executor` supplies the memory and the threads, and `machine` interprets the encoded instructions in code that
Numba compiles. Its inner loops, in `kernels`, are written with the vectors of `simd`. `jit` compiles the most used
chains of elementwise operations, which the machine otherwise interprets. For browsers, scripts/webassembly.py compiles
the same `machine` to WebAssembly.

The package never imports torch. Start reading at `instructions`.
"""
