"""List the graphics cards of this machine, whichever driver serves them."""

import importlib
from contextlib import suppress
from dataclasses import dataclass
from types import ModuleType

from hydra_node.compute.exact.execution import DeviceError

DRIVERS = ("cuda", "opencl")
"""The interfaces through which Hydra reaches a card, the fastest first. A card's name is one of them and a number."""


@dataclass(frozen=True)
class Card:
    """A device that can run GPU kernels, with the capabilities and limits that its driver reports.

    Attributes:
        name: What selects the device, such as "cuda:0" or "opencl:1".
        model: The product's name, such as "NVIDIA GeForce RTX 4060".
        description: The model, the driver and the memory, for a bug report.
        memory_bytes: The size of the device's memory.
        is_gpu: False for an OpenCL driver that computes on the CPU.
        uuid: The ID under which NVIDIA's tools list the card, such as "GPU-1f0c...", or "" with OpenCL.
        missing: What the device lacks in order to give the right bits, if anything.
    """

    name: str
    model: str
    description: str
    memory_bytes: int
    is_gpu: bool = True
    uuid: str = ""
    missing: tuple[str, ...] = ()


def cards_of(driver: str) -> list[Card]:
    """Return the devices that one of the DRIVERS serves. This loads the driver into the process.

    Raises:
        DeviceError: The driver or its Python package is missing, or does not work.
    """
    found: list[Card] = driver_module(driver).cards()
    return found


def all_cards() -> list[Card]:
    """Return the devices of all drivers that work. An NVIDIA card may appear twice, and first with CUDA."""
    found = []
    for driver in DRIVERS:
        with suppress(DeviceError):  # most machines have only one of the drivers; `cards_of` says why
            found += cards_of(driver)
    return found


def find(name: str) -> Card:
    """Return the device with a name such as "cuda:0". Raises DeviceError if this machine has none of that name."""
    for card in cards_of(name.partition(":")[0]):
        if card.name == name:
            return card
    raise DeviceError(f"there is no device {name}", remedy="to list this machine's, run: hydra-node doctor")


def driver_module(driver: str) -> ModuleType:
    """Import and return the module with the runtime for one of the DRIVERS. Raises DeviceError if that fails."""
    try:
        return importlib.import_module(f"hydra_node.compute.exact.gpu.{driver}")
    except ImportError as error:  # on some systems, the library that pyopencl links to comes with the first driver
        label = {"cuda": "CUDA", "opencl": "OpenCL"}[driver]
        raise DeviceError(f"{label} cannot be loaded: {error}", remedy="install your GPU's driver") from error
