"""Compile kernels for a GPU, and hand out only those that have given the CPU's bits on a small input.

A wrong bit costs stake, and a driver's compiler sees new kernels with every model. Repeating a whole graph on the CPU
would take longer than the GPU saves, so each kernel instead runs once on a miniature of its launch.
"""

import functools
import threading
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from hydra_node.compute.exact.constants import NAN_BITS
from hydra_node.compute.exact.execution import cancellation_check
from hydra_node.compute.exact.gpu import cards, emulation, placement, products, renderer
from hydra_node.compute.exact.gpu import launches as ir
from hydra_node.compute.exact.gpu.miniature import Miniature
from hydra_node.compute.exact.gpu.runtime import BoundCall, DeviceAddress, Runtime
from hydra_node.compute.exact.gpu.source import Kernel, KernelCall
from hydra_node.compute.exact.graph import Array
from hydra_node.compute.exact.guard import wrong_result


class KernelCompiler:
    """The tested kernels of one GPU, which all executors of a process share. Get it with `compiler_for`."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self._functions: dict[Kernel, Any] = {}
        self._lock = threading.Lock()

    def prepare(self, launches: Mapping[Kernel, ir.Launch | products.ProductTile]) -> None:
        """Compile and test those of some kernels that are new, given for each a launch or a tile that has it.

        Raises:
            WrongResultError: A kernel's result differs from the CPU's.
            DeviceError: The GPU or its compiler has failed.
        """
        with self._lock:
            new = [kernel for kernel in launches if kernel not in self._functions]
            for kernel, function in zip(new, self.runtime.compile(new) if new else [], strict=True):
                cancellation_check.get()()
                self._test(kernel, function, launches[kernel])
                self._functions[kernel] = function

    def bind(self, call: KernelCall, addresses: Sequence[DeviceAddress]) -> BoundCall:
        """Return a call of a kernel that has been prepared, given the address of each of the call's buffers."""
        return BoundCall(call.kernel, self._functions[call.kernel], addresses, call.numbers, call.groups)

    def _test(self, kernel: Kernel, function: Any, launch: ir.Launch | products.ProductTile) -> None:
        miniature, target = Miniature(), self.runtime.target
        small: ir.Launch
        if isinstance(launch, ir.Matmul | products.ProductTile):
            tile = products.kernels_for(target)[kernel]
            small = miniature.product(tile)
            calls = products.render_product(small, tile, target)
        else:
            small = miniature.of(launch)
            calls = renderer.render(small, target)
        assert all(call.kernel == kernel for call in calls), "a miniature must have the kernel of its launch"

        computed = _run_once(self.runtime, function, calls, miniature.contents)
        emulation.emulate(small, miniature.contents)
        packed = {sink.buffer for sink in getattr(small, "sinks", ()) if isinstance(sink, ir.Pack)}
        for buffer, expected in miniature.contents.items():
            tidy = _defined_lines if buffer in packed else _canonical if buffer in miniature.floats else np.asarray
            if not np.array_equal(tidy(computed[buffer]), tidy(expected)):
                raise wrong_result("one of its kernels gives other bits than the CPU")


@functools.cache
def compiler_for(name: str) -> KernelCompiler:
    """Open a GPU such as "cuda:0" for the life of this process, and return its compiler. Raises DeviceError."""
    card = cards.find(name)
    return KernelCompiler(cards.driver_module(name.partition(":")[0]).open_card(card))


def _run_once(
    runtime: Runtime, function: Any, calls: Sequence[KernelCall], contents: emulation.Contents
) -> dict[ir.Buffer, Array]:
    """Run some calls of one compiled kernel on buffers with these `contents`, and return their contents afterwards."""
    queue = runtime.queue()
    starts = np.cumsum([0, *(placement.aligned(buffer.nbytes) for buffer in contents)]).tolist()
    memory = runtime.allocate(starts.pop())
    addresses = {buffer: DeviceAddress(memory, start) for buffer, start in zip(contents, starts, strict=True)}
    for buffer, words in contents.items():
        queue.upload(addresses[buffer], words)
    for call in calls:
        queue.launch(BoundCall(call.kernel, function, [addresses[each] for each in call.buffers], *call[2:]))
    results = {buffer: np.empty_like(words) for buffer, words in contents.items()}
    for buffer, words in results.items():
        queue.download(words, addresses[buffer])
    return results


def _canonical(words: Array) -> Array:
    return np.where(np.isnan(words.view(np.float32)), np.int32(NAN_BITS), words)


def _defined_lines(words: Array) -> Array:
    """Return a packed matrix without the integers of the lines that are not finite, which are arbitrary."""
    integers, scales = emulation.unpack(words)
    return np.append(integers * np.isfinite(scales)[:, None], _canonical(scales.view(np.int32)))
