"""Interoperability with the safetensors library, and rejection of malformed input."""

import numpy as np
import pytest
from safetensors import numpy as library

from hydra_node.compute.engine.serialization import InvalidTensorsError, load, save

TENSORS = {
    "mask": np.array([True, False, True]),
    "weights": np.arange(6, dtype=np.float32).reshape(2, 3),
    "steps": np.array([7], np.int64),
    "scalar": np.array(2.5, np.float32),
    "turned": np.arange(6, dtype=np.float32).reshape(2, 3).T,
    "none": np.zeros(0, np.float32),
}


def same(found: dict[str, np.ndarray]) -> bool:
    """Return whether `found` equals `TENSORS`."""
    return set(found) == set(TENSORS) and all(
        found[name].dtype == tensor.dtype and np.array_equal(found[name], tensor) for name, tensor in TENSORS.items()
    )


def test_library_reads_saved_tensors() -> None:
    data = bytes(save(TENSORS, {"hydra": '{"step": 3} é'}))
    assert same(library.load(data))
    assert load(data)[1] == {"hydra": '{"step": 3} é'}


@pytest.mark.parametrize("shift", [0, 1, 8])
def test_loads_library_output_at_any_alignment(shift: int) -> None:
    written = library.save({name: tensor.copy(order="C") for name, tensor in TENSORS.items()}, {"a": "b"})
    for data in (b"." * shift + written, bytearray(b"." * shift + written)):
        found, metadata = load(memoryview(data)[shift:])
        assert same(found)
        assert metadata == {"a": "b"}
        for tensor in found.values():
            tensor[...] = 0


def test_load_is_zero_copy() -> None:
    data = save({"weights": np.ones(4, np.float32)}, {})
    found, _ = load(data)
    found["weights"][:] = 3
    assert np.array_equal(load(data)[0]["weights"], np.full(4, 3))


@pytest.mark.parametrize(
    "entry",
    [
        '{"dtype":"F32","shape":[2],"data_offsets":[0,12]}',
        '{"dtype":"F32","shape":[3],"data_offsets":[8,20]}',
        '{"dtype":"F32","shape":[3],"data_offsets":[-12,0]}',
        '{"dtype":"F32","shape":[-1,-3],"data_offsets":[0,12]}',
        '{"dtype":"F9","shape":[3],"data_offsets":[0,12]}',
        '{"dtype":"F32","shape":[99999999999999999999999],"data_offsets":[0,12]}',
        '{"dtype":"F32","shape":3,"data_offsets":[0]}',
        "7",
    ],
)
def test_rejects_header_inconsistent_with_data(entry: str) -> None:
    text = f'{{"x":{entry}}}'.encode()
    with pytest.raises(InvalidTensorsError):
        load(len(text).to_bytes(8, "little") + text + bytes(12))


def test_rejects_overlapping_tensors() -> None:
    entry = '{"dtype":"F32","shape":[3],"data_offsets":[0,12]}'
    text = f'{{"mean":{entry},"variance":{entry}}}'.encode()
    with pytest.raises(InvalidTensorsError, match="two tensors"):
        load(len(text).to_bytes(8, "little") + text + bytes(12))


def test_rejects_garbage() -> None:
    for data in (b"", b"nonsense", b"\xff" * 40, bytes(8)):
        with pytest.raises(InvalidTensorsError):
            load(data)


def test_save_copies_the_tensors() -> None:
    weights = np.ones(4, np.float32)
    data = save({"weights": weights}, {})
    weights[:] = 0
    assert np.array_equal(load(data)[0]["weights"], np.ones(4))
