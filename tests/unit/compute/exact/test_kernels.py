"""The inner loop of the matrix product, compiled for processors that this machine may lack."""

import ctypes
import re

import numpy as np
import pytest
from llvmlite import binding, ir

from hydra_node.compute.exact.fused import kernels, simd
from hydra_node.compute.exact.fused.instructions import LANES, TILE_PANELS


def pretend(monkeypatch: pytest.MonkeyPatch, features: set[str]) -> None:
    implied = {simd.AVX2} if simd.AVX512 in features else set()
    for module in (kernels, simd):
        monkeypatch.setattr(module, "target_has", (features | implied).__contains__)


def product_module(triple: str) -> binding.ModuleRef:
    binding.initialize_all_targets()
    binding.initialize_all_asmprinters()
    source = ir.Module()
    source.triple = triple
    function = ir.Function(source, ir.FunctionType(ir.VoidType(), [ir.IntType(64)] * 9), "product")
    builder = ir.IRBuilder(function.append_basic_block())
    kernels.multiply_panels(*(simd.Register(builder, argument) for argument in function.args))
    builder.ret_void()
    return binding.parse_assembly(str(source))


def assembly_of_product(triple: str, processor: str) -> str:
    module = product_module(triple)
    machine = binding.Target.from_triple(triple).create_target_machine(cpu=processor)
    optimizer = binding.create_pass_builder(machine, binding.create_pipeline_tuning_options(speed_level=3))
    optimizer.getModulePassManager().run(module, optimizer)
    return str(machine.emit_assembly(module))


@pytest.mark.parametrize(
    ("triple", "processor", "feature", "accumulator", "count"),
    [
        ("aarch64-linux-gnu", "cortex-a76", "+neon", r"smlal2?\s+(v\d+).*\.h\[\d\]", 16),
        ("x86_64-linux-gnu", "cascadelake", simd.AVX512, r"vpdpwssd.*(zmm\d+)", 12),
        ("x86_64-linux-gnu", "alderlake", simd.AVX2, r"vpdpwssd.*(ymm\d+)", 8),
    ],
    ids=["arm", "vnni", "avx-vnni"],
)
def test_the_product_multiplies_and_accumulates_in_many_registers(
    monkeypatch: pytest.MonkeyPatch, triple: str, processor: str, feature: str, accumulator: str, count: int
) -> None:
    pretend(monkeypatch, {feature})
    assembly = assembly_of_product(triple, processor)
    assert len(set(re.findall(accumulator, assembly))) >= count


def test_amd_with_avx2_multiplies_half_as_often_and_spills_no_sum(monkeypatch: pytest.MonkeyPatch) -> None:
    pretend(monkeypatch, {simd.AVX2, simd.AMD})
    assembly = assembly_of_product("x86_64-linux-gnu", "znver2")
    loops = re.findall(r"^(\.LBB\w+):\n((?:\t.*\n)*?)\tj\w+\t\1$", assembly, re.MULTILINE)
    innermost = [body for _, body in loops if "vpaddw" in body]
    assert len(innermost) >= TILE_PANELS
    for body in innermost:
        assert body.count("vpaddw") == 2 * body.count("vpmaddwd")
        assert not re.search(r"ymm.*\(%r[sb]p\)$", body, re.MULTILINE)


def packed_panels(integers: np.ndarray) -> np.ndarray:
    """Lay out a matrix of an even depth as `Pack` does, with scales of 1."""
    vectors = integers.astype(np.int16).view(np.int32).reshape(len(integers) // LANES, LANES, -1).swapaxes(1, 2)
    return np.ascontiguousarray(np.insert(vectors, range(0, vectors.shape[1], 32), np.float32(1).view(np.int32), 1))


@pytest.mark.parametrize("extension", [simd.AVX2, simd.AVX512])
@pytest.mark.parametrize("vendor", [set(), {simd.AMD}], ids=["intel", "amd"])
def test_all_wide_products_are_exact_for_the_largest_integers(
    monkeypatch: pytest.MonkeyPatch, extension: str, vendor: set[str]
) -> None:
    if not simd.target_has(extension):
        pytest.skip(f"the processor lacks {'AVX-512' if '512' in extension else 'AVX2'}")
    pretend(monkeypatch, {extension} | vendor)
    triple = binding.get_process_triple()
    machine = binding.Target.from_triple(triple).create_target_machine(
        binding.get_host_cpu_name(), binding.get_host_cpu_features().flatten(), jit=True
    )
    engine = binding.create_mcjit_compiler(product_module(triple), machine)
    engine.finalize_object()
    multiply = ctypes.CFUNCTYPE(None, *[ctypes.c_int64] * 9)(engine.get_function_address("product"))
    columns = TILE_PANELS * LANES

    for rows, depth in [(16, 64), (1, 2), (7, 6), (5, 14), (13, 138), (16, 192)]:
        integers = np.random.default_rng(depth).choice([-2047, -1, 0, 1234, 2047], (LANES + columns, depth))
        integers[[0, LANES]] = 2047
        left, right = packed_panels(integers[:LANES]), packed_panels(integers[LANES:])
        found, expected = np.zeros((2, LANES, columns), np.float32)
        multiply(found.ctypes.data, 4 * columns, left.ctypes.data, right.ctypes.data, rows, columns, depth, 0, 0)
        for block in np.split(integers, range(64, depth, 64), axis=1):
            expected[:rows] += (block[:rows] @ block[LANES:].T).astype(np.float32)
        np.testing.assert_array_equal(found, expected)
