"""Lay out plans, weights and buffers in the memory of a browser's WebAssembly machine.

This does for a browser what `fused.executor` does for a trainer. Every address is decided here, so the page only copies
bytes to addresses and calls the machine; see static/exact/machine.js.
"""

from collections.abc import Mapping, Sequence

import msgspec
import numpy as np

from hydra_node.compute.exact.fused import planner
from hydra_node.compute.exact.fused.bytecode import SCRATCH_BYTES
from hydra_node.compute.exact.fused.instructions import REGISTERS, VECTOR_BYTES, pieces
from hydra_node.compute.exact.fused.planner import Input, PackedWeight, Slot, Total, WidenedWeight
from hydra_node.compute.exact.graph import Array, Graph
from hydra_node.compute.exact.weights import Frozen, encoding_of, encodings_of, stored_array, widen

MODULE_BYTES = 1 << 16
"""The bytes at the start of the memory that are reserved for the WebAssembly module itself."""
MAX_THREADS = 4
"""The most threads in a browser. Every instruction waits for the slowest, and few phones have more fast cores."""

_STACK_BYTES = 1 << 16  # the machine does not recurse, and keeps no array on the stack
_TABLE_BYTES = VECTOR_BYTES * pieces(16 * REGISTERS, VECTOR_BYTES)
_WORKSPACE_BYTES = _STACK_BYTES + SCRATCH_BYTES + _TABLE_BYTES
_FIRST_ADDRESS = MODULE_BYTES + MAX_THREADS * _WORKSPACE_BYTES
_COUNTER_BYTES = 16  # for each instruction
_LARGE_WEIGHT_BYTES = 1 << 16  # a smaller one is not worth a request of its own


class MemoryRegion(msgspec.Struct, frozen=True):
    """A region of `size` bytes in the WebAssembly machine's memory."""

    address: int
    size: int


class Workspace(msgspec.Struct, frozen=True):
    """The addresses of what one thread has to itself. The stack grows downwards from `stack`."""

    stack: int
    scratch: int
    registers: int


class Routine(msgspec.Struct, frozen=True):
    """The arguments of `machine.take_part` that all threads share."""

    code: MemoryRegion
    slots: MemoryRegion
    counters: MemoryRegion


def workspaces() -> list[Workspace]:
    """Return the workspace of each thread. They are the same for every image."""
    stacks = [MODULE_BYTES + thread * _WORKSPACE_BYTES + _STACK_BYTES for thread in range(MAX_THREADS)]
    return [Workspace(stack, scratch=stack, registers=stack + SCRATCH_BYTES) for stack in stacks]


class MemoryImage:
    """The contents of a machine's memory, which grows as things are added.

    Attributes:
        size: The bytes that the memory needs.
        large_weights: The address and the bytes of each. They stay apart, so that a browser finds them in its cache
            when another job has the same base model.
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
        """Set aside `size` bytes, which hold whatever an earlier image left there."""
        span = MemoryRegion(self.size, size)
        self.size += VECTOR_BYTES * pieces(size, VECTOR_BYTES)
        return span

    def put(self, array: Array) -> int:
        """Add a copy of an array, and return its address."""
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
        """Add graphs that share their weights and one arena, and return the routine that runs each.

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
