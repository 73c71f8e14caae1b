"""Floating-point arithmetic that gives the same bits on every machine, as specified in docs/reference/arithmetic.md.

A model is not run as PyTorch code. It is traced once into a `graph` of a few primitive operators, each of which is
defined to the last bit, and every machine runs that graph.

- Making a graph: `tracing` runs a torch module on the data-less tensors of `symbolic`. `lowering` and `attention`
  express torch's operators with the array interface of `builder`. `preservation` undoes the side effects on the module,
  and `seeding` initializes weights reproducibly.
- Rewriting a graph: `unrolling` repeats a traced layer, `recomputation` saves memory, and `execution_trace` adds a
  proof of work.
- Running a graph: `execution` defines the interface, and `backends` creates an executor from the `reference`
  implementation, the `fused` CPU kernels or `gpu`. `weights` stores frozen inputs in fewer bits, with codes from
  `block_rounding`, and `constants` holds the numbers that all executors share.
- Trusting a machine: `self_test` reproduces known results, `devices` chooses and tests GPUs, and `guard` falls back
  to the CPU if one is wrong.

Nothing else of Hydra is imported but `errors` and `system`. Start reading at `graph`, then `reference`.
"""
