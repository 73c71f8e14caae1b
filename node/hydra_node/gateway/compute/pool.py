"""Compute a training step's gradient with the help of browsers, without ever waiting for one.

A phone can vanish at any moment, and the whole swarm waits for the gateway's gradient. So the training thread keeps
computing micro-batches itself: first those that were drawn for a check, then the unassigned ones, and then whatever
browsers have not delivered yet. It computes none twice, so browsers cannot lengthen a step. Meanwhile, the server's
thread takes in results and hands out further work, as `schedule` decides.

The arithmetic is exact, so a check is a comparison of two digests, and any difference proves that a result is false.
"""

import itertools
import logging
import random
import sqlite3
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.manifest import MicroBatch
from hydra_node.compute.engine.model import Gradient, Model, add_gradients
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.gateway.compute import schedule
from hydra_node.gateway.compute.schedule import MAX_IN_FLIGHT, BrowserSpeed
from hydra_node.gateway.pay.ledger import BrowserLedger, GradientWork, UncheckedResult
from hydra_node.gateway.pay.tracing import inputs_digest, parameters_digest
from hydra_node.gateway.protocol import Assignment, SignedResult, result_digest

# Floating-point addition depends on its order, so gradients are added in the job's order and not as they arrive. They
# are kept in memory until then, which limits how many micro-batches are in progress together: one `_Wave`.
MAX_WAVE_BYTES = 1 << 29
MAX_WAVE = 256
TRIAL_PAUSE_SECONDS = 2.0  # before a device without work is measured again; it doubles each time
MAX_TRIAL_PAUSE_SECONDS = 600.0
LEDGER_RETRY_SECONDS = 60.0
NOT_INVITED = "Only invited devices can compute. Ask the gateway's operator for an invitation link, and open it here."
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ComputeOptions:
    """The terms on which browsers compute for a gateway: its commission, and how many of their results it recomputes.

    Attributes:
        commission: The gateway's share of the pay for its browsers' samples, in basis points.
        check_rate: The fraction of the results that the gateway recomputes at random.
        probation: How many of a connection's first results it recomputes in any case. That exposes a faulty device
            before one of its results has entered a step, for which validators would expel the gateway from the job.
    """

    commission: int = 1000
    check_rate: float = 0.05
    probation: int = 0


class IdleReason(StrEnum):
    """Why a connected browser got no work in the latest training step.

    Each value is the sentence that its page shows.
    """

    NONE = ""
    TOO_SLOW = "This job's steps end before this device could deliver. It is measured again from time to time."
    NO_LEDGER = "The gateway cannot record work at the moment."


class _Sent(NamedTuple):
    """An assignment that a browser has not answered yet, with the monotonic times at which it was sent and is due."""

    number: int
    size: int
    at: float
    due: float
    had_parameters: bool
    is_trial: bool


@dataclass(eq=False)
class Browser:
    """The gateway's record of one browser tab that is connected in order to compute. Only the `BrowserPool` changes it.

    Attributes:
        account: The lowercase address that is paid for the browser's results, and is banned if one is false.
        send: Sends an assignment to the browser. It must not block.
        reject: Closes the connection with a reason for the visitor. It must not block.
        tab_key: The address that signs the results, if that is not the account's. On a host's page, one person's
            account can have several tabs.
        pace: The browser's measured speed, or None until it has answered its first, unpaid assignment.
        held: The browser's unanswered assignments, oldest first.
        idleness: Why the browser got no work in the latest step, if it got none.
        answered_at: The monotonic time of its latest answer.
        trial_pause: The seconds after that answer until a browser without work is measured again.
        delivered: The number of results that have arrived in time.
    """

    account: str
    send: Callable[[Assignment], object]
    reject: Callable[[str], object]
    tab_key: str = ""
    pace: BrowserSpeed | None = None
    held: deque[_Sent] = field(default_factory=deque)
    idleness: IdleReason = IdleReason.NONE
    answered_at: float = 0.0
    trial_pause: float = 0.0
    delivered: int = 0

    @property
    def key(self) -> str:
        """The lowercase address that signs this browser's results."""
        return self.tab_key or self.account


@dataclass(eq=False)
class _Task:
    """A micro-batch, with the `answer` of the `browser` that it was given to, and the gateway's `own` result."""

    batch: MicroBatch
    size: int
    browser: Browser | None = None
    due: float = 0.0
    answer: SignedResult | None = None
    own: Gradient | None = None


@dataclass
class _Standing:
    """A browser's state within one wave: how often it is checked, and whether it has got weights and work."""

    check_probability: float
    has_parameters: bool = False
    has_work: bool = False


@dataclass
class _Wave:
    """The micro-batches of one step that are in progress together.

    A large step takes several waves, to bound the memory.

    Attributes:
        parameters: The model's trainable weights.
        tasks: All tasks of the wave, in the job's order.
        unassigned: The tasks that nobody has taken, largest first, since a large one best repays a browser's upload.
        standings: The browsers that take part in the wave.
        outstanding: The tasks that browsers have yet to answer, by the number of the assignment.
        drawn: The tasks whose answer the gateway has yet to check.
        busy_until: When the gateway should finish the task that it is computing.
    """

    parameters: Vector
    tasks: list[_Task]
    unassigned: list[_Task]
    standings: dict[Browser, _Standing] = field(default_factory=dict)
    outstanding: dict[int, _Task] = field(default_factory=dict)
    drawn: list[_Task] = field(default_factory=list)
    busy_until: float = 0.0


class BrowserPool:
    """Divides each training step's micro-batches between the gateway and its browsers, and checks their results.

    A pool serves one job. `gradient` runs in the training thread. The server calls the other methods, which do not
    block.

    Args:
        ledger: Knows which accounts may compute, and records their work.
        job_id: A job that is open in the ledger.
        options: How many results to recompute.
        draws: Selects the results to recompute. The default is the system's generator, which browsers cannot predict.
        clock: Returns monotonic seconds.
    """

    def __init__(
        self,
        ledger: BrowserLedger,
        job_id: int,
        options: ComputeOptions,
        *,
        draws: random.Random | None = None,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        self.browsers: dict[str, Browser] = {}  # by key
        self._ledger = ledger
        self._job_id = job_id
        self._options = options
        self._random = draws or random.SystemRandom()
        self._clock = clock
        self._numbers = itertools.count()
        self._lock = threading.RLock()
        self._wave: _Wave | None = None
        self._own_pace = 0.0  # seconds for an operation
        self._paused_until = 0.0

    def connect(self, browser: Browser) -> None:
        """Add a browser, which gets work from the next step on.

        An earlier connection with the same signing key is closed.
        """
        with self._lock:
            if earlier := self.browsers.get(browser.key):
                self.disconnect(earlier)
                earlier.reject("This key is computing in another tab.")
            self.browsers[browser.key] = browser

    def disconnect(self, browser: Browser) -> None:
        """Remove a browser from the pool, and let the others or the gateway compute its unanswered micro-batches."""
        with self._lock:
            if self.browsers.get(browser.key) is browser:
                del self.browsers[browser.key]
            wave = self._wave
            if wave is not None and browser in wave.standings:
                del wave.standings[browser]
                numbers = [sent.number for sent in browser.held if sent.number in wave.outstanding]
                # At the front, where browsers take their work. The gateway takes its own from the other end.
                wave.unassigned[:0] = [wave.outstanding.pop(number) for number in numbers]

    def browsers_of(self, signer: str) -> list[Browser]:
        """Return the connected browser tabs that compute for the account with the lowercase address `signer`."""
        with self._lock:
            return [each for each in self.browsers.values() if each.account == signer]

    def deliver(self, browser: Browser, answer: SignedResult) -> None:
        """Accept a browser's result for its oldest unanswered assignment, measure its speed, and hand out more work.

        The result may be drawn for a check. One that arrives after the gateway has computed the micro-batch itself is
        ignored, and is not paid.
        """
        with self._lock:
            sent = browser.held.popleft()
            _measure(browser, sent, answer.seconds, self._clock())
            wave = self._wave
            if wave is None or browser not in wave.standings:
                return
            task = wave.outstanding.pop(sent.number, None)
            if task is not None:
                # The gateway may be computing this task at the same moment. `_judge` then compares the two results, at
                # no cost.
                task.answer = answer
                browser.trial_pause = 0.0
                browser.delivered += 1
                is_on_probation = browser.delivered <= self._options.probation
                # Drawn only now, so that nothing that the browser saw before it answered depends on the draw.
                if is_on_probation or self._random.random() < wave.standings[browser].check_probability:
                    wave.drawn.append(task)
            self._hand_out(wave)

    def gradient(self, step: int, model: Model, samples: Samples) -> Gradient:
        """Compute the gradient of `samples` with the connected browsers, and record their work for this `step`.

        The result equals `model.gradient(samples)` bit for bit, unless a browser's false result escapes the checks.
        """
        return add_gradients(model.size, self._terms(step, model, samples))

    # The training thread

    def _terms(self, step: int, model: Model, samples: Samples) -> Iterator[Gradient]:
        """Yield the gradient of each micro-batch, in the job's order."""
        program = model.program
        parameters = model.vector()
        length = min(MAX_WAVE, max(1, MAX_WAVE_BYTES // parameters.nbytes))
        batches = iter(program.micro_batches(samples))
        while some := list(itertools.islice(batches, length)):
            tasks = [_Task(batch, max(1, program.gradient_operations(batch.bucket))) for batch in some]
            wave = _Wave(parameters, tasks, sorted(tasks, key=lambda task: -task.size))
            try:
                self._run(wave, model)
                self._ledger.record(self._job_id, step, _work_in(wave))
            except sqlite3.Error as error:
                # A result without a record could not be traced, so none is used.
                self._pause(error)
                for task in tasks:
                    task.answer = None
            for task in tasks:
                if task.answer is not None:
                    yield task.answer.gradient
                else:
                    yield task.own or model.micro_gradient(task.batch)

    def _pause(self, error: sqlite3.Error) -> None:
        """Give out no work for a while, since it could not be paid. Browsers stay connected."""
        if self._clock() >= self._paused_until:
            _log.warning("cannot write the browsers' ledger (%s), so they get no work for now", error)
        self._paused_until = self._clock() + LEDGER_RETRY_SECONDS
        for browser in list(self.browsers.values()):
            browser.idleness = IdleReason.NO_LEDGER

    def _run(self, wave: _Wave, model: Model) -> None:
        try:
            self._begin(wave)
            while (task := self._next_task(wave)) is not None:
                started = self._clock()
                own = model.micro_gradient(task.batch)
                self._own_pace = schedule.smoothed(self._own_pace, (self._clock() - started) / task.size)
                self._judge(wave, task, own)
        finally:
            self._end(wave)

    def _begin(self, wave: _Wave) -> None:
        """Decide which browsers take part in a wave and how often each is checked, and send the first assignments."""
        with self._lock:
            connected = list(self.browsers.values())
        # Without `self._wave`, nothing is handed out, and the gateway computes every micro-batch itself.
        if not connected or self._clock() < self._paused_until:
            return
        invited = self._ledger.invited(each.account for each in connected)
        suspects = self._ledger.suspects()
        self._random.shuffle(connected)  # of equal devices, none is always the first to get work

        with self._lock:
            for browser in connected:
                signer = browser.account
                if self.browsers.get(browser.key) is not browser:
                    continue
                if signer not in invited:  # its invitation has been revoked since it connected
                    self._expel(signer, NOT_INVITED)
                    continue
                # Otherwise, one faulty device could cost a stake in each job until its first lie is traced.
                probability = 1.0 if signer in suspects else self._options.check_rate
                wave.standings[browser] = _Standing(probability)
            self._wave = wave
            self._hand_out(wave)
            self._send_trials(wave)

    def _send_trials(self, wave: _Wave) -> None:
        """Measure new devices, and those that seemed too slow. A trial is unpaid, and its result is not used."""
        now = self._clock()
        waiting = []
        for browser, standing in wave.standings.items():
            is_due = now >= browser.answered_at + browser.trial_pause
            if not browser.held and not standing.has_work and (browser.pace is None or is_due):
                waiting.append(browser)
        largest = max(wave.tasks, key=lambda task: task.size)
        for browser in waiting[: len(wave.tasks)]:
            browser.trial_pause = min(2 * browser.trial_pause or TRIAL_PAUSE_SECONDS, MAX_TRIAL_PAUSE_SECONDS)
            self._send(wave, browser, largest, seconds=None)

    def _next_task(self, wave: _Wave) -> _Task | None:
        """Return what the gateway computes next, or None once every micro-batch has a result."""
        with self._lock:
            # Checks come first, which leaves the unassigned work to the browsers for as long as possible.
            if wave.drawn:
                task = wave.drawn.pop()
            elif wave.unassigned:
                task = wave.unassigned.pop()
            elif wave.outstanding:
                # The one that is furthest from its due time, before or after, is the least likely to arrive soon.
                now = self._clock()
                task = max(wave.outstanding.values(), key=lambda each: abs(each.due - now))
            else:
                return None
            wave.busy_until = self._clock() + self._own_pace * task.size
            self._hand_out(wave)  # the last plan may count on a browser that has since fallen silent
            return task

    def _judge(self, wave: _Wave, task: _Task, own: Gradient) -> None:
        """Complete a task with the gateway's own result, and ban the browser if it has signed another."""
        with self._lock:
            task.own = own
            # While the gateway took over, the browser may have answered or vanished.
            wave.outstanding = {number: each for number, each in wave.outstanding.items() if each is not task}
            wave.unassigned = [each for each in wave.unassigned if each is not task]
            wave.drawn = [each for each in wave.drawn if each is not task]
        if task.browser is None or task.answer is None or task.answer.digest == result_digest(own):
            return

        liar = task.browser.account
        _log.info("browser %s returned a false gradient and is banned", liar)
        self._ledger.ban(self._job_id, [liar])  # at once, since this gradient may never be finished
        with self._lock:
            self._expel(liar, "A result of this device was wrong, so it gets no more work, and no pay for this job.")
            # The liar's other results in this wave cannot be trusted either, so the gateway computes those again.
            for each in wave.tasks:
                if each.browser and each.browser.account == liar and each.answer is not None:
                    each.answer = None
                    if each.own is None and each not in wave.drawn:
                        wave.drawn.append(each)

    def _end(self, wave: _Wave) -> None:
        with self._lock:
            self._wave = None
            for browser, standing in wave.standings.items():
                if standing.has_work or browser.pace is None:
                    browser.idleness = IdleReason.NONE
                else:
                    browser.idleness = IdleReason.TOO_SLOW

    # Either thread

    def _hand_out(self, wave: _Wave) -> None:
        """Send every assignment whose result should arrive in time."""
        now = self._clock()
        browsers = []
        candidates = []
        for browser, standing in wave.standings.items():
            if browser.pace is not None and not any(sent.is_trial for sent in browser.held):
                room = MAX_IN_FLIGHT - len(browser.held)
                backlog = _backlog(browser, now)
                browsers.append(browser)
                candidates.append(schedule.MeasuredBrowser(browser.pace, backlog, standing.has_parameters, room))

        tasks = list(wave.unassigned)
        own_backlog = max(0.0, wave.busy_until - now) + self._own_pace * sum(task.size for task in wave.drawn)
        for choice in schedule.plan([task.size for task in tasks], candidates, self._own_pace, own_backlog):
            task = tasks[choice.batch]
            task.browser = browsers[choice.candidate]
            task.due = now + choice.finish
            wave.standings[task.browser].has_work = True
            wave.unassigned.remove(task)
            wave.outstanding[self._send(wave, task.browser, task, choice.finish)] = task

    def _send(self, wave: _Wave, browser: Browser, task: _Task, seconds: float | None) -> int:
        """Send an assignment that should take `seconds`, or else a trial, and return its number."""
        standing = wave.standings[browser]
        number = next(self._numbers)
        now = self._clock()
        is_trial = seconds is None
        browser.held.append(_Sent(number, task.size, now, now + (seconds or 0.0), standing.has_parameters, is_trial))
        parameters = None if standing.has_parameters else wave.parameters
        standing.has_parameters = True
        browser.send(Assignment(number, task.batch, parameters, seconds))
        return number

    def _expel(self, signer: str, reason: str) -> None:
        with self._lock:
            for browser in self.browsers_of(signer):
                self.disconnect(browser)
                browser.reject(reason)


def _measure(browser: Browser, sent: _Sent, claimed_seconds: float, now: float) -> None:
    """Update a browser's pace. Its own claim only divides the measured time between its processor and its link."""
    elapsed = now - sent.at
    # The claim is untrusted. More than the measured time would make the time of the transfer negative.
    computing = min(claimed_seconds, elapsed)
    if browser.pace is None or sent.is_trial:
        browser.pace = BrowserSpeed.of_trial(sent.size, computing, elapsed)
    elif browser.answered_at <= sent.at:
        browser.pace = browser.pace.after_idle(sent.size, computing, elapsed, had_parameters=sent.had_parameters)
    elif sent.had_parameters:
        browser.pace = browser.pace.after_queue(sent.size, computing, now - browser.answered_at)
    browser.answered_at = now


def _backlog(browser: Browser, now: float) -> float:
    """Return the seconds until a browser should have answered all that it holds."""
    if not browser.held:
        return 0.0
    overdue = max(0.0, now - browser.held[0].due)
    # A result that is late is expected to take as long again.
    return browser.held[-1].due - now + 2 * overdue


def _work_in(wave: _Wave) -> GradientWork:
    """Summarize a complete wave for the ledger."""
    parameters = parameters_digest(wave.parameters)
    accepted = Counter[str]()
    unchecked = []
    checked = 0
    for task in wave.tasks:
        if task.browser is None or task.answer is None:
            continue
        account = task.browser.account
        accepted[account] += task.batch.samples
        if task.own is None:
            unchecked.append(UncheckedResult(account, inputs_digest(parameters, task.batch), task.answer.digest))
        else:
            checked += task.batch.samples
    computed = sum(task.batch.samples for task in wave.tasks if task.own is not None)
    return GradientWork(accepted, unchecked, computed, checked)
