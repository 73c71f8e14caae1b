"""The executor for GPUs. It must give the bits of `reference`, and only CPU implementations of OpenCL have run it.

`renderer` turns the planner's instructions into launches of kernels, whose source it writes or takes from `kernels.cl`.
`executor` runs them on one of the devices that `drivers` finds. Only the last two import pyopencl. Start reading at
`executor`.
"""
