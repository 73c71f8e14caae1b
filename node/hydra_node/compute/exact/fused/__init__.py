"""The fast executor for CPUs. It must give the bits of `reference`, and the tests check that it does.

`planner` translates a graph into a list of `instructions` with fixed addresses, and `machine` runs that list in
compiled code on any number of threads. Its inner loops, in `kernels`, are written with the vectors of `simd`.
The package imports Numba, but never torch. Start reading at `instructions`.
"""
