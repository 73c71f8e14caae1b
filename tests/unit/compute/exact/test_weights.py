"""Weights in 16, 8 or 4 bits give the bits of the float32 that they stand for, without being held as float32."""

import tracemalloc

import numpy as np
import pytest
import torch
from blake3 import blake3

from hydra_node.compute.engine.program import describe_frozen, map_frozen
from hydra_node.compute.exact.backends import executor, memory_bytes
from hydra_node.compute.exact.builder import Builder, ValueKind, gather, matmul
from hydra_node.compute.exact.execution import REFERENCE
from hydra_node.compute.exact.fused import planner
from hydra_node.compute.exact.weights import CompactWeight, Encoding, encode, lossless_encoding, widen, widen_range
from hydra_node.errors import HydraError

BLOCKS = [Encoding.BLOCK8, Encoding.BLOCK4]
COMPACT = [Encoding.BFLOAT16, Encoding.FLOAT16, *BLOCKS]


def normal(*shape):
    return np.random.default_rng(shape).standard_normal(shape, np.float32)


@pytest.mark.parametrize(("encoding", "dtype"), [(Encoding.BFLOAT16, torch.bfloat16), (Encoding.FLOAT16, torch.half)])
@pytest.mark.parametrize("width", [16, 1], ids=["vectors", "single elements"])
def test_every_code_of_16_bits_means_what_it_means_in_torch(encoding, dtype, width):
    codes = np.arange(1 << 16, dtype=np.uint16).reshape(-1, width)
    expected = torch.from_numpy(codes.view(np.int16)).view(dtype).float().numpy()
    builder = Builder()
    table = builder.input("table", ValueKind.FLOAT, codes.shape)
    graph = builder.finish({"result": gather(table, builder.range(len(codes)))})
    weight = CompactWeight(encoding, codes.view(encoding.code_type))
    np.testing.assert_array_equal(widen(weight), expected)
    np.testing.assert_array_equal(executor({"table": weight}).run(graph, {})["result"], expected)


@pytest.mark.parametrize("encoding", COMPACT)
@pytest.mark.parametrize("cache_weights", [True, False])
@pytest.mark.parametrize("shape", [(64, 128), (37, 75), (300, 259), (300, 80)])
def test_products_and_lookups_do_not_depend_on_the_storage(encoding, cache_weights, shape, monkeypatch):
    monkeypatch.setattr(planner, "_STRIP_BYTES", 1)
    rows, columns = shape
    builder = Builder()
    weight = builder.input("weight", ValueKind.FLOAT, (1, rows, columns))
    forward = matmul(builder.input("values", ValueKind.FLOAT, (1, 5, columns)), weight)
    outputs = {
        "backward": matmul(forward, weight.move(1, 2)),
        "left": matmul(weight.narrow(1, 3, 17, step=2).narrow(2, 1, 30, step=2), weight.narrow(2, 7, 30)),
        "rows": gather(weight.reshape(shape), builder.range(rows + 2) - 1),
        "columns": gather(weight.reshape(shape).move(0, 1), builder.range(9)),
        "other": builder.input("other", ValueKind.FLOAT, shape) * 2,
    }
    graph = builder.finish(outputs)
    frozen = {name: encode(normal(*graph.inputs[name].shape), encoding) for name in ("weight", "other")}
    inputs = {"values": normal(1, 5, columns)}
    expected = executor({name: widen(each) for name, each in frozen.items()}, REFERENCE).run(graph, inputs)
    for device in ("cpu", REFERENCE):
        for name, output in executor(frozen, device, cache_weights=cache_weights).run(graph, inputs).items():
            assert output.tobytes() == expected[name].tobytes(), (device, name)


def test_a_large_weight_is_never_held_in_another_form():
    builder = Builder()
    weight = builder.input("weight", ValueKind.FLOAT, (1, 8192, 2048))
    graph = builder.finish(
        {"result": matmul(matmul(builder.constant(1.0).expand((1, 1, 2048)), weight), weight.move(1, 2))}
    )
    frozen = {"weight": CompactWeight(Encoding.BFLOAT16, np.zeros((1, 8192, 2048), np.uint16))}
    counted = memory_bytes([graph], {"weight": Encoding.BFLOAT16}, cache_weights=False)
    assert counted < frozen["weight"].nbytes / 6

    executor(frozen, cache_weights=False).run(graph, {})  # loads the kernels
    tracemalloc.start()
    executor(frozen, cache_weights=False).run(graph, {})
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < counted + (1 << 20)


def test_16_bits_are_chosen_only_if_they_lose_nothing():
    values = torch.from_numpy(normal(1100, 1000))
    for dtype, encoding in ((torch.bfloat16, Encoding.BFLOAT16), (torch.half, Encoding.FLOAT16)):
        published = values.to(dtype).float().numpy()
        assert lossless_encoding(published) is encoding
        assert widen(encode(published, encoding)).tobytes() == published.tobytes()
        published[-1, -1] = 0.1
        assert lossless_encoding(published) is Encoding.FLOAT32


@pytest.mark.parametrize("codes", [np.zeros(64, np.int8), np.zeros(64, np.float16), np.zeros(128, np.uint16)[::2]])
def test_arrays_that_the_kernels_would_misread_are_refused(codes):
    with pytest.raises(HydraError, match="do not match"):
        CompactWeight(Encoding.BFLOAT16, codes)


@pytest.mark.parametrize("encoding", BLOCKS)
def test_blocks_that_are_too_few_for_their_shape_are_refused(encoding):
    with pytest.raises(HydraError, match="do not match"):
        CompactWeight(encoding, encode(normal(64), encoding).codes, (65,))


def test_blocks_mean_what_the_reference_page_says():
    minus_half = bytes([0x00, 0xBF])
    eight = CompactWeight.of_buffer(Encoding.BLOCK8, minus_half + bytes(range(0, 256, 8)), (32,))
    assert widen(eight).tolist() == [-0.5 * (code - 128) for code in range(0, 256, 8)]
    four = CompactWeight.of_buffer(
        Encoding.BLOCK4, minus_half + bytes(16 * (15 - low) + low for low in range(16)), (32,)
    )
    values = [-0.5 * (code - 7) * ((code - 7) ** 2 + 128) for code in range(16)]
    assert widen(four).tolist() == values + values[::-1]


@pytest.mark.parametrize(("encoding", "error"), [(Encoding.BLOCK8, 0.006), (Encoding.BLOCK4, 0.082)])
@pytest.mark.parametrize("size", [1e-25, 0.02, 1e25])
def test_rounding_is_close_at_any_size_and_keeps_zeros(encoding, error, size):
    values = normal(300, 111)
    values[:3], values[:, 5] = 0, 0
    restored = widen(encode(values * np.float32(size), encoding)) / np.float32(size)
    assert np.linalg.norm(restored - values) < error * np.linalg.norm(values)  # NF4 has 0.092
    assert not restored[values == 0].any()


@pytest.mark.parametrize(
    ("encoding", "digest"), [(Encoding.BLOCK8, "ab3df1d92b18952f"), (Encoding.BLOCK4, "2d7fa97e23ca3391")]
)
def test_every_machine_rounds_alike_and_parts_can_be_joined(encoding, digest):
    values = np.frombuffer(blake3(b"weights").digest(2 * 1_100_001), np.int16).astype(np.float32)
    whole = encode(values, encoding)
    assert blake3(whole.codes.tobytes()).hexdigest()[:16] == digest
    parts = [encode(part, encoding).codes.tobytes() for part in np.split(values, [32 * 7, 32 * 20_000])]
    assert b"".join(parts) == whole.codes.tobytes()
    for start, stop in ((0, 5), (31, 97), (1_099_990, 1_200_000)):
        np.testing.assert_array_equal(widen_range(whole, start, stop), widen(whole)[start:stop])


def test_an_export_in_float16_is_encoded_as_the_8_bits_from_which_it_came():
    weight = encode(0.02 * normal(1000, 320), Encoding.BLOCK8)
    assert encode(encode(weight, Encoding.FLOAT16), Encoding.BLOCK8).codes.tobytes() == weight.codes.tobytes()


@pytest.mark.parametrize("encoding", BLOCKS)
@pytest.mark.parametrize("value", [np.nan, np.inf, -3e38])
def test_a_damaged_weight_is_not_rounded(encoding, value):
    values = normal(200, 64)
    values[-1, 7] = value
    with pytest.raises(HydraError, match="not finite or too large"):
        encode(values, encoding)


@pytest.mark.parametrize("encoding", BLOCKS)
@pytest.mark.parametrize("scale", [0x7FC0, 0xFF80, 0x7980], ids=["NaN", "-inf", "2^116"])
def test_a_program_with_an_invalid_scale_is_refused(encoding, scale):
    weight = encode(normal(32, 32), encoding)
    entries = describe_frozen({"state/weight": weight}, {"state/weight": encoding})
    assert widen(map_frozen(entries, [weight.codes.tobytes()])["state/weight"]).tobytes() == widen(weight).tobytes()
    weight.codes.view(np.uint16)[-encoding.nbytes(32) // 2] = scale
    with pytest.raises(HydraError, match="'state/weight' has a scale that is NaN or too large"):
        map_frozen(entries, [weight.codes.tobytes()])
