"""Lay out a model's code, weights and buffers in the memory of the WebAssembly interpreter that runs in a browser.

That interpreter is the trainers' own `compute.exact.fused` machine. This module does for a browser what
`fused.executor` does for a trainer. It decides every address, so the page only copies bytes to addresses and calls the
interpreter; see static/exact/machine.js.
"""

from collections.abc import Mapping, Sequence

import msgspec
import numpy as np

from hydra_node.compute.exact.fused import planner
from hydra_node.compute.exact.fused.instructions import REGISTERS, SCRATCH_BYTES, VECTOR_BYTES, ceil_div
from hydra_node.compute.exact.fused.planner import Input, PackedWeight, Slot, Total, WidenedWeight
from hydra_node.compute.exact.graph import Array, Graph
from hydra_node.compute.exact.weights import Frozen, encoding_of, encodings_of, stored_array, widen

MODULE_BYTES = 1 << 16
"""The bytes at the start of the memory that are reserved for the WebAssembly module itself."""
MAX_THREADS = 4
"""The most threads that compute in one browser tab.

After each instruction, all threads wait for the slowest one, and few phones have more than four fast cores.
"""

_STACK_BYTES = 1 << 16  # the machine does not recurse, and keeps no array on the stack
_TABLE_BYTES = VECTOR_BYTES * ceil_div(16 * REGISTERS, VECTOR_BYTES)
_WORKSPACE_BYTES = _STACK_BYTES + SCRATCH_BYTES + _TABLE_BYTES
_FIRST_ADDRESS = MODULE_BYTES + MAX_THREADS * _WORKSPACE_BYTES
_COUNTER_BYTES = 16  # for each instruction
_LARGE_WEIGHT_BYTES = 1 << 16  # a smaller one is not worth a request of its own


class MemoryRegion(msgspec.Struct, frozen=True):
    """A range of `size` bytes that starts at `address` in the WebAssembly memory of a browser that computes."""

    address: int
    size: int


class Workspace(msgspec.Struct, frozen=True):
    """The addresses of one browser thread's private memory: its stack (growing down), scratch and registers."""

    stack: int
    scratch: int
    registers: int


class Routine(msgspec.Struct, frozen=True):
    """A compiled graph in a browser's WebAssembly memory, which all threads run together through `machine.take_part`.

    Attributes:
        code: The graph's instructions.
        slots: A table with the address of each buffer that the instructions use.
        counters: The integers through which the threads divide each instruction's work. They are cleared before a run.
    """

    code: MemoryRegion
    slots: MemoryRegion
    counters: MemoryRegion


def workspaces() -> list[Workspace]:
    """Return the private memory of each of a browser's `MAX_THREADS` threads.

    The addresses are the same for every job.
    """
    stacks = [MODULE_BYTES + thread * _WORKSPACE_BYTES + _STACK_BYTES for thread in range(MAX_THREADS)]
    return [Workspace(stack, scratch=stack, registers=stack + SCRATCH_BYTES) for stack in stacks]


class MemoryImage:
    """Builds the initial contents of a browser's WebAssembly memory, giving an address to each weight and buffer.

    Attributes:
        size: The bytes of memory that are needed so far.
        large_weights: The address and the bytes of each large frozen weight. These are separate files, so that a
            browser finds them in its cache when another job has the same base model.
        bundles: The addresses and the bytes of everything else, joined wherever it is adjacent.
        setup: The routines that quantize cached weights. They run once, when the memory has been filled.
    """

    def __init__(self) -> None:
        self.size = _FIRST_ADDRESS
        self.large_weights: list[tuple[int, memoryview]] = []
        self.bundles: list[tuple[int, bytearray]] = []
        self.setup: list[Routine] = []
        self._end_of_bundle = 0

    def reserve(self, size: int) -> MemoryRegion:
        """Allocate `size` bytes of the browser's memory, without giving them contents. They are not cleared."""
        span = MemoryRegion(self.size, size)
        self.size += VECTOR_BYTES * ceil_div(size, VECTOR_BYTES)
        return span

    def put(self, array: Array) -> int:
        """Allocate room for an array in the browser's memory, add its bytes to the download, and return its address."""
        address = self.reserve(array.nbytes).address
        if address != self._end_of_bundle:
            self.bundles.append((address, bytearray()))
        _, bundle = self.bundles[-1]
        bundle.extend(array.tobytes().ljust(self.size - address, b"\0"))
        self._end_of_bundle = self.size
        return address

    def add_graphs(
        self,
        graphs: Sequence[Graph],
        frozen: Mapping[str, Frozen],
        inputs: Mapping[str, int],
        totals: Mapping[str, int],
        *,
        cache_weights: bool,
    ) -> list[Routine]:
        """Compile graphs, place their code and frozen weights in the memory, and return a routine for each.

        The graphs share one copy of the weights and one area for intermediate values, so only one can run at a time.

        Args:
            graphs: The computations.
            frozen: The inputs that never change.
            inputs: The address of each other input.
            totals: The address to which each output is added.
            cache_weights: Whether to keep frozen operands in quantized form, which takes memory and saves time.
        """
        encodings = encodings_of(frozen)
        plans = [planner.plan(graph, encodings, cache_weights=cache_weights) for graph in graphs]
        slots = list(dict.fromkeys(slot for plan in plans for slot in plan.slots))
        packed = [slot for slot in slots if isinstance(slot, PackedWeight)]

        addresses: dict[Slot, int] = {Input(name): address for name, address in inputs.items()}
        addresses |= {slot: totals[slot.name] for slot in slots if isinstance(slot, Total)}
        addresses |= self._put_weights(_weight_arrays(slots, frozen))
        addresses |= {slot: self.reserve(slot.nbytes).address for slot in packed}
        arena = self.reserve(max(plan.arena_bytes for plan in plans)).address
        counters = self.reserve(_COUNTER_BYTES * max(plan.instructions for plan in plans)).address

        def put_routine(code: Array, instructions: int, buffers: Sequence[int]) -> Routine:
            table = np.array(buffers, np.int64)
            return Routine(
                code=MemoryRegion(self.put(code), code.nbytes),
                slots=MemoryRegion(self.put(table), table.nbytes),
                counters=MemoryRegion(counters, _COUNTER_BYTES * instructions),
            )

        for weight in packed:
            buffers = [addresses[Input(weight.name)], addresses[weight]]
            self.setup.append(put_routine(weight.code(encoding_of(frozen[weight.name])), 1, buffers))
        routines = []
        for plan in plans:
            buffers = [arena, self.put(plan.literals), *(addresses[slot] for slot in plan.slots)]
            routines.append(put_routine(plan.portable_code(), plan.instructions, buffers))
        return routines

    def _put_weights(self, arrays: Mapping[Slot, Array]) -> dict[Slot, int]:
        addresses = {slot: self.put(array) for slot, array in arrays.items() if array.nbytes < _LARGE_WEIGHT_BYTES}
        for slot, array in arrays.items():
            if slot not in addresses:
                addresses[slot] = self.reserve(array.nbytes).address
                self.large_weights.append((addresses[slot], array.reshape(-1).view(np.uint8).data))
        return addresses


def _weight_arrays(slots: Sequence[Slot], frozen: Mapping[str, Frozen]) -> dict[Slot, Array]:
    """Return the frozen arrays that the slots hold, or from which they are packed."""
    arrays: dict[Slot, Array] = {}
    for slot in slots:
        if isinstance(slot, Total) or slot.name not in frozen:
            continue
        weight = frozen[slot.name]
        if isinstance(slot, WidenedWeight):
            arrays[slot] = widen(weight)
        else:
            arrays[Input(slot.name)] = stored_array(weight)
    return arrays
