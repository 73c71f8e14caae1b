"""Division of a gateway's local batch among its browsers, and the checking of their results (decision 0101)."""

import itertools
import logging
import math
import random
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import numpy as np

from hydra_node.batching.planner import BatchPlanner
from hydra_node.batching.telemetry import Telemetry
from hydra_node.gateway.ledger import BrowserId, Ledger
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.compute import FlatModel, Gradient, cancellation_check
from hydra_node.training.engine.profiler import InsufficientMemoryError
from hydra_node.training.engine.verification import GROSS_ERROR, Submission, relative_error, verify
from hydra_node.training.optim.optimizers import Vector

PROBATION_SHARE = 0.25  # of a batch at most, because the gateway pays for those samples and also computes them
PROBATION_ERROR = 0.05  # allows for a ReLU flip; these results only prove work and never reach the swarm
NORM_SLACK = 2.0  # beyond the range of recent correct results
_NORM_HISTORY = 32
_CANCEL_SECONDS = 0.2
_GATEWAY = "gateway"
_log = logging.getLogger(__name__)

Verdict = Literal["correct", "inconclusive", "false"]


class Result(NamedTuple):
    """A browser's answer, the seconds that it claims to have computed, and the monotonic time of its arrival."""

    gradient: Gradient
    seconds: float
    arrived: float


class Assignment(NamedTuple):
    """Samples that were sent to a browser at monotonic time `sent`, and the gateway's own gradient, if computed."""

    number: int
    samples: Samples
    sent: float
    reference: Vector | None


@dataclass(eq=False)
class Browser:
    """A connection, shared by the pool's thread and the server.

    Attributes:
        send: Sends an assignment with the parameters. Must not block.
        reject: Ends the connection with a reason. Must not block.
        assignment: The unanswered or unjudged work. Only the pool sets it.
        result: The answer to it. Set by `BrowserPool.deliver`.
        window: The most samples to assign on probation. It doubles with each timely answer.
    """

    id: BrowserId
    subnet: str
    send: Callable[[Assignment, Vector], object]
    reject: Callable[[str], object]
    assignment: Assignment | None = None
    result: Result | None = None
    window: int = 1

    @property
    def name(self) -> str:
        return self.id.signer + self.id.payout


@dataclass
class _Step:
    """A gradient in progress: sums over the finished samples, and the browsers to wait for."""

    model: FlatModel
    parameters: Vector
    total: Vector
    loss: float = 0.0
    awaited: list[Browser] = field(default_factory=list)

    def add(self, gradient: Gradient, count: int) -> None:
        self.total += gradient.vector * np.float32(count)
        self.loss += gradient.loss * count


class BrowserPool:
    """Computes gradients with connected browsers. `gradient` runs in the training thread, the rest in another one.

    Args:
        spec: The job's spec.
        ledger: Decides whom to trust, and records the accepted work.
        draws: Selects the results to check. Defaults to the system's generator, which browsers cannot predict.
    """

    def __init__(self, spec: TrainingSpec, ledger: Ledger, draws: random.Random | None = None) -> None:
        self.browsers: dict[BrowserId, Browser] = {}
        self.ledger, self._spec = ledger, spec
        self._planner, self._telemetry = BatchPlanner(spec.shares), dict[str, Telemetry]()
        self._norms = deque[float](maxlen=_NORM_HISTORY)
        self._unawaited: list[Browser] = []  # those with an assignment that no step waits for
        self._news, self._numbers, self._random = threading.Event(), itertools.count(), draws or random.SystemRandom()

    def connect(self, browser: Browser) -> None:
        if earlier := self.browsers.get(browser.id):
            earlier.reject("This key is computing in another tab.")
        self.browsers[browser.id] = browser

    def disconnect(self, browser: Browser) -> None:
        if self._is_connected(browser):
            del self.browsers[browser.id]
        self._news.set()

    def deliver(self, browser: Browser, gradient: Gradient, seconds: float) -> None:
        """Hand over the authenticated answer to a browser's assignment."""
        browser.result = Result(gradient, seconds, time.monotonic())
        self._news.set()

    def gradient(self, step: int, model: FlatModel, samples: Samples) -> Gradient:
        """Return the mean gradient at the model's parameters. Blocks for at most `browser_wait` beyond computing it."""
        if not len(samples):
            return model.gradient(samples)
        work = _Step(model, model.vector(), np.zeros(model.size, np.float32))
        self._judge_unawaited()
        # After the last step, no post could pay for an answer that arrives late.
        own, newcomers = self._assign(work, samples, probation=step + 1 < self._spec.steps)
        for browser, part in newcomers:
            self._send(work, browser, part, self._compute(work, part).vector)
            self._unawaited.append(browser)
        if len(own):
            started = time.monotonic()
            self._compute(work, own)
            self._telemetry[_GATEWAY] = Telemetry(len(own), time.monotonic() - started)
        self._collect(work, time.monotonic() + self._spec.browser_wait)
        self._judge_unawaited()
        try:
            self.ledger.save()
        except OSError as error:
            _log.warning("cannot save the browsers' ledger (%s), so they are disconnected. Free up disk space", error)
            for browser in list(self.browsers.values()):
                browser.reject("The gateway cannot record work at the moment.")
        return Gradient(work.total / np.float32(len(samples)), work.loss / len(samples))

    def _assign(
        self, work: _Step, samples: Samples, *, probation: bool
    ) -> tuple[Samples, list[tuple[Browser, Samples]]]:
        """Send trusted browsers their samples, and return the gateway's own and those of browsers on probation."""
        ledger, connected = self.ledger, list(self.browsers.values())
        names = {_GATEWAY, *(each.name for each in connected)}
        self._telemetry = {name: each for name, each in self._telemetry.items() if name in names}
        idle = [each for each in connected if each.assignment is None and ledger.admits(each.id, each.subnet)]
        trusted = [each for each in idle if ledger.is_trusted(each.id)]
        # Those closest to being trusted go first, so that sockets that never answer cannot displace them.
        waiting = sorted(set(idle) - set(trusted), key=lambda each: (-ledger.streak(each.id), self._random.random()))
        budget, newcomers, start = round(PROBATION_SHARE * len(samples)) * probation, [], 0
        for browser in waiting:
            if size := min(browser.window, budget - start, math.ceil(len(samples) / (len(idle) + 1))):
                newcomers.append((browser, samples.take(np.arange(start, start := start + size))))
        members = (_GATEWAY, *(each.name for each in trusted))
        sizes = self._planner.plan(len(samples) - start, members, self._telemetry).sizes
        for browser in trusted:
            if size := sizes[browser.name]:
                self._send(work, browser, samples.take(np.arange(start, start := start + size)))
        return samples.take(np.arange(start, len(samples))), newcomers

    def _send(self, work: _Step, browser: Browser, samples: Samples, reference: Vector | None = None) -> None:
        browser.result, browser.assignment = None, Assignment(next(self._numbers), samples, time.monotonic(), reference)
        browser.send(browser.assignment, work.parameters)
        if reference is None:
            work.awaited.append(browser)

    def _compute(self, work: _Step, samples: Samples) -> Gradient:
        work.add(computed := work.model.gradient(samples), len(samples))
        self.ledger.state.computed += len(samples)
        self._norms.append(_norm(computed.vector, len(samples)))
        return computed

    def _collect(self, work: _Step, deadline: float) -> None:
        """Wait for the trusted browsers, and have others finish the samples of those that vanish or are late."""
        while work.awaited:
            self._news.clear()
            late = time.monotonic() >= deadline
            done = [each for each in work.awaited if late or each.result or not self._is_connected(each)]
            if not done:
                cancellation_check.get()()
                self._news.wait(min(_CANCEL_SECONDS, deadline - time.monotonic()))
            for browser in done:
                work.awaited.remove(browser)
                assert browser.assignment is not None
                assignment = browser.assignment
                if result := browser.result:
                    self._accept(work, browser, assignment.samples, result)
                    continue
                self.ledger.demote(browser.id)
                if not late and (substitute := self._substitute(len(assignment.samples))):
                    self._send(work, substitute, assignment.samples)
                else:
                    self._compute(work, assignment.samples)
                self._unawaited.append(browser)  # its answer is not paid, but shows how slow it is

    def _substitute(self, count: int) -> Browser | None:
        """Return an idle, trusted browser that has recently finished at least `count` samples."""
        idle = (each for each in list(self.browsers.values()) if each.assignment is None)
        able = (each for each in idle if each.name in self._telemetry and self._telemetry[each.name].samples >= count)
        return next((each for each in able if self.ledger.is_trusted(each.id)), None)

    def _accept(self, work: _Step, browser: Browser, samples: Samples, result: Result) -> None:
        """Add a trusted browser's result to the step, unless it is drawn for a check or has an unusual norm."""
        self._finish(browser, result)
        norm, state = _norm(result.gradient.vector, len(samples)), self.ledger.state
        # Clipping an honest outlier would make the gateway's contribution false, so outliers are recomputed instead.
        usual = bool(self._norms) and min(self._norms) / NORM_SLACK <= norm <= max(self._norms) * NORM_SLACK
        state.delegated += len(samples)
        if usual and self._random.random() >= self.ledger.check_probability(browser.id, len(samples)):
            work.add(result.gradient, len(samples))
            self._apply(browser, len(samples), "correct")
            return
        state.checked += len(samples)
        self._apply(browser, len(samples), self._check(work, samples, result.gradient.vector))

    def _check(self, work: _Step, samples: Samples, vector: Vector) -> Verdict:
        """Recompute a result for the step, and judge it as an auditor would."""
        reference = self._compute(work, samples).vector
        if relative_error(vector, reference) <= self._spec.tolerance.accept:
            return "correct"
        try:
            found = verify(work.model, samples, Submission(vector), secrets.token_bytes(16), reference).verdict
        except InsufficientMemoryError as error:
            _log.warning("cannot judge a browser's result in float64: %s", error)
            return "inconclusive"
        return "correct" if found == "verified" else "false" if found == "contradicted" else "inconclusive"

    def _judge_unawaited(self) -> None:
        """Compare the answers that have arrived with the gateway's own gradients, which the swarm got instead."""
        browsers, self._unawaited = self._unawaited, []
        for browser in browsers:
            assert browser.assignment is not None
            (_, samples, _, reference), connected = browser.assignment, self._is_connected(browser)
            if (result := browser.result) is None:
                self._unawaited += [browser] * connected
                continue
            self._finish(browser, result)
            if reference is not None:
                self.ledger.state.delegated += len(samples)
                self.ledger.state.checked += len(samples)
                error = relative_error(result.gradient.vector, reference)
                doubtful: Verdict = "inconclusive" if error <= GROSS_ERROR else "false"
                verdict: Verdict = "correct" if error <= PROBATION_ERROR else doubtful
                self._apply(browser, len(samples), verdict)

    def _finish(self, browser: Browser, result: Result) -> None:
        """Free a browser for new work and record its speed. The total time is the gateway's own measurement."""
        assert browser.assignment is not None
        elapsed = max(1e-6, result.arrived - browser.assignment.sent)
        compute = min(elapsed, max(elapsed / 100, result.seconds))
        count = len(browser.assignment.samples)
        self._telemetry[browser.name] = Telemetry(count, compute, overhead_seconds=elapsed - compute)
        browser.window = 2 * count if elapsed < self._spec.browser_wait else max(1, count // 2)
        browser.assignment = None

    def _apply(self, browser: Browser, count: int, verdict: Verdict) -> None:
        if verdict == "correct":
            if self.ledger.admits(browser.id, browser.subnet):
                self.ledger.credit(browser.id, browser.subnet, count)
        elif verdict == "false" or not self.ledger.warn(browser.id):
            _log.info("browser %s returned a false gradient and forfeits its unsettled pay", browser.id.signer)
            self.ledger.ban(browser.id)
            browser.reject("A result of this device was wrong, so its unsettled pay is forfeited.")

    def _is_connected(self, browser: Browser) -> bool:
        return self.browsers.get(browser.id) is browser


def _norm(gradient: Vector, count: int) -> float:
    """Return the L2 norm of a mean gradient, scaled so that its noise does not depend on the number of samples."""
    return math.sqrt(count * float(np.square(gradient, dtype=np.float64).sum()))
