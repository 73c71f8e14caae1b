"""Write the kernel for each of the planner's launches, in the C that every dialect understands.

A thread of a fusion has some *passes*, and in each a few adjacent positions, its *lanes*. It first asks for everything
that it reads, so that those reads wait for the memory together. It then computes the steps, and last feeds the sinks.
Each step is an array `v<number>` with an element for each pass and lane, which unrolled loops keep in registers.
"""

import enum
from collections.abc import Sequence

from hydra_node.compute.exact.constants import BLOCK
from hydra_node.compute.exact.fused.instructions import OPCODES, ceil_div
from hydra_node.compute.exact.gpu import launches as ir
from hydra_node.compute.exact.gpu import products
from hydra_node.compute.exact.gpu.access import Access
from hydra_node.compute.exact.gpu.expressions import function_name
from hydra_node.compute.exact.gpu.source import GpuTarget, KernelCall, Text
from hydra_node.compute.exact.graph import Operator

THREADS = 256
LANES = 4
"""The adjacent elements that a thread can read or write with one instruction."""
_STAGE_BYTES = 4 * (BLOCK * 68 + THREADS)  # STAGE_WORDS in common.h
_MAX_EARLY_LOADS = 4  # whose values for all passes fit the registers at once
_PRODUCTS_PER_STEP = 64  # multiply-adds that take about as long as a step at one position
_SCATTER_THREADS = 1 << 15  # each scans the whole index, so more of them than run at once would only add work


def render(launch: ir.Launch, target: GpuTarget) -> list[KernelCall]:
    """Return the calls of kernels that do the work of a launch on a GPU, in order. Usually there is one."""
    match launch:
        case ir.Matmul():
            return products.render_product(launch, products.fastest_tile(launch, target), target)
        case ir.ScatterAdd():
            return [_render_scatter(launch)]
    whole = _FusionRenderer(launch).render()
    work = len(launch.sinks) + sum(step.count if isinstance(step, ir.FoldedLoad) else 1 for step in launch.steps)
    positions = BLOCK * BLOCK if launch.tiling else THREADS * LANES
    most = max(target.processors, target.launch_products // (_PRODUCTS_PER_STEP * work * positions))
    return [
        whole._replace(numbers=[first, *whole.numbers[1:]], groups=min(most, whole.groups - first))
        for first in range(0, whole.groups, most)
    ]


class _Spacing(enum.Enum):
    """How the elements of a thread's lanes lie in memory."""

    ADJACENT = enum.auto()  # and aligned, so that one instruction moves them
    SAME = enum.auto()
    EVEN = enum.auto()
    UNKNOWN = enum.auto()


def _element(text: Text, access: Access, position: str) -> str:
    """Add the lines that apply an access to a position, and return the expression for the element's number."""
    terms = [text.number(access.offset)]
    for length, stride in reversed(access.runs[1:]):
        outer = f"q{len(text.lines)}"
        text.lines.append(f"uint {outer} = {text.divide(position, length)};")
        if stride:
            terms.append(f"({position} - {outer} * {text.number(length)}) * {text.number(stride)}")
        position = outer
    return " + ".join([*terms, f"{position} * {text.number(access.runs[0][1])}"])


def _loop(variable: str, count: int) -> str:
    return f"UNROLL for (uint {variable} = 0; {variable} < {count}; {variable}++) {{"


class _FusionRenderer:
    def __init__(self, fusion: ir.Fusion) -> None:
        self._fusion = fusion
        self._text = Text()
        self._lines = self._text.lines
        self._is_regular = (fusion.tiling.columns if fusion.tiling else fusion.size) % LANES == 0
        # A fold has few positions and much to do at each, so it needs all the threads that it can get.
        has_folds = any(isinstance(step, ir.FoldedLoad) for step in fusion.steps)
        self._lanes = LANES if fusion.tiling or (self._is_regular and not has_folds) else 1
        self._passes = BLOCK * BLOCK // (THREADS * LANES) if fusion.tiling else 1

    def render(self) -> KernelCall:
        fusion, text = self._fusion, self._text
        self._lines.append(f"uint group = GROUP + {text.number(0)};")  # a long fusion takes several launches
        groups = self._find_tile(fusion.tiling) if fusion.tiling else self._find_positions()
        self._lines += [f"int v{number}[{self._passes * self._lanes}];" for number in range(len(fusion.steps))]
        loads = [(f"v{number}", step) for number, step in enumerate(fusion.steps) if isinstance(step, ir.Load)]
        wide = sum(self._spacing(load.access) is not _Spacing.SAME for _, load in loads)
        early, late = (loads, []) if wide <= _MAX_EARLY_LOADS else ([], loads)
        self._begin_pass()
        for values, load in early:
            self._load(values, load)
        self._lines.append("}")
        for number, step in enumerate(fusion.steps):
            if isinstance(step, ir.Dot):
                operands = f"{text.buffer(step.left)}, {text.buffer(step.right)}, {text.number(step.depth)}"
                self._lines.append(f"multiply_tile(stage, t, {operands}, v{number});")

        self._compute_and_store(late)
        self._pack_and_reduce()
        return text.call(groups, threads=THREADS, resident=2, shared_bytes=_STAGE_BYTES if fusion.tiling else 0)

    def _compute_and_store(self, loads: Sequence[tuple[str, ir.Load]]) -> None:
        self._begin_pass()
        for values, load in loads:
            self._load(values, load)
        self._begin_lane()
        for number, step in enumerate(self._fusion.steps):
            if not isinstance(step, ir.Load | ir.Dot):
                self._compute(f"v{number}[k]", step)
        self._lines.append("}")
        for sink in self._fusion.sinks:
            if isinstance(sink, ir.Store):
                self._store(sink)
        self._lines.append("}")

    def _pack_and_reduce(self) -> None:
        staged, is_in_use = None, any(isinstance(step, ir.Dot) for step in self._fusion.steps)
        for sink in sorted(self._fusion.sinks, key=lambda each: each.step):
            if not isinstance(sink, ir.Store):
                if is_in_use:
                    self._lines.append("SYNCHRONIZE();")
                if sink.step != staged:
                    self._lines.append(f"stage_values(stage, t, v{sink.step});")
                staged, is_in_use = sink.step, True
                self._drain(sink)

    def _find_tile(self, tiling: ir.Tiling) -> int:
        text, down, across = self._text, ceil_div(tiling.rows, BLOCK), ceil_div(tiling.columns, BLOCK)
        self._lines += [
            "SHARED(stage, STAGE_WORDS);",
            f"uint band = {text.divide('group', across)}, batch = {text.divide('band', down)};",
            f"uint top = band - batch * {text.number(down)}, left = group - band * {text.number(across)};",
            f"Tile t = {{{', '.join(map(text.number, tiling))}, batch, 64 * top, 64 * left}};",
        ]
        return tiling.batch * down * across

    def _find_positions(self) -> int:
        self._lines += [
            f"uint first = (group * {THREADS} + THREAD) * {self._lanes};",
            f"if (first >= {self._text.number(self._fusion.size)}) return;",
        ]
        return ceil_div(self._fusion.size, THREADS * self._lanes)

    def _begin_pass(self) -> None:
        """Open a loop in which `first` is the position of the thread's first lane, and `count` lanes exist."""
        self._lines.append(_loop("pass", self._passes))
        if self._fusion.tiling:
            self._lines.append("uint first = first_position(t, pass), count = count_positions(t, pass);")
        else:
            self._lines.append(f"uint count = {self._lanes};")

    def _begin_lane(self) -> None:
        """Open a loop in which `k` indexes the steps' arrays, and `position` is valid even if the lane is not."""
        position = "first + lane" if self._is_regular else "lane < count ? first + lane : 0"
        self._lines += [_loop("lane", self._lanes), f"uint k = pass * {self._lanes} + lane, position = {position};"]

    def _spacing(self, access: Access) -> _Spacing:
        *outer_runs, (length, stride) = access.runs
        if self._lanes == 1 or not self._is_regular or length % LANES:
            return _Spacing.UNKNOWN
        if stride == 1 and not any(each % LANES for each in (access.offset, *(run[1] for run in outer_runs))):
            return _Spacing.ADJACENT
        return _Spacing.EVEN if stride else _Spacing.SAME

    def _begin_elements(self, access: Access, spacing: _Spacing) -> str:
        """Open a loop over the lanes, and return the expression for each one's element."""
        if spacing is _Spacing.UNKNOWN:
            self._begin_lane()
            return _element(self._text, access, "position")
        first = _element(self._text, access, "first")
        self._begin_lane()
        return first if spacing is _Spacing.SAME else f"{first} + lane * {self._text.number(access.runs[-1][1])}"

    def _load(self, values: str, load: ir.Load) -> None:
        source, encoding, spacing = self._text.buffer(load.buffer), load.buffer.encoding, self._spacing(load.access)
        if spacing is _Spacing.ADJACENT:
            element = _element(self._text, load.access, "first")
            self._lines.append(f"load_four_{encoding}({source}, {element}, {values} + 4 * pass);")
        else:
            element = self._begin_elements(load.access, spacing)
            self._lines.append(f"{values}[k] = load_{encoding}({source}, {element}); }}")

    def _store(self, store: ir.Store) -> None:
        target, spacing = self._text.buffer(store.buffer), self._spacing(store.access)
        if spacing is _Spacing.ADJACENT:
            element = _element(self._text, store.access, "first")
            self._lines.append(f"if (count) *(GLOBAL int4 *)({target} + ({element})) = join(v{store.step} + 4 * pass);")
        else:
            element = self._begin_elements(store.access, spacing)
            self._lines.append(f"if (lane < count) {target}[{element}] = v{store.step}[k]; }}")

    def _compute(self, value: str, step: ir.Constant | ir.Index | ir.Compute | ir.FoldedLoad | ir.Lookup) -> None:
        text = self._text
        match step:
            case ir.Constant():
                expression = text.number(step.bits)
            case ir.Index():
                expression = _element(text, step.access, "position")
            case ir.Compute():
                expression = f"{function_name(step.opcode)}({', '.join(f'v{each}[k]' for each in step.operands)})"
            case ir.Lookup():
                # A negative row is so large as a uint that one comparison excludes it too.
                row = f"as_uint(v{step.row}[k])"
                expression = f"{row} < {text.number(step.length)} ? {self._nth(step.first_row, row, step.stride)} : 0"
            case ir.FoldedLoad():
                term, expression = self._nth(step.start, "n", step.stride), f"total{len(self._lines)}"
                self._lines += [
                    f"int {expression}; {{ uint n = 0; {expression} = {term}; }}",
                    f"#pragma unroll 8\nfor (uint n = 1; n < {text.number(step.count)}; n++)",
                    f"{expression} = {function_name(step.opcode)}({expression}, {term});",
                ]
        self._lines.append(f"{value} = {expression};")

    def _nth(self, start: ir.Load, number: str, stride: int) -> str:
        """Return the expression for the element that lies `number` strides after the one that `start` reads."""
        element = f"{_element(self._text, start.access, 'position')} + {number} * {self._text.number(stride)}"
        return f"load_{start.buffer.encoding}({self._text.buffer(start.buffer)}, {element})"

    def _drain(self, sink: ir.Pack | ir.Reduce) -> None:
        """Add the lines that pack or reduce the tile on the stage."""
        text, tiling = self._text, self._fusion.tiling
        assert tiling is not None
        target, is_transposed = text.buffer(sink.buffer), str(sink.is_transposed).lower()
        if isinstance(sink, ir.Reduce):
            self._lines.append(f"REDUCE_TILE(stage, {is_transposed}, t, {function_name(sink.opcode)}, {target})")
            return
        batches = self._fusion.size // (sink.rows * (tiling.rows if sink.is_transposed else tiling.columns))
        matrix = f"{text.divide('line.row', sink.rows)}, {text.number(batches)}, {text.number(sink.rows)}"
        self._lines += [
            f"{{ Line line = line_of(t, {is_transposed});",
            f"pack_tile(stage, {is_transposed}, line, {matrix}, {target}); }}",
        ]


def _render_scatter(scatter: ir.ScatterAdd) -> KernelCall:
    """Give each thread one column of every `shares`-th row of the table. Atomic additions would have no order."""
    shares = 1 << (min(scatter.length, ceil_div(_SCATTER_THREADS, scatter.width)) - 1).bit_length()
    text = Text()
    rows, index, table = map(text.buffer, (scatter.rows.buffer, scatter.index.buffer, scatter.table))
    width, count, length, mask = map(text.number, (scatter.width, scatter.count, scatter.length, shares - 1))
    text.lines += [
        f"uint thread = GROUP * {THREADS} + THREAD, share = thread / {width}, column = thread % {width};",
        f"if (share > {mask}) return;",
        f"for (uint n = 0; n < {count}; n++) {{",
    ]
    chosen = _element(text, scatter.index.access, "n")
    text.lines += [
        f"uint row = {index}[{chosen}], position = n * {width} + column, target = row * {width} + column;",
        f"if (row >= {length} || (row & {mask}) != share) continue;",
    ]
    term = f"load_{scatter.rows.buffer.encoding}({rows}, {_element(text, scatter.rows.access, 'position')})"
    add = function_name(OPCODES[Operator.ADD, scatter.rows.dtype])
    text.lines.append(f"{table}[target] = {add}({table}[target], {term}); }}")
    return text.call(ceil_div(shares * scatter.width, THREADS), threads=THREADS)
