"""A gateway's real pool and ledger with simulated phones, in virtual time and in one thread.

The gateway never waits, so time passes only while it computes a micro-batch. Results arrive during that call.
"""

import heapq
import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.manifest import MicroBatch
from hydra_node.compute.engine.model import Gradient, Model
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.gateway.compute.pool import Browser, BrowserPool, ComputeOptions
from hydra_node.gateway.pay import invitations
from hydra_node.gateway.pay.ledger import BrowserLedger
from hydra_node.gateway.protocol import Assignment, SignedResult, result_digest

Behavior = Callable[[Gradient], Gradient | None]
"""What a phone makes of a correct result. None is no answer, now or later."""


class Device(NamedTuple):
    """A phone's seconds for a micro-batch, for the parameters and for a result, and their relative `noise`."""

    compute: float = 2.0
    download: float = 0.5
    upload: float = 0.5
    latency: float = 0.025
    noise: float = 0.1


def account_of(number: int) -> str:
    """Return the address of the phone with this number."""
    return f"0x{number + 0x1000:040x}"


def invite(ledger: BrowserLedger, signer: str) -> None:
    """Admit a key."""
    with ledger.transaction() as db:
        invitations.remember_page(db, "")
        invitations.redeem(db, invitations.create(db).link.partition("=")[2], signer)


class VirtualGateway(Model):
    """A model that takes `seconds` of virtual time for each micro-batch, and shares them with phones.

    Args:
        model: Computes the results of the gateway and of its phones. Its parameters are overwritten.
        ledger: Has the job open.
        job_id: That job.
        options: The gateway's.
        seed: That of the checks and of the noise.
    """

    def __init__(
        self, model: Model, ledger: BrowserLedger, job_id: int, *, options: ComputeOptions, seed: int = 1
    ) -> None:
        super().__init__(model.program, model.vector(), threads=1)
        self.now = 0.0
        self.seconds = 1.0
        self.step = 0
        self.random = random.Random(seed)
        self.pool = BrowserPool(ledger, job_id, options, draws=self.random, clock=lambda: self.now)
        self._model = model
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()

    @property
    def device(self) -> str:
        return "virtual"

    def connect(self, number: int, device: Device) -> Phone:
        """Add a phone with the key `number`."""
        phone = Phone(self, device, account_of(number))
        phone.connect()
        return phone

    def gradient(self, samples: Samples) -> Gradient:
        return self.pool.gradient(self.step, self, samples)

    def micro_gradient(self, batch: MicroBatch) -> Gradient:
        self.advance(self.seconds)
        return self.true_result(self.parameters, batch)

    def true_result(self, parameters: Vector, batch: MicroBatch) -> Gradient:
        self._model.parameters[:] = parameters
        return self._model.micro_gradient(batch)

    def call_at(self, moment: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._events, (moment, next(self._order), action))

    def advance(self, seconds: float) -> None:
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.now, _, action = heapq.heappop(self._events)
            action()
        self.now = end


@dataclass
class Phone:
    """Downloads, computes and uploads one thing at a time each, but all three side by side.

    Attributes:
        assigned: The samples that it was given, apart from trials.
        rejected: Why the gateway has ended its connection.
    """

    gateway: VirtualGateway
    device: Device
    account: str
    behavior: Behavior = lambda result: result
    assigned: int = 0
    rejected: str = ""
    _downloaded: float = 0.0
    _computed: float = 0.0
    _uploaded: float = 0.0
    _is_silent: bool = False

    def connect(self) -> None:
        self.browser = Browser(self.account, self._receive, self._reject)
        self.gateway.pool.connect(self.browser)

    def close(self) -> None:
        self.gateway.pool.disconnect(self.browser)

    def _receive(self, assignment: Assignment) -> None:
        device = self.device
        self._downloaded = max(self._downloaded, self.gateway.now + device.latency)
        if assignment.parameters is not None:
            self._parameters = assignment.parameters
            self._downloaded += self._noisy(device.download)
        computing = self._noisy(device.compute)
        self._computed = max(self._computed, self._downloaded) + computing
        self._uploaded = max(self._uploaded, self._computed) + self._noisy(device.upload)
        if assignment.seconds is not None:
            self.assigned += assignment.batch.samples

        result = self.behavior(self.gateway.true_result(self._parameters, assignment.batch))
        if result is None or self._is_silent:
            self._is_silent = True
            return
        answer = SignedResult(result, result_digest(result), computing)
        self.gateway.call_at(self._uploaded + device.latency, lambda: self.gateway.pool.deliver(self.browser, answer))

    def _reject(self, reason: str) -> None:
        self.rejected = reason

    def _noisy(self, seconds: float) -> float:
        return seconds * self.gateway.random.lognormvariate(0, self.device.noise)
