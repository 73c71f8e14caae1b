"""What is written here is what the safetensors library reads, and the other way round."""

import numpy as np
import pytest
from safetensors import numpy as library

from hydra_node.training.engine.serialization import InvalidTensorsError, load, save

TENSORS = {
    "mask": np.array([True, False, True]),
    "weights": np.arange(6, dtype=np.float32).reshape(2, 3),
    "steps": np.array([7], np.int64),
    "scalar": np.array(2.5, np.float32),
    "turned": np.arange(6, dtype=np.float32).reshape(2, 3).T,
    "none": np.zeros(0, np.float32),
}


def same(found: dict[str, np.ndarray]) -> bool:
    """Whether these are `TENSORS`."""
    return set(found) == set(TENSORS) and all(
        found[name].dtype == tensor.dtype and np.array_equal(found[name], tensor) for name, tensor in TENSORS.items()
    )


def test_the_library_reads_what_is_written_here() -> None:
    data = bytes(save(TENSORS, {"hydra": '{"step": 3} é'}))
    assert same(library.load(data))
    assert load(data)[1] == {"hydra": '{"step": 3} é'}


@pytest.mark.parametrize("shift", [0, 1, 8])
def test_what_the_library_writes_is_read_here_wherever_it_lies(shift: int) -> None:
    written = library.save({name: tensor.copy(order="C") for name, tensor in TENSORS.items()}, {"a": "b"})
    for data in (b"." * shift + written, bytearray(b"." * shift + written)):
        found, metadata = load(memoryview(data)[shift:])
        assert same(found)
        assert metadata == {"a": "b"}
        for tensor in found.values():
            tensor[...] = 0


def test_tensors_are_used_where_they_arrived() -> None:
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
def test_a_header_that_does_not_fit_the_bytes_is_refused(entry: str) -> None:
    text = f'{{"x":{entry}}}'.encode()
    with pytest.raises(InvalidTensorsError):
        load(len(text).to_bytes(8, "little") + text + bytes(12))


def test_two_tensors_never_share_their_bytes() -> None:
    entry = '{"dtype":"F32","shape":[3],"data_offsets":[0,12]}'
    text = f'{{"mean":{entry},"variance":{entry}}}'.encode()
    with pytest.raises(InvalidTensorsError, match="two tensors"):
        load(len(text).to_bytes(8, "little") + text + bytes(12))


def test_bytes_that_are_no_tensors_are_refused() -> None:
    for data in (b"", b"nonsense", b"\xff" * 40, bytes(8)):
        with pytest.raises(InvalidTensorsError):
            load(data)


def test_what_is_written_is_a_copy() -> None:
    weights = np.ones(4, np.float32)
    data = save({"weights": weights}, {})
    weights[:] = 0
    assert np.array_equal(load(data)[0]["weights"], np.ones(4))
