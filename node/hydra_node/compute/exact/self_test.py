"""Check that a device reproduces known results, before anything depends on it.

`vectors.json` holds graphs, their inputs, and the digests of their outputs. They use every operator, with the values on
which processors and libraries are known to disagree. `python -m scripts.exact_vectors` writes the file.
"""

import base64
import functools
import logging
import re
from importlib import resources

import msgspec
import numpy as np
from blake3 import blake3

from hydra_node.compute.exact.execution import REFERENCE, executor
from hydra_node.compute.exact.graph import Array, Graph
from hydra_node.errors import HydraError
from hydra_node.system import extras

logger = logging.getLogger(__name__)


class SelfTestError(HydraError):
    """A device does not compute what every other machine computes."""


class KnownResult(msgspec.Struct):
    """One known result.

    Attributes:
        name: What it tests.
        graph: The output of `Graph.to_bytes`.
        inputs: The little-endian bytes of each input, in base64.
        digests: The BLAKE3 hash of each output's bytes, in hexadecimal.
    """

    name: str
    graph: msgspec.Raw
    inputs: dict[str, str]
    digests: dict[str, str]


def digest(array: Array) -> str:
    """Return the BLAKE3 hash of an array's bytes, in hexadecimal."""
    return blake3(array.reshape(-1).view(np.uint8).data).hexdigest()


def vectors() -> list[KnownResult]:
    """Return the known results."""
    data = resources.files("hydra_node.compute.exact").joinpath("vectors.json").read_bytes()
    return msgspec.json.decode(data, type=list[KnownResult])


@functools.cache
def check(device: str = "cpu") -> None:
    """Run the known graphs on a device, once in each process.

    Raises:
        SelfTestError: A result differs.
    """
    for vector in vectors():
        graph = Graph.from_bytes(bytes(vector.graph))
        inputs = {
            name: np.frombuffer(base64.b64decode(vector.inputs[name]), dtype.value).reshape(shape)
            for name, (dtype, shape) in graph.inputs.items()
        }
        for name, output in executor({}, device).run(graph, inputs).items():
            if digest(output) != vector.digests[name]:
                raise SelfTestError(
                    f"the device {device} fails the arithmetic self-test ({vector.name}: {name})",
                    expected="the bits that every other machine computes",
                    remedy="do not stake with this machine; test its memory, and undo any overclocking",
                )


def choose_device(requested: str) -> str:
    """Return the device to compute on: the requested one if it passes the self-test, and otherwise the CPU.

    Args:
        requested: "cpu", a torch GPU such as "cuda:0" or "mps", or "auto" for a GPU if there is one.

    Raises:
        HydraError: The name is mistyped.
        SelfTestError: The CPU fails too.
        HydraError: Another device than the CPU is requested, and torch is not installed.
    """
    if not re.fullmatch(rf"auto|cpu|{REFERENCE}|(cuda|mps|xpu)(:[0-9]+)?", requested):
        raise HydraError(f"device {requested!r} is not available", expected="auto, cpu, cuda, cuda:N or mps")
    if requested != "cpu":
        extras.require(extras.Extra.GPU)
    device = _find_gpu() if requested == "auto" else requested
    if device != "cpu":
        try:
            check(device)
        # torch reports a missing backend, driver or operator with any of the built-in classes.
        except (SelfTestError, RuntimeError, AssertionError, ImportError, TypeError) as error:
            logger.warning("computing on the CPU, because %s cannot be used: %s", device, error)
        else:
            return device
    check("cpu")
    return "cpu"


def _find_gpu() -> str:
    import torch

    if torch.cuda.is_available():
        return "cuda"
    return "mps" if torch.backends.mps.is_available() else "cpu"
