"""Describe a chain of elementwise steps as a loop that can be compiled, whatever the sizes of its tensors.

The machine interprets a `Map` one step at a time, and passes every intermediate result through memory. A compiled chain
keeps those results in the processor's registers, and takes about half the time. It processes a rectangle of elements,
whose size and addresses are arguments, so all layers and all shapes of a model share the same few dozen functions.
"""

import enum
import itertools
import operator
from typing import NamedTuple

from hydra_node.compute.exact.fused.instructions import OPCODES, Compute, Load, Map
from hydra_node.compute.exact.graph import DType, Operator


class Action(enum.Enum):
    """What one step of a compiled chain does. Every action but COMPUTE takes the next operand in memory."""

    LOAD = enum.auto()
    """Read the adjacent elements of a row."""
    REPEAT = enum.auto()
    """Read one element, which stands for its whole row."""
    COMPUTE = enum.auto()
    """Apply an operation to registers."""
    STORE = enum.auto()
    """Write the adjacent elements of a row."""


class ChainStep(NamedTuple):
    """One step of a compiled elementwise loop: a load, an operation or a store.

    Attributes:
        action: The kind of step.
        register: The number of the register that the step fills or, for a store, writes to memory.
        opcode: For an operation, its index in `instructions.OPERATIONS`, or `instructions.CANONICALIZE`.
        operands: For an operation, the numbers of the registers that it reads.
    """

    action: Action
    register: int
    opcode: int = 0
    operands: tuple[int, ...] = ()


Chain = tuple[ChainStep, ...]
"""All that the compiled code for a `Map` depends on."""


class LoopNest(NamedTuple):
    """A `Map` as a `chain` that runs on rectangles of `height` rows and `width` columns, one after another.

    Within a rectangle, the rows of each operand lie a fixed distance apart.
    """

    chain: Chain
    width: int
    height: int


def find_loop_nest(instruction: Map) -> LoopNest | None:
    """Return an instruction as a loop nest, or None for the rare one that only the interpreter can run.

    Such an instruction reads or writes along a column, has operands whose axes do not line up, or counts positions.
    """
    steps = []
    boundaries = {instruction.size}  # the numbers of elements after which some operand's address jumps
    for step in instruction.steps:
        if isinstance(step, Compute):
            if step.opcode == OPCODES[Operator.RANGE, DType.INT]:
                return None
            steps.append(ChainStep(Action.COMPUTE, step.register, step.opcode, step.operands))
            if step.result:
                steps.append(ChainStep(Action.STORE, step.register))
            continue
        elements = step.source if isinstance(step, Load) else step.target
        lengths, strides = zip(*reversed(elements.view.runs()), strict=True)
        boundaries.update(itertools.accumulate(lengths, operator.mul))
        actions = {0: Action.REPEAT, 1: Action.LOAD} if isinstance(step, Load) else {1: Action.STORE}
        if strides[0] not in actions:
            return None
        steps.append(ChainStep(actions[strides[0]], step.register))

    ordered = sorted(boundaries)
    if any(outer % inner for inner, outer in itertools.pairwise(ordered)):
        return None
    width = ordered[0]
    height = ordered[1] // width if len(ordered) > 1 else 1
    return LoopNest(tuple(steps), width, height)
