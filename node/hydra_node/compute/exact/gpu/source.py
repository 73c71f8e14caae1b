"""The text of a GPU's kernel, kept apart from the numbers with which it is called.

The text depends only on a launch's operations and on how they are connected. Sizes, strides, offsets and constants are
arguments. All layers of a model thus share their kernels, and nothing that a stranger wrote, neither a name nor a
number, ever reaches a compiler.
"""

import functools
from collections.abc import Sequence
from importlib import resources
from typing import NamedTuple

from hydra_node.compute.exact.gpu import expressions
from hydra_node.compute.exact.gpu.launches import Buffer


class GpuTarget(NamedTuple):
    """What the renderer must know about a GPU.

    Attributes:
        dialect: The names of the headers in `kernels` that adapt the shared code to the device.
        processors: The number of its multiprocessors, each of which needs a group of threads to be busy.
        shared_bytes: The most shared memory that a group of threads can have.
        launch_products: The most multiply-adds in one launch, so that it never freezes the screen.
    """

    dialect: tuple[str, ...]
    processors: int
    shared_bytes: int
    launch_products: int


class Kernel(NamedTuple):
    """A function for a GPU, without its name.

    Attributes:
        body: Its statements in C. They read the buffers as `b0`, `b1` and so on, and the numbers as `arguments.a`.
        buffers: The number of its buffers.
        numbers: The number of its other arguments, which are uint32.
        threads: The threads in each of its groups.
        resident: How many groups should fit one multiprocessor at a time, which limits a thread's registers.
        shared_bytes: The shared memory of each group.
    """

    body: str
    buffers: int
    numbers: int
    threads: int
    resident: int
    shared_bytes: int


class KernelCall(NamedTuple):
    """One call of a `kernel` with its `buffers` and `numbers`, by so many `groups` of threads."""

    kernel: Kernel
    buffers: Sequence[Buffer]
    numbers: Sequence[int]
    groups: int


class Text:
    """Collects the `lines` of a kernel's body, and the arguments to which they refer."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._buffers: list[Buffer] = []
        self._numbers: list[int] = []

    def buffer(self, buffer: Buffer) -> str:
        """Pass a buffer to the kernel, and return its name there."""
        self._buffers.append(buffer)
        return f"b{len(self._buffers) - 1}"

    def number(self, number: int) -> str:
        """Pass 32 bits to the kernel, and return an expression of the type uint for them."""
        self._numbers.append(number & 0xFFFFFFFF)
        return f"arguments.a[{len(self._numbers) - 1}]"

    def divide(self, dividend: str, divisor: int) -> str:
        """Return an expression for a quotient that rounds down. A GPU has no instruction for that, so it multiplies."""
        shift = (divisor - 1).bit_length()
        factor = -(-(1 << 32 + shift) // divisor) - (1 << 32)
        return f"quotient({dividend}, {self.number(factor)}, {self.number(shift)})"

    def call(self, groups: int, *, threads: int, resident: int = 1, shared_bytes: int = 0) -> KernelCall:
        """Return the call of the finished kernel; see `Kernel` for the arguments."""
        kernel = Kernel("\n".join(self.lines), len(self._buffers), len(self._numbers), threads, resident, shared_bytes)
        return KernelCall(kernel, self._buffers, self._numbers, groups)


@functools.cache
def header(name: str) -> str:
    """Return the content of one of the headers in the folder `kernels`, given its name without the suffix."""
    return resources.files(__package__).joinpath("kernels", f"{name}.h").read_text(encoding="ascii")


def kernel_name(number: int) -> str:
    """Return the name that `program` gives to the kernel at this position."""
    return f"kernel{number}"


def program(dialect: Sequence[str], kernels: Sequence[Kernel]) -> str:
    """Return the whole source for compiling some kernels in a `dialect`."""
    parts = [*map(header, dialect), expressions.definitions(), header("common")]
    for number, kernel in enumerate(kernels):
        name, buffers = kernel_name(number), [f"b{each}" for each in range(kernel.buffers)]
        parameters = "".join(f"BUFFER({buffer}), " for buffer in buffers)
        parts += [
            f"typedef struct {{ uint a[{kernel.numbers}]; }} {name}_arguments;",
            f"KERNEL({kernel.threads}, {kernel.resident}) void {name}({parameters}const {name}_arguments arguments) {{",
            *(f"ENTER({buffer});" for buffer in buffers),
            kernel.body,
            "}",
        ]
    return "\n".join(parts) + "\n"
