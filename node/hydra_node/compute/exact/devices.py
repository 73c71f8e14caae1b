"""Choose the devices that run graphs, test them, and measure their speed.

A device is "cpu", a card such as "cuda:0" or "opencl:0", several cards separated by commas, or "auto". A wrong bit
costs stake, so a card is used only after it has passed its tests, and `guard` watches it from then on.
"""

import functools
import logging
import time
from collections.abc import Callable, Mapping

import numpy as np

from hydra_node.compute.exact import self_test
from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.builder import Builder, ValueKind, matmul
from hydra_node.compute.exact.execution import CPU, REFERENCE, DeviceError, Executor, GraphRun, zero_totals
from hydra_node.compute.exact.gpu import cards
from hydra_node.compute.exact.guard import CardFault, GuardedExecutor, wrong_result
from hydra_node.compute.exact.weights import Frozen
from hydra_node.system import extras
from hydra_node.system.sandbox import device_names
from hydra_node.system.sandbox.device_names import AUTO

logger = logging.getLogger(__name__)

MIN_GPU_OPERATIONS = 10**12
"""The multiply-adds below which "auto" keeps a task on the CPU, which finishes it before a GPU's kernels compile."""
MIN_GPU_RUN_OPERATIONS = 10**8
"""The multiply-adds of one graph below which "auto" keeps it on the CPU, since launches and copies take as long."""

_BENCHMARK_LENGTH = 1024
_LONGEST_BENCHMARK = 4096  # whose buffers fit any card
_BENCHMARK_SECONDS = 0.04  # Windows counts CPU time in ticks of 16 ms

_wrong_cards: dict[str, CardFault] = {}
"""The cards that have computed a wrong bit. Neither this process nor its later sandboxes use them again."""


def require(requested: str) -> None:
    """Check that a device's name is valid and its libraries are installed, and run the CPU's arithmetic self-test.

    The CPU is always tested, because it checks and replaces any other device. No GPU's driver is loaded.

    Args:
        requested: "auto", "cpu", or cards such as "cuda:0" or "opencl:0,opencl:1".

    Raises:
        HydraError: The name is mistyped, or the extra `gpu` is needed and not installed.
        SelfTestError: The CPU's arithmetic is wrong.
    """
    if device_names.drivers_of(requested):
        extras.require(extras.Extra.GPU)
    self_test.check(REFERENCE if requested == REFERENCE else CPU)


def require_present(requested: str) -> None:
    """Check that the cards that a device such as "cuda:0" names exist, and that the CPU passes its self-test.

    Unlike `require`, which makes all the other checks, this loads a named card's driver into this process. It takes
    none of the card's memory.

    Raises:
        DeviceError: There is no such device.
        HydraError: The name is invalid, a library is missing, or the CPU's arithmetic is wrong.
    """
    require(requested)
    if requested not in (AUTO, CPU, REFERENCE):
        for name in device_names.split(requested):
            cards.find(name)


def is_gpu(device: str) -> bool:
    """Return whether the `device` of an executor or a model consists of cards, and is not the CPU."""
    return ":" in device


def for_work(requested: str, run_operations: float, runs: float) -> str:
    """Return "cpu" if the `requested` device is "auto" and a task is too small for a GPU, and otherwise `requested`.

    The task consists of a number of `runs` of graphs with `run_operations` multiply-adds each.
    """
    is_small = run_operations < MIN_GPU_RUN_OPERATIONS or run_operations * runs < MIN_GPU_OPERATIONS
    return CPU if requested == AUTO and is_small else requested


def report_fault(fault: CardFault) -> None:
    """Log one line about a card that is given up. If it has computed a wrong bit, this process never uses it again."""
    if _wrong_cards.get(fault.card) != fault:
        logger.warning("%s", fault)
    remember_fault(fault)


def remember_fault(fault: CardFault) -> None:
    """Keep this process from using a card again, if the `fault` is that the card has computed a wrong bit."""
    if fault.is_wrong:
        _wrong_cards[fault.card] = fault


def wrong_cards() -> list[CardFault]:
    """Return the cards that have computed a wrong bit in this process or in one of its sandboxes."""
    return list(_wrong_cards.values())


def resolve(requested: str, on_fault: Callable[[CardFault], None] = report_fault) -> str:
    """Return the `requested` cards that pass their tests, separated by commas, or "cpu" if none does.

    "auto" requests all CUDA cards. It loads nothing on a machine without NVIDIA's driver or without the extra `gpu`.
    Testing a card takes a few seconds, once in each process, which then holds a context on the card.

    Args:
        requested: "auto", "cpu", or cards such as "cuda:0,cuda:1".
        on_fault: Is told of each card that is left out. The default logs a warning.

    Raises:
        HydraError: The name is invalid.
    """
    if not device_names.drivers_of(requested):
        return CPU if requested == AUTO else requested
    try:
        names = [card.name for card in cards.cards_of("cuda")] if requested == AUTO else device_names.split(requested)
    except DeviceError as error:
        on_fault(CardFault.of("cuda", error))
        return CPU
    usable = []
    for name in names:
        if fault := find_fault(name):
            on_fault(fault)
        else:
            usable.append(name)
    return ",".join(usable) or CPU


def find_fault(name: str) -> CardFault | None:
    """Test a card such as "cuda:0", and return why this process cannot use it, or None if it can."""
    if name in _wrong_cards:
        return _wrong_cards[name]
    try:
        if missing := cards.find(name).missing:
            raise DeviceError(f"it lacks {' and '.join(missing)}")
        _check_card(name)
    except DeviceError as error:
        return CardFault.of(name, error)
    return None


def fault_of(name: str) -> str:
    """Return why this process cannot use a card such as "cuda:0", or "" if the card passes its tests."""
    fault = find_fault(name)
    return fault.reason if fault else ""


def tested_executor(
    frozen: Mapping[str, Frozen],
    requested: str = CPU,
    threads: int = 1,
    *,
    cache_weights: bool = True,
    on_fault: Callable[[CardFault], None] = report_fault,
) -> Executor:
    """Create an executor for graphs on the `requested` device, whose cards are used only while they prove right.

    If a card fails a test or a later comparison, `on_fault` is told, and the other cards or the CPU do the work. So the
    executor never raises DeviceError, unless `on_fault` does. The other arguments are those of `backends.executor`.

    Raises:
        HydraError: The device's name is invalid, or the CPU fails its self-test; see `require`.
    """
    require(requested)
    create = functools.partial(executor, frozen, threads=threads, cache_weights=cache_weights)
    device = resolve(requested, on_fault)
    if device in (CPU, REFERENCE):
        return create(device)
    return GuardedExecutor(frozen, device_names.split(device), create, on_fault)


@functools.cache
def speed(device: str, clock: Callable[[], float] = time.perf_counter) -> float:
    """Benchmark the CPU or one card, and return its multiply-adds per second in an exact product of square matrices.

    The CPU uses one thread, and matrices of 1,024 x 1,024. A card gets up to 4,096 x 4,096, since a fast one finishes a
    smaller product in the time of its launches. `clock` measures the seconds. The result is cached for the process.

    Raises:
        DeviceError: The card has failed.
    """
    length = _BENCHMARK_LENGTH
    seconds = _product_seconds(device, length, clock)
    while device != CPU and length < _LONGEST_BENCHMARK and seconds < _BENCHMARK_SECONDS / 4:
        length *= 2
        seconds = _product_seconds(device, length, clock)
    return length**3 / seconds


def _product_seconds(device: str, length: int, clock: Callable[[], float]) -> float:
    builder = Builder()
    shape = (1, length, length)
    matrix = builder.input("matrix", ValueKind.FLOAT, shape)
    graph = builder.finish({"result": matmul(matrix, matrix).sum([2])})
    run = GraphRun(graph, {}, zero_totals(graph))
    timed = executor({"matrix": np.ones(shape, np.float32)}, device, cache_weights=False)
    try:
        timed.accumulate(*run)  # the first run compiles
        runs = 0
        started = clock()
        while clock() - started < _BENCHMARK_SECONDS:
            timed.accumulate(*run)
            runs += 1
        return (clock() - started) / runs
    finally:
        timed.release()


def _check_card(name: str) -> None:
    from hydra_node.compute.exact.gpu import checks  # it imports Numba, which is slow

    try:
        self_test.check(name)
    except self_test.SelfTestError as error:
        raise wrong_result(error.what) from error
    checks.check_card(name)
