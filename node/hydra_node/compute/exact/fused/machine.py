"""The interpreter that runs a graph's encoded instructions on the CPU, compiled by Numba.

`instructions` has the format.

Every element of a result is computed by one unit of work, from start to finish. Which thread takes that unit therefore
cannot change a bit. Nothing here checks bounds: the planner derives all addresses from a checked graph.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import numba
from blake3 import blake3
from numpy.typing import NDArray

from hydra_node.compute.exact.constants import BLOCK
from hydra_node.compute.exact.fused import kernels
from hydra_node.compute.exact.fused.instructions import (
    CHUNK,
    ELEMENTS_PER_CLAIM,
    FIRST_STEP,
    HEADER,
    IN_BLOCKS,
    LANES,
    NOWHERE,
    PACKED_BLOCK_BYTES,
    PLAIN,
    REGISTER_BYTES,
    TILE_PANELS,
    VECTOR_BYTES,
    Kind,
    MapStep,
)
from hydra_node.compute.exact.fused.simd import (
    call_chain,
    fetch_and_add,
    floats_at,
    ints_at,
    read_atomically,
    words_at,
    yield_processor,
)

Words = NDArray[Any]

_SPINS = 2000  # a few microseconds, after which a waiting thread lets others have its core


def _compiled[Function: Callable[..., Any]](function: Function) -> Function:
    """Compile a function that only other compiled functions call, and that allocates nothing."""
    options = {"error_model": "numpy", "_nrt": False, "no_cpython_wrapper": True, "no_cfunc_wrapper": True}
    return cast(Function, numba.njit(**options)(function))


def _inlined[Function: Callable[..., Any]](function: Function) -> Function:
    """Compile a function only as a part of its caller. Otherwise, all that it calls would be optimized once more."""
    return cast(Function, numba.njit(inline="always")(function))


@_compiled
def _count(length: int, size: int) -> int:
    return (length + size - 1) // size


@_compiled
def _place(words: Words, at: int, slots: Words) -> int:
    return int(slots[words[at]] + words[at + 1])


@_compiled
def _copy(target: int, target_stride: int, source: int, source_stride: int, count: int) -> None:
    done = 0
    if target_stride == 1 and source_stride <= 1:
        if source_stride == 1:
            kernels.copy_vectors(target, source, VECTOR_BYTES, count // LANES)
        else:
            kernels.fill_vectors(target, source, count // LANES)
        done = count // LANES * LANES
    for index in range(done, count):
        ints_at(target)[index * target_stride] = ints_at(source)[index * source_stride]


@_compiled
def _locate(words: Words, view: int, slots: Words, position: int) -> int:
    """Return the address of a view's element."""
    address = _place(words, view, slots)
    outermost = view + 1 + 2 * words[view + 2]
    for axis in range(view + 3, outermost, 2):
        address += 4 * (position % words[axis]) * words[axis + 1]
        position //= words[axis]
    return int(address + 4 * position * words[outermost + 1])


@_compiled
def _transfer(words: Words, view: int, slots: Words, start: int, count: int, buffer: int, is_load: bool) -> None:
    """Copy `count` elements of a view to or from a contiguous buffer, one run of its innermost axis at a time."""
    length, stride = words[view + 3], words[view + 4]
    rows, row_stride = (words[view + 5], words[view + 6]) if words[view + 2] > 1 else (1, 0)
    column = start % length
    row = start // length % rows
    address = _locate(words, view, slots, start - column)
    done = 0
    while True:
        run = min(count - done, length - column)
        if is_load:
            _copy(buffer + 4 * done, 1, address + 4 * column * stride, stride, run)
        else:
            _copy(address + 4 * column * stride, stride, buffer + 4 * done, 1, run)
        done += run
        if done == count:
            return
        column = 0
        row += 1
        address += 4 * row_stride
        if row == rows:
            row = 0
            address = _locate(words, view, slots, start + done)


@_compiled
def _interpret(words: Words, slots: Words, start: int, scratch: int, registers: Words) -> None:
    """Run the steps of a MAP on the chunk that begins with the element `start`.

    `registers` holds each register's address and step. It points to its own buffer only if it has to.
    """
    count = min(CHUNK, words[0] - start)
    at = FIRST_STEP
    while at < len(words):
        step, register = words[at], words[at + 1]
        address = scratch + register * REGISTER_BYTES
        advance = VECTOR_BYTES
        if step == MapStep.COMPUTE:
            if words[at + 2] != NOWHERE:
                address = _place(words, at + 2, slots) + 4 * start
            first, second, third = registers[words[at + 5]], registers[words[at + 6]], registers[words[at + 7]]
            vectors = _count(count, LANES)
            kernels.compute(
                words[at + 4], address, vectors, start, first[0], first[1], second[0], second[1], third[0], third[1]
            )
            registers[register, 0], registers[register, 1] = address, advance
            at += 8
            continue
        view = at + 2
        at = view + 3 + 2 * words[view + 2]
        if step == MapStep.STORE:
            _transfer(words, view, slots, start, count, registers[register, 0], is_load=False)
            continue
        length, stride = words[view + 3], words[view + 4]
        within_run = words[view + 2] == 1 or start % length + count <= length
        if within_run and stride == 0:
            kernels.fill_vectors(address, _locate(words, view, slots, start), 1)
            advance = 0
        elif within_run and stride == 1 and count % LANES == 0:
            address = _locate(words, view, slots, start)
        else:
            _transfer(words, view, slots, start, count, address, is_load=True)
        registers[register, 0], registers[register, 1] = address, advance


@_compiled
def _list_operands(words: Words, slots: Words, position: int, table: int) -> None:
    """Fill the `table` of a compiled chain for a rectangle that begins with the element `position`. See `jit`."""
    width = words[2]
    at = FIRST_STEP
    while at < len(words):
        if words[at] == MapStep.COMPUTE:
            if words[at + 2] != NOWHERE:
                words_at(table)[0] = _place(words, at + 2, slots) + 4 * position
                words_at(table)[1] = 4 * width
                table += 16
            at += 8
            continue
        view = at + 2
        axes, length, stride = words[view + 2], words[view + 3], words[view + 4]
        words_at(table)[0] = _locate(words, view, slots, position)
        words_at(table)[1] = 4 * (words[view + 6] if length == width and axes > 1 else width * stride)
        table += 16
        at = view + 3 + 2 * axes


@_compiled
def _map(words: Words, slots: Words, unit: int, scratch: int, registers: Words) -> None:
    size, chain, width, height = words[0], words[1], words[2], words[3]
    position = unit * ELEMENTS_PER_CLAIM
    end = min(size, position + ELEMENTS_PER_CLAIM)
    if not chain:
        for start in range(position, end, CHUNK):
            _interpret(words, slots, start, scratch, registers)
        return
    row, column = divmod(position % (width * height), width)
    while position < end:
        # A unit may begin and end within a row. All whole rows between are taken at once, up to the rectangle's last.
        columns = min(width - column, end - position)
        rows = min(height - row, (end - position) // width) if columns == width else 1
        _list_operands(words, slots, position, scratch)
        call_chain(chain, scratch, rows, columns)
        position += rows * columns
        row = 0 if row + rows == height else row + rows
        column = 0


@_compiled
def _has_whole_vectors(encoding: int, first: int, step: int) -> bool:
    """Return whether `kernels.widen_vectors` can read a weight from the element `first` on, at such a `step`."""
    return encoding < IN_BLOCKS or (first | step) % LANES == 0


@_compiled
def _widen(target: int, encoding: int, weight: int, first: int, stride: int, count: int) -> None:
    """Like `_copy`, from the element `first` of a compact weight to a contiguous buffer."""
    done = 0
    if stride == 1 and _has_whole_vectors(encoding, first, LANES):
        kernels.widen_vectors(target, encoding, weight, first, LANES, count // LANES)
        done = count // LANES * LANES
    for index in range(done, count):
        kernels.widen_element(target + 4 * index, encoding, weight, first + index * stride)


@_compiled
def _stage(stage: int, matrix: Words, slots: Words, batch: int, panel: int, block: int, encoding: int) -> int:
    """Copy a block of a panel into a stage, and return the number of its columns."""
    rows = min(LANES, matrix[3] - panel * LANES)
    columns = min(BLOCK, matrix[4] - block * BLOCK)
    batch_stride, row_stride, stride = matrix[5], matrix[6], matrix[7]
    first = matrix[1] // 4 + batch * batch_stride + panel * LANES * row_stride + block * BLOCK * stride
    source = slots[matrix[0]] + 4 * first
    is_column_major = row_stride == 1 and rows == LANES
    if encoding != PLAIN:
        weight = slots[matrix[0]]
        if is_column_major and _has_whole_vectors(encoding, first, stride):
            kernels.widen_vectors(stage, encoding, weight, first, stride, columns)
            return int(columns)
        # Widen the rows into the scratch space after the stage, and go on as if they had been float32.
        source = stage + 2 * BLOCK * VECTOR_BYTES
        for row in range(rows):
            _widen(source + 4 * row * BLOCK, encoding, weight, first + row * row_stride, stride, columns)
        row_stride, stride, is_column_major = BLOCK, 1, False
    done = 0
    if is_column_major:
        kernels.copy_vectors(stage, source, 4 * stride, columns)
        done = columns
    elif stride == 1:
        kernels.transpose(stage, source, 4 * row_stride, rows, columns // 4)
        done = columns // 4 * 4
    for column in range(done, columns):
        for row in range(LANES):
            element = min(row, rows - 1) * row_stride + column * stride
            ints_at(stage)[column * LANES + row] = ints_at(source)[element]
    return int(columns)


@_compiled
def _panel_bytes(depth: int) -> int:
    return VECTOR_BYTES * (_count(depth, BLOCK) + _count(depth, 2))


@_compiled
def _pack(words: Words, slots: Words, unit: int, scratch: int) -> None:
    rows, depth, row_stride = words[3], words[4], words[6]
    panels, blocks = _count(rows, LANES), _count(depth, BLOCK)
    batch, rest = divmod(unit, panels * blocks)
    # Consecutive units follow the matrix through memory.
    if row_stride == 1:
        block, panel = divmod(rest, panels)
    else:
        panel, block = divmod(rest, blocks)
    columns = _stage(scratch, words, slots, batch, panel, block, words[10])
    for lane in range(LANES):
        ints_at(scratch)[columns * LANES + lane] = 0  # completes the last pair of an odd number of columns
    packed = _place(words, 8, slots) + (batch * panels + panel) * _panel_bytes(depth) + block * PACKED_BLOCK_BYTES
    kernels.quantize(packed, scratch, _count(columns, 2))


@_compiled
def _matmul(words: Words, slots: Words, unit: int) -> None:
    rows, columns, depth, band, span, row_stride = words[6], words[7], words[8], words[9], words[10], words[11]
    left_panels, right_panels = _count(rows, LANES), _count(columns, LANES)
    spans = _count(right_panels, span)
    batch, rest = divmod(unit, _count(left_panels, band) * spans)
    band_index, span_index = divmod(rest, spans)
    panel_bytes = _panel_bytes(depth)
    lefts = _place(words, 0, slots) + batch * left_panels * panel_bytes
    rights = _place(words, 2, slots) + batch * right_panels * panel_bytes
    results = _place(words, 4, slots) + 4 * batch * rows * row_stride
    first_left, end_left = band_index * band, min(left_panels, (band_index + 1) * band)
    # While a band passes some right panels, each of its panels fetches a share of the next, unless all are cached.
    share = TILE_PANELS * panel_bytes // (end_left - first_left) if spans > 1 else 0
    for right_panel in range(span_index * span, min(right_panels, (span_index + 1) * span), TILE_PANELS):
        width = min(TILE_PANELS * LANES, columns - right_panel * LANES)
        for left_panel in range(first_left, end_left):
            height = min(LANES, rows - left_panel * LANES)
            corner = results + VECTOR_BYTES * (left_panel * row_stride + right_panel)
            left, right = lefts + left_panel * panel_bytes, rights + right_panel * panel_bytes
            upcoming = right + TILE_PANELS * panel_bytes + (left_panel - first_left) * share
            kernels.multiply_panels(corner, 4 * row_stride, left, right, height, width, depth, upcoming, share)


@_compiled
def _reduce(words: Words, slots: Words, unit: int, scratch: int) -> None:
    rows, depth, opcode, group = words[3], words[4], words[10], words[11]
    panels = _count(rows, LANES)
    batch, group_index = divmod(unit, _count(panels, group))
    first = group_index * group
    count = min(group, panels - first)
    totals = scratch + BLOCK * VECTOR_BYTES  # for each panel, the result so far and that of the current block
    for block in range(_count(depth, BLOCK)):
        for index in range(count):
            total = totals + 2 * index * VECTOR_BYTES
            columns = _stage(scratch, words, slots, batch, first + index, block, PLAIN)
            kernels.fold(opcode, total + min(block, 1) * VECTOR_BYTES, scratch, columns)
            if block:
                kernels.fold(opcode, total, total, 2)
    for index in range(count):
        row = (first + index) * LANES
        target = _place(words, 8, slots) + 4 * (batch * rows + row)
        _copy(target, 1, totals + 2 * index * VECTOR_BYTES, 1, min(LANES, rows - row))


@_compiled
def _gather(words: Words, slots: Words, unit: int, scratch: int) -> None:
    row_stride, stride, index_stride, length, width = words[2], words[3], words[6], words[10], words[11]
    row = ints_at(_place(words, 4, slots))[unit * index_stride]
    target = _place(words, 7, slots) + 4 * unit * width
    encoding = words[12]
    if not 0 <= row < length:
        ints_at(scratch)[0] = 0
        _copy(target, 1, scratch, 0, width)
    elif encoding == PLAIN:
        _copy(target, 1, _place(words, 0, slots) + 4 * row * row_stride, stride, width)
    else:
        _widen(target, encoding, slots[words[0]], words[1] // 4 + row * row_stride, stride, width)


@_compiled
def _scatter_add(words: Words, slots: Words, unit: int, scratch: int) -> None:
    count, length, width, is_float, share = words[9], words[10], words[11], words[12], words[13]
    rows, index, result = _place(words, 0, slots), ints_at(_place(words, 4, slots)), _place(words, 7, slots)
    row_stride, stride, index_stride = words[2], words[3], words[6]
    first = unit * share
    end = min(length, first + share)
    ints_at(scratch)[0] = 0
    _copy(result + 4 * first * width, 1, scratch, 0, (end - first) * width)
    for position in range(count):
        row = index[position * index_stride]
        if not first <= row < end:
            continue
        target, source = result + 4 * row * width, rows + 4 * position * row_stride
        if is_float:
            for column in range(width):
                floats_at(target)[column] += floats_at(source)[column * stride]
        else:
            for column in range(width):
                ints_at(target)[column] += ints_at(source)[column * stride]


@_compiled
def _work(kind: int, words: Words, slots: Words, unit: int, scratch: int, registers: Words) -> None:
    if kind == Kind.MAP:
        _map(words, slots, unit, scratch, registers)
    elif kind == Kind.PACK:
        _pack(words, slots, unit, scratch)
    elif kind == Kind.MATMUL:
        _matmul(words, slots, unit)
    elif kind == Kind.REDUCE:
        _reduce(words, slots, unit, scratch)
    elif kind == Kind.GATHER:
        _gather(words, slots, unit, scratch)
    else:
        _scatter_add(words, slots, unit, scratch)


@_inlined
def take_part(code: Words, slots: Words, counters: int, scratch: int, registers: Words) -> None:
    """Run a graph's encoded instructions in the calling thread, sharing the work with any other threads that call this.

    All threads pass the same first three arguments. They claim units of work from each instruction, and wait until all
    of its units are finished before they begin the next.

    Args:
        code: The instructions.
        slots: The address of each buffer that the instructions name.
        counters: The address of two int64 zeros for each instruction, which count its claimed and its finished units.
        scratch: The address of this thread's SCRATCH_BYTES.
        registers: This thread's table of the shape (REGISTERS, 2).
    """
    at = 0
    claimed = counters
    while at < len(code):
        length, kind, units, grain = code[at], code[at + 1], code[at + 2], code[at + 3]
        finished = claimed + 8
        first = fetch_and_add(claimed, grain)
        while first < units:
            end = min(units, first + grain)
            for unit in range(first, end):
                _work(kind, code[at + HEADER : at + length], slots, unit, scratch, registers)
            fetch_and_add(finished, end - first)
            first = fetch_and_add(claimed, grain)
        # The next instruction may read any result of this one. Most waits last microseconds, far less than a lock would
        # take.
        spins = 0
        while read_atomically(finished) < units:
            spins += 1
            if spins > _SPINS:
                yield_processor(0)
        at += length
        claimed += 16


def _entry_point() -> Callable[[Words, Words, int, int, Words], None]:
    # Numba renews its cache when this file or a captured value changes, but not when the kernels do.
    folder = Path(__file__).parent
    definitions = [folder.parent / name for name in ("constants.py", "graph.py")]
    sources = [*sorted(folder.glob("*.py")), *definitions]
    version = blake3(b"".join(source.read_bytes() for source in sources)).hexdigest()

    def run(code: Words, slots: Words, counters: int, scratch: int, registers: Words) -> None:
        """Call `take_part` from Python."""
        if len(version):  # `version` is read only so that it is captured
            take_part(code, slots, counters, scratch, registers)

    return cast(Callable[..., None], numba.njit(nogil=True, cache=True, error_model="numpy")(run))


run = _entry_point()
"""The compiled entry point through which Python runs a graph's instructions, without the GIL. See `take_part`."""
