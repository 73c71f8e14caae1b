"""Division of a gateway's micro-batches among its browsers, and the checking of their results (decision 0101)."""

import itertools
import logging
import math
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.layout import MicroBatch
from hydra_node.compute.engine.model import Gradient, Model, add_gradients
from hydra_node.compute.exact.execution import cancellation_check
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.compute.spec import TrainingSpec
from hydra_node.web.gateway.ledger import BrowserId, WageLedger
from hydra_node.web.gateway.protocol import result_digest

PROBATION_SHARE = 0.25  # of the micro-batches, because the gateway pays for those and also computes them
MAX_WAITING_BYTES = 1 << 30  # of results that wait for their turn to be added
_CANCEL_SECONDS = 0.2
_log = logging.getLogger(__name__)


class BrowserAssignment(NamedTuple):
    """A micro-batch that was sent to a browser.

    Attributes:
        number: Identifies the assignment in the browser's signature.
        batch: The samples.
        parameters: The weights. All assignments of a gradient share this array.
        expected: For a browser on probation, the digest of the gateway's own result.
    """

    number: int
    batch: MicroBatch
    parameters: Vector
    expected: str | None


@dataclass(eq=False)
class Browser:
    """A connection, shared by the pool's thread and the server.

    Attributes:
        send: Sends an assignment. Must not block.
        reject: Ends the connection with a reason. Must not block.
        assignment: The unanswered or unjudged work. Only the pool sets it.
        result: The answer to it. Set by `BrowserPool.deliver`.
    """

    id: BrowserId
    subnet: str
    send: Callable[[BrowserAssignment], object]
    reject: Callable[[str], object]
    assignment: BrowserAssignment | None = None
    result: Gradient | None = None


@dataclass
class _Delegation:
    """A micro-batch that a trusted browser computes for the step, and its term once that has been accepted."""

    browser: Browser
    batch: MicroBatch
    term: Gradient | None = None


@dataclass
class _Step:
    """A gradient in progress. The gateway takes micro-batches from the front of `unassigned`, browsers from its end."""

    model: Model
    parameters: Vector
    unassigned: deque[MicroBatch]
    delegated: deque[_Delegation] = field(default_factory=deque)  # in the job's order
    awaited: dict[Browser, _Delegation] = field(default_factory=dict)


class BrowserPool:
    """Computes gradients with connected browsers. `gradient` runs in the training thread, the rest in another one.

    Args:
        spec: The job's spec.
        ledger: Decides whom to trust, and records the accepted work.
        draws: Selects the results to check. Defaults to the system's generator, which browsers cannot predict.
    """

    def __init__(self, spec: TrainingSpec, ledger: WageLedger, draws: random.Random | None = None) -> None:
        self.browsers: dict[BrowserId, Browser] = {}
        self.ledger = ledger
        self._spec = spec
        self._random = draws or random.SystemRandom()
        self._busy: list[Browser] = []  # those with an assignment
        self._numbers = itertools.count()
        self._news = threading.Event()

    def connect(self, browser: Browser) -> None:
        """Offer work to a browser. It replaces an earlier connection with the same key."""
        earlier = self.browsers.get(browser.id)
        if earlier is not None:
            earlier.reject("This key is computing in another tab.")
        self.browsers[browser.id] = browser

    def disconnect(self, browser: Browser) -> None:
        """Stop waiting for a browser."""
        if self._is_connected(browser):
            del self.browsers[browser.id]
        self._news.set()

    def deliver(self, browser: Browser, result: Gradient) -> None:
        """Hand over the authenticated answer to a browser's assignment."""
        browser.result = result
        self._news.set()

    def gradient(self, step: int, model: Model, samples: Samples) -> Gradient:
        """Return `model.gradient(samples)`, to the bit unless a browser's lie escapes the checks.

        The calls of one step, of which there is one for each local step, wait at most `browser_wait` for browsers.
        """
        work = _Step(model, model.vector(), deque(model.program.micro_batches(samples)))
        self._judge_answers(work)
        newcomers = deque[Browser]()
        if step + 1 < self._spec.steps:  # an answer after the last step would never be judged or paid
            newcomers.extend(self._choose_newcomers(len(work.unassigned)))
        total = add_gradients(model.size, self._terms(work, newcomers))
        self._save_ledger()
        return total

    def _terms(self, work: _Step, newcomers: deque[Browser]) -> Iterator[Gradient]:
        """Yield the gradient of each micro-batch, in the job's order."""
        while work.unassigned:
            self._delegate(work, keep=max(1, len(newcomers)))
            batch = work.unassigned.popleft()
            term = self._compute(work, batch)
            if newcomers:
                self._send(work, newcomers.popleft(), batch, result_digest(term))
            yield term
            self._judge_answers(work)
        deadline = time.monotonic() + self._spec.browser_wait / self._spec.inner_steps
        while work.delegated:
            yield self._collect(work, work.delegated.popleft(), deadline)

    def _idle_browsers(self) -> list[Browser]:
        """Return the browsers that can take an assignment, in random order."""
        connected = list(self.browsers.values())
        idle = [each for each in connected if each.assignment is None and self.ledger.admits(each.id, each.subnet)]
        self._random.shuffle(idle)
        return idle

    def _choose_newcomers(self, micro_batches: int) -> list[Browser]:
        """Return the browsers on probation that each repeat one of the gateway's micro-batches in this step."""
        waiting = [each for each in self._idle_browsers() if not self.ledger.is_trusted(each.id)]
        # Those closest to being trusted go first, so that sockets that never answer cannot displace them.
        waiting.sort(key=lambda each: self.ledger.streak(each.id), reverse=True)
        places = math.floor(PROBATION_SHARE * micro_batches + self._random.random())
        return waiting[:places]

    def _delegate(self, work: _Step, keep: int) -> None:
        """Give each idle, trusted browser a micro-batch, but leave `keep` of them to the gateway."""
        max_delegated = max(1, MAX_WAITING_BYTES // work.parameters.nbytes)
        for browser in self._idle_browsers():
            if len(work.unassigned) <= keep or len(work.delegated) >= max_delegated:
                return
            if self.ledger.is_trusted(browser.id):
                delegation = _Delegation(browser, work.unassigned.pop())
                work.delegated.appendleft(delegation)
                work.awaited[browser] = delegation
                self._send(work, browser, delegation.batch, expected=None)

    def _send(self, work: _Step, browser: Browser, batch: MicroBatch, expected: str | None) -> None:
        browser.result = None
        browser.assignment = BrowserAssignment(next(self._numbers), batch, work.parameters, expected)
        self._busy.append(browser)
        browser.send(browser.assignment)

    def _compute(self, work: _Step, batch: MicroBatch) -> Gradient:
        term = work.model.micro_gradient(batch)
        self.ledger.state.computed += batch.samples
        return term

    def _collect(self, work: _Step, delegation: _Delegation, deadline: float) -> Gradient:
        """Wait for a browser's term. Compute it if the browser vanishes, is late or has been caught lying."""
        browser = delegation.browser
        self._judge_answers(work)
        while browser in work.awaited and self._is_connected(browser) and time.monotonic() < deadline:
            cancellation_check.get()()
            self._news.wait(min(_CANCEL_SECONDS, deadline - time.monotonic()))
            self._news.clear()
            self._judge_answers(work)
        if browser in work.awaited:
            del work.awaited[browser]
            self.ledger.demote(browser.id)
        if delegation.term is None:
            return self._compute(work, delegation.batch)
        return delegation.term

    def _judge_answers(self, work: _Step) -> None:
        """Judge the results that have arrived. One that comes after the gateway has computed it instead is not paid."""
        for browser in list(self._busy):
            connected = self._is_connected(browser)  # read first, since a result may arrive just before the end
            assignment, result = browser.assignment, browser.result
            assert assignment is not None
            if result is None and connected:
                continue
            self._busy.remove(browser)
            if result is None:
                continue
            browser.assignment = None
            if assignment.expected is not None:
                self._compare(work, browser, assignment.batch, result, assignment.expected)
            elif browser in work.awaited:
                self._accept(work, work.awaited.pop(browser), result)

    def _accept(self, work: _Step, delegation: _Delegation, result: Gradient) -> None:
        """Take a trusted browser's result for the step, unless it is drawn for a check."""
        browser, batch = delegation.browser, delegation.batch
        # Drawn only now, so that nothing that the browser saw before it answered depends on the draw.
        if self._random.random() < self.ledger.check_probability(browser.id, batch.samples):
            term = self._compute(work, batch)
            self._compare(work, browser, batch, result, result_digest(term))
            delegation.term = term
        else:
            self._credit(browser, batch)
            delegation.term = result

    def _compare(self, work: _Step, browser: Browser, batch: MicroBatch, result: Gradient, expected: str) -> None:
        """Pay for a result that has the digest of the gateway's own, and ban the browser otherwise."""
        self.ledger.state.checked += batch.samples
        if result_digest(result) == expected:
            self._credit(browser, batch)
            return
        _log.info("browser %s returned a false gradient and forfeits its pay", browser.id.signer)
        self.ledger.state.delegated += batch.samples
        self.ledger.ban(browser.id)
        self._save_ledger()  # this gradient may never be finished
        browser.reject("A result of this device was wrong, so its pay for this job is forfeited.")
        for delegation in work.delegated:
            if delegation.browser.id == browser.id:
                delegation.term = None  # its unchecked results for this gradient are computed again

    def _credit(self, browser: Browser, batch: MicroBatch) -> None:
        self.ledger.state.delegated += batch.samples
        if self.ledger.admits(browser.id, browser.subnet):
            self.ledger.credit(browser.id, browser.subnet, batch.samples)

    def _save_ledger(self) -> None:
        try:
            self.ledger.save()
        except OSError as error:
            _log.warning("cannot save the browsers' ledger (%s), so they are disconnected. Free up disk space", error)
            for browser in list(self.browsers.values()):
                browser.reject("The gateway cannot record work at the moment.")

    def _is_connected(self, browser: Browser) -> bool:
        return self.browsers.get(browser.id) is browser
