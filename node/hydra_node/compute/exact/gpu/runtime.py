"""What a vendor's driver must offer for running kernels: memory, a compiler, and queues of work."""

import abc
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from hydra_node.compute.exact.gpu.cards import Card
from hydra_node.compute.exact.gpu.source import GpuTarget, Kernel
from hydra_node.compute.exact.graph import Array


class DeviceAddress(NamedTuple):
    """A position in a GPU's memory: a result of `Runtime.allocate`, and an `offset` into it in bytes."""

    memory: Any
    offset: int = 0


class BoundCall(NamedTuple):
    """A call of a compiled kernel with real addresses. `function` is what `Runtime.compile` returned for `kernel`."""

    kernel: Kernel
    function: Any
    addresses: Sequence[DeviceAddress]
    numbers: Sequence[int]
    groups: int


class WorkQueue(abc.ABC):
    """Work that a GPU does in order, while the host and other queues go on. Every method may raise DeviceError."""

    @abc.abstractmethod
    def upload(self, target: DeviceAddress, array: Array) -> None:
        """Enqueue a copy of a contiguous array to the GPU. The array must not change until the queue has finished."""

    @abc.abstractmethod
    def download(self, array: Array, source: DeviceAddress) -> None:
        """Fill a contiguous array from the GPU once all earlier work is done, and wait for that."""

    @abc.abstractmethod
    def launch(self, call: BoundCall) -> None:
        """Enqueue a call of a kernel."""

    @abc.abstractmethod
    def record(self, calls: Sequence[BoundCall], dependencies: Sequence[Sequence[int]]) -> Callable[[], None]:
        """Return a function that enqueues all `calls`, each of which must follow those that `dependencies` lists."""

    @abc.abstractmethod
    def follow(self, other: Any) -> None:
        """Let all further work wait for what has been enqueued so far in another queue of the same runtime."""

    @abc.abstractmethod
    def finish(self) -> None:
        """Wait until all work is done, without keeping a CPU busy."""


class Runtime(abc.ABC):
    """An open GPU. Any thread may use it, and every method may raise DeviceError."""

    def __init__(self, card: Card, target: GpuTarget) -> None:
        self.card = card
        self.target = target

    @abc.abstractmethod
    def free_bytes(self) -> int:
        """Return how much memory can still be allocated."""

    @abc.abstractmethod
    def allocate(self, nbytes: int) -> Any:
        """Return memory on the GPU that is filled with zeros. It is freed when nothing refers to it anymore."""

    @abc.abstractmethod
    def allocate_on_host(self, nbytes: int) -> Array:
        """Return an array of bytes that the GPU can copy to and from as fast as possible."""

    @abc.abstractmethod
    def compile(self, kernels: Sequence[Kernel]) -> list[Any]:
        """Compile some kernels, and return a function for each."""

    @abc.abstractmethod
    def queue(self) -> WorkQueue:
        """Return a new queue."""
