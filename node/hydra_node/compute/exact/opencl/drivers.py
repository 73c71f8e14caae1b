"""Find the OpenCL devices of this machine, and ask their drivers what they can do."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import pyopencl as cl

from hydra_node.compute.exact.execution import DeviceError
from hydra_node.errors import printable

_ARITHMETIC = {
    "subnormal numbers": cl.device_fp_config.DENORM,
    "infinity and NaN": cl.device_fp_config.INF_NAN,
    "rounding to nearest": cl.device_fp_config.ROUND_TO_NEAREST,
    "correctly rounded division and square roots": cl.device_fp_config.CORRECTLY_ROUNDED_DIVIDE_SQRT,
}
_MAX_MESSAGE = 600  # a failed build quotes the compiler's whole log


@dataclass(frozen=True)
class Device:
    """An OpenCL device, such as a GPU, with the capabilities and limits that its driver reports.

    Attributes:
        handle: pyopencl's object.
        description: The device's model, driver and memory, for a bug report.
        missing: The parts of IEEE 754 that it does not offer. If there are any, it cannot give the right bits.
        memory_bytes: The size of the device's global memory.
        buffer_bytes: The size of the largest buffer that the device can allocate.
        parameters: The most parameters of a kernel.
    """

    handle: Any
    description: str
    missing: tuple[str, ...]
    memory_bytes: int
    buffer_bytes: int
    parameters: int


def devices() -> dict[str, Device]:
    """Return the OpenCL devices of all working drivers on this machine, by names such as "opencl:0"."""
    found: list[Device] = []
    with suppress(cl.Error):  # OpenCL reports it as an error that there is no driver, or that one has no device
        for platform in cl.get_platforms():
            with suppress(cl.Error):
                found += map(_describe, platform.get_devices())
    return {f"opencl:{index}": device for index, device in enumerate(found)}


def find(name: str) -> Device:
    """Return the OpenCL device with a name such as "opencl:0".

    Raises DeviceError if this machine has none of that name.
    """
    found = devices()
    if name not in found:
        raise DeviceError(f"there is no device {name}", remedy="to list this machine's, run: hydra-node doctor")
    return found[name]


@contextmanager
def failures() -> Iterator[None]:
    """Turn any error of an OpenCL driver inside the block, and any lack of memory, into a DeviceError."""
    try:
        yield
    except (cl.Error, MemoryError) as error:
        message = " ".join(str(error).split())[:_MAX_MESSAGE]
        raise DeviceError(printable(message) or "out of memory") from error


def _describe(handle: Any) -> Device:
    driver = f"{handle.platform.name}, driver {handle.driver_version}, {handle.version}"
    description = f"{handle.name} ({driver}, {handle.global_mem_size / 1e9:.1f} GB)"
    return Device(
        handle=handle,
        description=printable(" ".join(description.split())),
        missing=tuple(name for name, flag in _ARITHMETIC.items() if not handle.single_fp_config & flag),
        memory_bytes=handle.global_mem_size,
        buffer_bytes=handle.max_mem_alloc_size,
        parameters=handle.max_parameter_size // (handle.address_bits // 8),
    )
