"""Compile elementwise chains for this processor, with the LLVM that Numba brings.

A compiled chain emits each operation from `functions`, exactly as the interpreter's kernel does, and LLVM may neither
reorder nor fuse floating-point operations. Both ways therefore give the same bits.

A stranger's graph decides only which of these fixed operations follow each other. Its constants, sizes and addresses
remain data, so it cannot place bytes of its own choice in executable memory.
"""

import functools
from collections.abc import Sequence
from typing import Any

from llvmlite import binding, ir
from numba.core.compiler_lock import global_compiler_lock
from numba.core.registry import cpu_target

from hydra_node.compute.exact.fused.functions import evaluate, operand_types
from hydra_node.compute.exact.fused.instructions import LANES, VECTOR_BYTES, Action, Chain
from hydra_node.compute.exact.fused.simd import CHAIN_SIGNATURE, INTS, VECTOR_TYPES, WORD, Register, loop

_INTERLEAVED = 2
"""Vectors in one pass of the loop. Each step waits for the one before, and meanwhile another vector can advance."""

MAX_INSTRUCTIONS = 2000
"""The most LLVM instructions that an elementwise loop may have to be compiled. Longer loops are interpreted.

Compiling so many can take two seconds. A GELU has less than half.
"""

_engines: list[Any] = []  # which own the compiled code


@functools.cache
def compile_chain(chain: Chain) -> int:
    """Compile a sequence of elementwise tensor operations into one native function, and return the function's address.

    The result is 0 if the sequence is too long to compile. Compiling usually takes about 30 ms.

    The native function takes the address of a table, and the numbers of rows and of columns to process. For each
    operand in memory, the table holds two int64: the address of its first element, and the bytes from one row to the
    next.
    """
    triple, processor, features = cpu_target.target_context.codegen().magic_tuple()
    module = ir.Module()
    module.triple = triple
    function = ir.Function(module, CHAIN_SIGNATURE, "chain")
    _emit_function(function, chain)
    if sum(len(block.instructions) for block in function.blocks) > MAX_INSTRUCTIONS:
        return 0
    with global_compiler_lock:  # LLVM must not be used by two threads at once
        # The code is already in vectors and registers. LLVM's optimizer would take several times as long, for no gain.
        target = binding.Target.from_triple(triple).create_target_machine(processor, features, opt=1, jit=True)
        engine = binding.create_mcjit_compiler(binding.parse_assembly(str(module)), target)
        engine.finalize_object()
        _engines.append(engine)
        return int(engine.get_function_address("chain"))


def _emit_function(function: Any, chain: Chain) -> None:
    builder = ir.IRBuilder(function.append_basic_block())
    table, rows, columns = (Register(builder, argument) for argument in function.args)
    operands = sum(step.action is not Action.COMPUTE for step in chain)
    entries = [(table.load(WORD, offset=16 * each), table.load(WORD, offset=16 * each + 8)) for each in range(operands)]
    passes = columns // (_INTERLEAVED * LANES)
    with loop(rows) as row:
        addresses = [first + row * row_bytes for first, row_bytes in entries]
        # Reading these before the loop tells LLVM that the loop's stores cannot change them.
        actions = [step.action for step in chain if step.action is not Action.COMPUTE]
        sources = [
            address.load_repeated(INTS) if action is Action.REPEAT else address
            for address, action in zip(addresses, actions, strict=True)
        ]
        with loop(passes) as index:
            _emit_steps(chain, sources, [index * _INTERLEAVED + each for each in range(_INTERLEAVED)], None)
        with loop((columns + (LANES - 1)) // LANES, start=passes * _INTERLEAVED) as vector:
            _emit_steps(chain, sources, [vector], (columns - vector * LANES).first_lanes())
    builder.ret_void()


def _emit_steps(chain: Chain, sources: Sequence[Register], vectors: Sequence[Register], mask: Register | None) -> None:
    """Run a chain on some `vectors` of a row, given by their numbers. A `mask` limits the last ones to the row."""
    remaining = iter(sources)
    registers: list[dict[int, Register]] = [{} for _ in vectors]
    offsets = [vector * VECTOR_BYTES for vector in vectors]
    for step in chain:
        source = sources[0] if step.action is Action.COMPUTE else next(remaining)
        for values, offset in zip(registers, offsets, strict=True):
            match step.action:
                case Action.LOAD:
                    values[step.register] = (source + offset).load(INTS, mask)
                case Action.REPEAT:
                    values[step.register] = source
                case Action.COMPUTE:
                    typed = zip(step.operands, operand_types(step.opcode), strict=True)
                    operands = [values[each].convert("bitcast", VECTOR_TYPES[dtype]) for each, dtype in typed]
                    values[step.register] = evaluate(step.opcode, operands)
                case Action.STORE:
                    (source + offset).store(values[step.register].as_int(), mask)
