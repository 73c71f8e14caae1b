"""Compile the fused machine for browsers: `python -m scripts.webassembly`. It needs LLVM's linker, `wasm-ld`.

Numba translates `machine.take_part` to LLVM's intermediate representation, as it does for a trainer. This script takes
that code before it is optimized, so nothing in the result depends on the processor that builds it.
"""

import hashlib
import inspect
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import numba
from llvmlite import binding, ir
from numba.core import codegen, types
from numba.core.registry import cpu_target

from hydra_node.compute import exact
from hydra_node.compute.exact.fused import machine, simd
from hydra_node.compute.exact.fused.instructions import REGISTERS
from hydra_node.gateway.compute.image import MODULE_BYTES
from hydra_node.gateway.server import STATIC

MODULES = {STATIC / "exact/machine.wasm": [], STATIC / "exact/machine-shared.wasm": ["--shared-memory"]}
"""The outputs, with their options for the linker. The code is the same, but a module accepts one kind of memory."""

_EXACT = Path(exact.__file__).parent
SOURCES = [
    Path(__file__),
    *(_EXACT / f"{name}.py" for name in ("constants", "graph")),
    *(_EXACT / f"fused/{name}.py" for name in ("functions", "instructions", "kernels", "machine", "simd")),
]

_TRIPLE = "wasm32-unknown-unknown"
# Never add relaxed SIMD, whose results depend on the processor.
_FEATURES = f"{simd.WEBASSEMBLY},+atomics,+bulk-memory,+mutable-globals,+nontrapping-fptoint,+sign-ext"
_EXPORT = "take_part"
_ARGUMENTS = 7
_LINKER_OPTIONS = [
    "--no-entry",
    "--strip-all",
    f"--export={_EXPORT}",
    "--export=__stack_pointer",  # the page gives each thread a stack
    "-zstack-size=16",
    "--import-undefined",  # sched_yield
    "--import-memory",
    f"--initial-memory={MODULE_BYTES}",
    f"--max-memory={1 << 32}",
]


def main() -> None:
    linker = shutil.which("wasm-ld")
    if linker is None:
        raise SystemExit("wasm-ld is not installed; on Debian: sudo apt-get install -y lld")
    with tempfile.TemporaryDirectory() as folder:
        compiled = Path(folder, "machine.o")
        linked = Path(folder, "machine.wasm")
        compiled.write_bytes(_compile(_translate()))
        for path, options in MODULES.items():
            subprocess.run([linker, *_LINKER_OPTIONS, *options, compiled, "-o", linked], check=True)
            path.write_bytes(linked.read_bytes() + stamp())


def stamp() -> bytes:
    """Return the custom section with which an up-to-date module ends. It holds a hash of the SOURCES."""
    text = "".join(source.read_text(encoding="utf-8") for source in SOURCES)  # the same with any line endings
    name = b"sources"
    content = bytes([len(name)]) + name + hashlib.sha256(text.encode()).digest()
    return bytes([0, len(content)]) + content


# Numba has no type annotations, so mypy takes the base of this class and of the next for Any.
class _RecordingLibrary(codegen.JITCodeLibrary):  # type: ignore[misc]
    def add_ir_module(self, module: Any) -> None:
        self.codegen.modules.append(module)

    def add_linking_library(self, _library: object) -> None:
        """Do nothing, because all modules are joined in the end."""


class _RecordingCodegen(codegen.JITCPUCodegen):  # type: ignore[misc]
    """Takes the place of Numba's back end, and keeps the `modules` that it is given instead of compiling them."""

    _library_class = _RecordingLibrary

    def __init__(self) -> None:
        super().__init__("webassembly")
        self.modules: list[Any] = []

    def magic_tuple(self) -> tuple[str, str, str]:
        return _TRIPLE, "", _FEATURES

    def set_env(self, _name: str, _environment: object) -> None:
        """Do nothing, because no code is loaded into this process."""


def _translate() -> list[Any]:
    """Return the LLVM modules of the machine. Numba can compile nothing else in this process afterwards."""
    recorder = _RecordingCodegen()
    cpu_target.target_context._internal_codegen = recorder
    signature = types.none(types.int64[::1], types.int64[::1], types.int64, types.int64, types.int64[:, ::1])
    # Without Numba's runtime, which would count the references to arrays.
    take_part = numba.njit(signature, error_model="numpy", _nrt=False)(inspect.unwrap(machine.take_part))
    (translated,) = take_part.overloads.values()
    return [_export(translated), *recorder.modules]


def _export(translated: Any) -> Any:
    """Return a module with the function that static/exact/thread.js calls, on unsigned addresses and sizes in bytes."""
    context = translated.target_context
    module = ir.Module()
    function = ir.Function(module, ir.FunctionType(ir.VoidType(), [ir.IntType(32)] * _ARGUMENTS), _EXPORT)
    builder = ir.IRBuilder(function.append_basic_block())
    word = ir.IntType(64)

    def array(address: Any, shape: list[Any], strides: list[Any]) -> Any:
        fields = context.make_array(types.Array(types.int64, len(shape), "C"))(context, builder)
        data = builder.inttoptr(address, word.as_pointer())
        context.populate_array(fields, data=data, shape=shape, strides=strides, itemsize=8, meminfo=None)
        return fields._getvalue()

    code, code_size, slots, slots_size, counters, scratch, table = (builder.zext(each, word) for each in function.args)
    arguments = [
        array(code, [builder.udiv(code_size, word(8))], [word(8)]),
        array(slots, [builder.udiv(slots_size, word(8))], [word(8)]),
        counters,
        scratch,
        array(table, [word(REGISTERS), word(2)], [word(16), word(8)]),
    ]
    status, _ = context.call_internal_no_propagate(builder, translated.fndesc, translated.signature, arguments)
    with builder.if_then(status.is_error):
        builder.call(ir.Function(module, ir.FunctionType(ir.VoidType(), []), "llvm.trap"), [])
    builder.ret_void()
    return module


def _compile(modules: list[Any]) -> bytes:
    """Join the modules, optimize them for WebAssembly, and return the object file."""
    binding.initialize_all_targets()
    binding.initialize_all_asmprinters()
    target = binding.Target.from_triple(_TRIPLE).create_target_machine("mvp", _FEATURES, opt=3, codemodel="default")
    for module in modules:
        module.triple = _TRIPLE
        module.data_layout = str(target.target_data)
    whole, *others = (binding.parse_assembly(str(module)) for module in modules)
    for other in others:
        whole.link_in(other)
    for symbol in (*whole.functions, *whole.global_variables):
        if not symbol.is_declaration and symbol.name != _EXPORT:
            symbol.linkage = "internal"  # so that whatever is unused disappears, such as Numba's runtime
    whole.verify()
    passes = binding.create_pass_builder(target, binding.create_pipeline_tuning_options(speed_level=3))
    passes.getModulePassManager().run(whole, passes)
    return bytes(target.emit_object(whole))


if __name__ == "__main__":
    main()
