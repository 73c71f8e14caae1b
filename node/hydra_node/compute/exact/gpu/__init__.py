"""The executor for GPUs, which gives the bits of `reference`.

- Planning: `planner` turns a graph into `launches`. It fuses operators through the index maps of `access`, and
  `placement` gives each buffer an address and finds the launches that may overlap.
- Rendering: `renderer` and `products` write each launch as a kernel in C. They build on the functions of `expressions`
  and on the headers in the folder `kernels`, where each vendor has a dialect.
- Running: `executor` runs a plan on a `runtime`, which is `cuda` or `opencl`. Only these two import a vendor's library,
  and `cards` lists their devices.
- Trusting: `compiler` compares each new kernel with its `emulation` on the CPU, on a `miniature` of its launch.
  `checks` tests a card before its first job.

Start reading at `launches`, then `planner`.
"""
