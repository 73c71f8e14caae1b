"""Test a GPU before any stake depends on it, with next to no work for the CPU.

These tests follow the vectors of `self_test`. The functions of one operand are computed for all 2^32 floats, and
compared with a digest from a CPU. Each kernel for products then gets the operands that are worst for exactness.
"""

import functools

import numpy as np
from blake3 import blake3

from hydra_node.compute.exact.constants import LEVELS
from hydra_node.compute.exact.fused.instructions import CANONICALIZE, OPCODES
from hydra_node.compute.exact.gpu import cards, products
from hydra_node.compute.exact.gpu import launches as ir
from hydra_node.compute.exact.gpu.access import Access
from hydra_node.compute.exact.gpu.compiler import compiler_for
from hydra_node.compute.exact.gpu.renderer import render
from hydra_node.compute.exact.gpu.runtime import DeviceAddress
from hydra_node.compute.exact.graph import ELEMENTWISE, Array, DType, Operator
from hydra_node.compute.exact.guard import wrong_result

SWEEP_SIZE = 1 << 20
"""The number of floats in one round of the sweep."""
SWEEP_DIGESTS = {
    4: "6def032c918d0cb9ce99bb887b7b074b155af8da781e71301bce23cdb752474a",
    (1 << 32) // SWEEP_SIZE: "8d0a9fe9b8f066fd81259b8d15ed405ebd07698f1fa6df84e083d81b56117a3c",
}
"""The digest of the sweep's checksums after so many rounds. `python -m scripts.gpu_sweep` computes them on a CPU."""

_SCRAMBLE = 0x2545F491  # odd, so multiplying by it permutes all 32-bit numbers


@functools.cache
def check_card(name: str) -> None:
    """Test a device such as "cuda:0". One that has passed is not tested again in this process.

    An OpenCL driver that computes on the CPU gets only a sample of all floats, since the rest would take it minutes.

    Raises:
        WrongResultError: A result differs from that of a CPU.
        DeviceError: The device is missing or has failed.
    """
    rounds = max(SWEEP_DIGESTS) if cards.find(name).is_gpu else min(SWEEP_DIGESTS)
    if blake3(_sweep(name, rounds).tobytes()).hexdigest() != SWEEP_DIGESTS[rounds]:
        raise wrong_result("it computes a function such as exp wrongly for some numbers")
    compiler = compiler_for(name)
    compiler.prepare(products.kernels_for(compiler.runtime.target))


def sweep_round() -> tuple[ir.Fusion, dict[ir.Buffer, Array]]:
    """Return a launch that tries SWEEP_SIZE further floats each time that it runs, and its buffers' first contents.

    One buffer has the bits of the next floats. The other, which comes last, has a checksum for each position.
    """
    numbers, checksums, every = ir.Buffer(4 * SWEEP_SIZE), ir.Buffer(4 * SWEEP_SIZE), Access.in_order(SWEEP_SIZE)
    steps: list[ir.Step] = []

    def add(step: ir.Step) -> int:
        steps.append(step)
        return len(steps) - 1

    def apply(operator: Operator, dtype: DType, *operands: int) -> int:
        return add(ir.Compute(OPCODES[operator, dtype], operands))

    value, checksum = (add(ir.Load(buffer, every, DType.INT)) for buffer in (numbers, checksums))
    levels = add(ir.Constant(int(np.float32(LEVELS).view(np.int32))))
    unary = [(operator, types) for operator, each in ELEMENTWISE.items() for types in each if len(types) == 1]
    cases: list[tuple[Operator, tuple[DType, ...], tuple[int, ...]]]
    cases = [(operator, types, (value,)) for operator, types in unary if operator is not Operator.COPY]
    cases += [
        (Operator.DIVIDE, (DType.FLOAT,) * 2, pair) for pair in ((levels, value), (value, levels))
    ]  # as in packing
    factor, shift = add(ir.Constant(_SCRAMBLE)), add(ir.Constant(15))
    for operator, types, operands in cases:
        result = apply(operator, types[-1], *operands)
        if ELEMENTWISE[operator][types] is DType.FLOAT:
            result = add(ir.Compute(CANONICALIZE, (result,)))
        # Each of these steps can be undone, so one wrong result always changes the checksum.
        checksum = apply(Operator.MULTIPLY, DType.INT, apply(Operator.XOR, DType.INT, checksum, result), factor)
        checksum = apply(Operator.XOR, DType.INT, checksum, apply(Operator.SHIFT_RIGHT, DType.INT, checksum, shift))
    firsts = (np.arange(SWEEP_SIZE + 1, dtype=np.uint32) * np.uint32(_SCRAMBLE)).view(np.int32)
    following = apply(Operator.ADD, DType.INT, value, add(ir.Constant(int(firsts[-1]))))
    sinks = (ir.Store(following, numbers, every, DType.INT), ir.Store(checksum, checksums, every, DType.INT))
    contents = {numbers: firsts[:-1], checksums: np.zeros(SWEEP_SIZE, np.int32)}
    return ir.Fusion(SWEEP_SIZE, None, tuple(steps), sinks), contents


def _sweep(name: str, rounds: int) -> Array:
    compiler, (launch, contents) = compiler_for(name), sweep_round()
    runtime = compiler.runtime
    calls = render(launch, runtime.target)
    compiler.prepare({calls[0].kernel: launch})
    queue = runtime.queue()
    addresses = {buffer: DeviceAddress(runtime.allocate(buffer.nbytes)) for buffer in contents}
    for buffer, words in contents.items():
        queue.upload(addresses[buffer], words)
    for call in [compiler.bind(call, [addresses[each] for each in call.buffers]) for call in calls] * rounds:
        queue.launch(call)
    checksums = np.empty(SWEEP_SIZE, np.int32)
    queue.download(checksums, addresses[launch.sinks[-1].buffer])
    return checksums
