"""Arithmetic that gives the same bits on every machine, as specified in docs/reference/arithmetic.md.

`tracing` turns a torch module into a `graph`, through `symbolic`, `lowering` and `builder`. An `execution.Executor`
runs a graph. `backends` creates one from the `reference`, the `fused` kernels or `opencl`, and `devices` decides which
may be trusted. Nothing else of Hydra is imported but `errors` and `system`. Start reading at `graph`, then `reference`.
"""
