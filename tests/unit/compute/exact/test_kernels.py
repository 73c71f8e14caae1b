"""The inner loop of the matrix product, compiled for processors that this machine may lack."""

import re

import pytest
from llvmlite import binding, ir

from hydra_node.compute.exact.fused import kernels, simd


def assembly_of_product(triple: str, processor: str) -> str:
    binding.initialize_all_targets()
    binding.initialize_all_asmprinters()
    source = ir.Module()
    source.triple = triple
    function = ir.Function(source, ir.FunctionType(ir.VoidType(), [ir.IntType(64)] * 7), "product")
    builder = ir.IRBuilder(function.append_basic_block())
    kernels.multiply_panels(*(simd.Register(builder, argument) for argument in function.args))
    builder.ret_void()

    machine = binding.Target.from_triple(triple).create_target_machine(cpu=processor)
    module = binding.parse_assembly(str(source))
    optimizer = binding.create_pass_builder(machine, binding.create_pipeline_tuning_options(speed_level=3))
    optimizer.getModulePassManager().run(module, optimizer)
    return str(machine.emit_assembly(module))


@pytest.mark.parametrize(
    ("triple", "processor", "feature", "accumulator", "count"),
    [
        ("aarch64-linux-gnu", "cortex-a76", "+neon", r"smlal2?\s+(v\d+).*\.h\[\d\]", 16),
        ("x86_64-linux-gnu", "cascadelake", simd.AVX512, r"vpdpwssd.*(zmm\d+)", 8),
    ],
    ids=["arm", "vnni"],
)
def test_the_product_multiplies_and_accumulates_in_many_registers(
    monkeypatch: pytest.MonkeyPatch, triple: str, processor: str, feature: str, accumulator: str, count: int
) -> None:
    for module in (kernels, simd):
        monkeypatch.setattr(module, "target_has", lambda wanted: wanted == feature)
    assembly = assembly_of_product(triple, processor)
    assert len(set(re.findall(accumulator, assembly))) >= count
