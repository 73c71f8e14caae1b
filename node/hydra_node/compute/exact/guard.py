"""Spread graphs over a machine's cards, repeat a few of them to catch a faulty card, and fall back to the CPU.

A card's tests find wrong kernels, but not memory that flips a bit now and then, or a chip that errs once it is hot.
Such a card gives different results for the same work, so each graph's first run and a random share of the later ones
are computed twice. That finds a card that errs often. It cannot find each single error of a card that errs rarely.
"""

import contextvars
import math
import queue
import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import NamedTuple, Self
from weakref import WeakSet

import numpy as np

from hydra_node.compute.exact.execution import CPU, DeviceError, Executor, GraphRun, WrongResultError
from hydra_node.compute.exact.graph import Array, Graph
from hydra_node.compute.exact.weights import Frozen, stored_array

REPEATED_SHARE = 0.02
"""The probability that a card computes a run, such as one micro-batch's gradient, a second time for comparison."""

_PORTION_BYTES = 64 << 20  # of outputs that one of several cards computes at a time, unless one run has more
_random = random.SystemRandom()


class CardFault(NamedTuple):
    """Why a card is not used. Its text is one line for the card's owner.

    Attributes:
        card: The card's name, such as "cuda:0", or the driver's if that finds no card.
        reason: What has happened, and what to do about it.
        is_wrong: Whether the card has computed a wrong bit. Otherwise it is missing, too small, busy or lost.
    """

    card: str
    reason: str
    is_wrong: bool = False

    @classmethod
    def of(cls, card: str, error: DeviceError) -> Self:
        """Describe an error that a card has raised."""
        return cls(card, str(error), isinstance(error, WrongResultError))

    def __str__(self) -> str:
        return f"not using the GPU {self.card}: {self.reason}"


def wrong_result(what: str) -> WrongResultError:
    """Return the error for a card that has computed a wrong bit, with the remedy. `what` says how that was found."""
    remedy = "undo any overclocking and update the driver, or report this with the output of hydra-node doctor"
    return WrongResultError(what, remedy=remedy)


class GuardedExecutor(Executor):
    """Runs graphs on one or more cards, gives up each card that fails, and runs them on the CPU once none is left.

    A call during which a card fails is begun again without that card. Results of earlier calls may have come from the
    same card, so a caller that combines several calls must discard them if `device` has changed.

    Args:
        frozen: The inputs that never change.
        cards: The names of cards that have passed their tests.
        create: Creates the executor for a card or for the CPU. The CPU's is created only once it is needed.
        on_fault: Is told of each card that is given up. If it raises an error, the call ends with unchanged totals.

    Attributes:
        device: The remaining cards, separated by commas, or "cpu".
        device_seconds: The time for which the cards have been busy, on average.
    """

    def __init__(
        self,
        frozen: Mapping[str, Frozen],
        cards: Sequence[str],
        create: Callable[[str], Executor],
        on_fault: Callable[[CardFault], None],
    ) -> None:
        super().__init__(frozen, ",".join(cards))
        self._create = create
        self._on_fault = on_fault
        self._cards = [_RepeatingCard(name, create) for name in cards]
        self._cpu: Executor | None = None
        self._is_on_cpu = False

    def accumulate_in_order(self, runs: Iterable[GraphRun]) -> None:
        listed = list(runs)
        if not self._try_cards(listed, spare_bytes=None):
            self._cpu_executor().accumulate_in_order(listed)

    def accumulate_each(self, runs: Sequence[GraphRun], spare_bytes: int) -> None:
        if not self._try_cards(runs, spare_bytes):
            self._cpu_executor().accumulate_each(runs, spare_bytes)

    def release(self) -> None:
        for card in self._cards:
            card.release()
        self.device_bytes = 0

    @contextmanager
    def on_cpu(self) -> Iterator[None]:
        """Return a context in which graphs run on the CPU. The cards keep their memory, and are used again after it."""
        was_on_cpu, self._is_on_cpu = self._is_on_cpu, True
        self._name_device()
        try:
            yield
        finally:
            self._is_on_cpu = was_on_cpu
            self._name_device()

    @contextmanager
    def repeating_all(self) -> Iterator[None]:
        """Return a context in which a card computes every run twice, for results that are used many times."""
        for card in self._cards:
            card.repeats_all = True
        try:
            yield
        finally:
            for card in self._cards:
                card.repeats_all = False

    def reject_cards(self, error: DeviceError) -> None:
        """Give up all cards, because of an `error` in their joint result that the caller has found."""
        for card in self._cards:
            card.record(error)
        self._drop_faulty_cards()

    def _accumulate(self, graph: Graph, arrays: Mapping[str, Frozen], totals: Mapping[str, Array]) -> None:
        inputs = {name: stored_array(each) for name, each in arrays.items() if name not in self._frozen}
        self.accumulate_in_order([GraphRun(graph, inputs, totals)])

    def _cpu_executor(self) -> Executor:
        self._cpu = self._cpu or self._create(CPU)
        return self._cpu

    def _try_cards(self, runs: Sequence[GraphRun], spare_bytes: int | None) -> bool:
        """Do the runs on the cards, in order if `spare_bytes` is None. Return False if that is left to the CPU."""
        self._drop_faulty_cards()  # one may have failed in a call that was canceled
        while runs and self.device != CPU:
            # A card leaves the totals as they were if it fails, but not if it proves wrong after some runs.
            totals = {id(run.totals): run for run in runs}.values()
            earlier = [(run.totals, _copy_totals(run)) for run in totals]
            busy_before = sum(card.seconds for card in self._cards)
            try:
                if len(self._cards) > 1:
                    _spread(runs, self._cards, spare_bytes or 0)
                else:
                    self._cards[0].compute(runs, spare_bytes)
            except DeviceError:
                for arrays, copies in earlier:
                    for name, copy in copies.items():
                        arrays[name][...] = copy
            else:
                self.device_seconds += (sum(card.seconds for card in self._cards) - busy_before) / len(self._cards)
                self.device_bytes = sum(card.nbytes for card in self._cards)
                return True
            self._drop_faulty_cards()  # outside the handler, whose traceback would keep the card's memory alive
        return not runs

    def _drop_faulty_cards(self) -> None:
        faults = [card.fault for card in self._cards if card.fault]
        for card in self._cards:
            if card.fault:
                card.release()
        self._cards = [card for card in self._cards if not card.fault]
        self.device_bytes = sum(card.nbytes for card in self._cards)
        self._name_device()
        # A wrong bit comes first, because `on_fault` may raise an error and never hear of the others.
        for fault in sorted(faults, key=lambda each: not each.is_wrong):
            self._on_fault(fault)

    def _name_device(self) -> None:
        self.device = CPU if self._is_on_cpu else ",".join(card.name for card in self._cards) or CPU


class _RepeatingCard:
    """One card, which computes each graph's first run and a random share of the others twice.

    Attributes:
        fault: Why it must be given up, once `compute` has raised DeviceError.
        repeats_all: Whether it computes every run twice for now.
    """

    def __init__(self, name: str, create: Callable[[str], Executor]) -> None:
        self.name = name
        self.fault: CardFault | None = None
        self.repeats_all = False
        self._create = create
        self._executor: Executor | None = None
        self._known_graphs = WeakSet[Graph]()

    @property
    def seconds(self) -> float:
        return self._executor.device_seconds if self._executor else 0.0

    @property
    def nbytes(self) -> int:
        return self._executor.device_bytes if self._executor else 0

    def release(self) -> None:
        try:
            if self._executor:
                self._executor.release()
        except DeviceError as error:  # a card that is lost cannot free anything either
            self.record(error)

    def record(self, error: DeviceError) -> None:
        """Make an error the card's `fault`, unless it has one that is as grave."""
        fault = CardFault.of(self.name, error)
        if self.fault is None or (fault.is_wrong and not self.fault.is_wrong):
            self.fault = fault

    def compute(self, runs: Sequence[GraphRun], spare_bytes: int | None) -> None:
        """Add the outputs of `runs` to their totals, in order if `spare_bytes` is None. An error may leave some."""
        if self.fault:  # one of several cards is offered more work until the others have finished theirs
            raise DeviceError(self.fault.reason)
        try:
            executor = self._executor = self._executor or self._create(self.name)
            if self.repeats_all:
                self._known_graphs.update(run.graph for run in runs)
                _run_all_twice(executor, runs, spare_bytes)
                return
            start = 0
            # The runs between two repeated ones go to the card together, which keeps their totals there.
            for stop in [*(index for index, run in enumerate(runs) if self._is_drawn(run.graph)), len(runs)]:
                if start < stop:
                    _run_all(executor, runs[start:stop], spare_bytes)
                if stop < len(runs):
                    _run_twice(executor, runs[stop])
                start = stop + 1
        except DeviceError as error:
            self.record(error)
            raise

    def _is_drawn(self, graph: Graph) -> bool:
        is_new = graph not in self._known_graphs
        self._known_graphs.add(graph)
        return is_new or _random.random() < REPEATED_SHARE


def _run_all(executor: Executor, runs: Sequence[GraphRun], spare_bytes: int | None) -> None:
    if spare_bytes is None:
        executor.accumulate_in_order(runs)
    else:
        executor.accumulate_each(runs, spare_bytes)


def _run_all_twice(executor: Executor, runs: Sequence[GraphRun], spare_bytes: int | None) -> None:
    owners = {id(run.totals): run for run in runs}  # runs in order may share their totals
    repeated = {key: _copy_totals(run) for key, run in owners.items()}
    _run_all(executor, runs, spare_bytes)
    _run_all(executor, [run._replace(totals=repeated[id(run.totals)]) for run in runs], spare_bytes)
    for key, run in owners.items():
        _require_same_bits(run.totals, repeated[key])


def _run_twice(executor: Executor, run: GraphRun) -> None:
    repeated = _copy_totals(run)
    # Two calls, so that the inputs and the totals also travel twice.
    executor.accumulate(*run)
    executor.accumulate(run.graph, run.inputs, repeated)
    _require_same_bits(run.totals, repeated)


def _require_same_bits(totals: Mapping[str, Array], repeated: Mapping[str, Array]) -> None:
    if not all(np.array_equal(totals[name].view(np.int32), each.view(np.int32)) for name, each in repeated.items()):
        raise wrong_result("it gave two different results for the same micro-batch")


def _copy_totals(run: GraphRun) -> dict[str, Array]:
    return {name: array.copy() for name, array in run.totals.items()}


def _spread(runs: Sequence[GraphRun], cards: Sequence[_RepeatingCard], spare_bytes: int) -> None:
    """Let each card take the next few runs whenever it is idle, and add their outputs to the totals in order."""
    output_bytes = 4 * max(sum(view.size for view in graph.outputs.values()) for graph in {run.graph for run in runs})
    size = max(1, min(_PORTION_BYTES // max(1, output_bytes), math.ceil(len(runs) / (2 * len(cards)))))
    idle = queue.SimpleQueue[_RepeatingCard]()
    for card in cards:
        idle.put(card)

    def compute(portion: Sequence[GraphRun]) -> list[tuple[GraphRun, Mapping[str, Array]]]:
        apart = [run._replace(totals=_neutral_totals(run.graph)) for run in portion]
        card = idle.get()
        try:
            card.compute(apart, spare_bytes // len(cards))
        finally:
            idle.put(card)
        return [(run, each.totals) for run, each in zip(portion, apart, strict=True)]

    pending = deque[Future[list[tuple[GraphRun, Mapping[str, Array]]]]]()

    def add_oldest() -> None:
        for run, outputs in pending.popleft().result():
            for name, output in outputs.items():
                _add(run.totals[name], output)

    threads = ThreadPoolExecutor(len(cards), "card")
    try:
        for start in range(0, len(runs), size):
            if len(pending) == 2 * len(cards):  # which bounds the outputs that wait for a slower card
                add_oldest()
            pending.append(threads.submit(contextvars.copy_context().run, compute, runs[start : start + size]))
        while pending:
            add_oldest()
    finally:
        threads.shutdown(cancel_futures=True)


def _neutral_totals(graph: Graph) -> dict[str, Array]:
    """Return totals that become exactly a run's outputs. Unlike zero, negative zero keeps the sign of a zero."""
    return {name: np.full(shape, -0.0, dtype.value) for name, (dtype, shape) in graph.output_types.items()}


def _add(total: Array, output: Array) -> None:
    """Add as an executor does, which gives every NaN the same bits."""
    with np.errstate(all="ignore"):
        np.add(total, output, out=total)
    if total.dtype == np.float32:
        np.copyto(total, np.float32(np.nan), where=np.isnan(total))
