"""Check that a device reproduces known results, before anything depends on it.

`vectors.json` holds graphs, their inputs, and the digests of their outputs. They use every operator and encoding,
with the values on which processors and libraries are known to disagree.
`python -m scripts.exact_vectors` writes the file.
"""

import base64
import functools
from importlib import resources

import msgspec
import numpy as np
from blake3 import blake3

from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.execution import CPU
from hydra_node.compute.exact.graph import Array, Graph
from hydra_node.compute.exact.weights import CompactWeight, Encoding, Frozen, widen
from hydra_node.errors import HydraError


class SelfTestError(HydraError):
    """A CPU or GPU has failed the arithmetic self-test: it does not compute the same bits as other machines."""


class KnownResult(msgspec.Struct, omit_defaults=True):
    """A test vector: a graph, its inputs, and the digests that its outputs must have.

    Attributes:
        name: The name of the tested computation.
        graph: The output of `Graph.to_bytes`.
        inputs: The little-endian bytes of each input as it is stored, in base64.
        digests: The BLAKE3 hash of each output's bytes, in hexadecimal.
        encodings: The inputs that are stored as compact weights.
    """

    name: str
    graph: msgspec.Raw
    inputs: dict[str, str]
    digests: dict[str, str]
    encodings: dict[str, Encoding] = {}

    def decode(self) -> tuple[Graph, dict[str, Array], dict[str, Frozen]]:
        """Decode this case of the arithmetic self-test, so that it can be run.

        Returns:
            The graph, all of its input arrays by name, and the stored form of the inputs that `encodings` names. An
            executor is given the stored forms as its frozen weights, to test how it reads them.
        """
        graph = Graph.from_bytes(bytes(self.graph))
        inputs: dict[str, Array] = {}
        frozen: dict[str, Frozen] = {}
        for name, (dtype, shape) in graph.inputs.items():
            stored = base64.b64decode(self.inputs[name])
            if name in self.encodings:
                frozen[name] = CompactWeight.of_buffer(self.encodings[name], stored, shape)
                inputs[name] = widen(frozen[name])
            else:
                inputs[name] = np.frombuffer(stored, dtype.value).reshape(shape)
        return graph, inputs, frozen


def digest(array: Array) -> str:
    """Return the BLAKE3 hash of an array's bytes, in hexadecimal."""
    return blake3(array.reshape(-1).view(np.uint8).data).hexdigest()


def vectors() -> list[KnownResult]:
    """Load the self-test's cases: graphs with their inputs and the digests of their correct outputs."""
    data = resources.files("hydra_node.compute.exact").joinpath("vectors.json").read_bytes()
    return msgspec.json.decode(data, type=list[KnownResult])


@functools.cache
def check(device: str = CPU) -> None:
    """Run the arithmetic self-test on a device: compute graphs with known results, and compare the digests.

    A device that has passed is not tested again in this process.

    Raises:
        SelfTestError: A result differs.
        DeviceError: A GPU fails.
    """
    for vector in vectors():
        graph, inputs, frozen = vector.decode()
        for name, output in executor(frozen, device).run(graph, inputs).items():
            if digest(output) != vector.digests[name]:
                raise SelfTestError(
                    f"the device {device} fails the arithmetic self-test ({vector.name}: {name})",
                    expected="the bits that every other machine computes",
                    remedy="do not stake with this machine; test its memory, and undo any overclocking",
                )
