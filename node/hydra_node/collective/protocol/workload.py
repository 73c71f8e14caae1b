"""What the training gives the collective, and what it gets back."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Protocol

from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.protocol import certificate as certificates
from hydra_node.collective.protocol import record as records
from hydra_node.collective.protocol.certificate import Certificate
from hydra_node.collective.protocol.record import Ranges, StepRecord
from hydra_node.collective.tensor.vectors import Vector, from_bytes
from hydra_node.p2p.transport.frames import Buffer


@dataclass(frozen=True, slots=True)
class Contribution:
    """One member's work for one step: the mean gradient over `samples` samples (float32, one dimension).

    The vector must not change until that step was applied: it is sent from where it lies.
    """

    vector: Vector
    samples: int
    telemetry: Telemetry


@dataclass(frozen=True, slots=True)
class CommittedStep:
    """An agreed step. `result` is little-endian float32; `contribution` this member's own, empty if it is not in."""

    record: StepRecord
    certificate: Certificate
    result: memoryview
    contribution: memoryview

    @property
    def step(self) -> int:
        """The step's number."""
        return self.record.step

    @property
    def vector(self) -> Vector:
        """The agreed mean gradient; read-only."""
        vector = from_bytes(self.result)
        vector.flags.writeable = False
        return vector

    @property
    def record_bytes(self) -> bytes:
        """The record's canonical form."""
        return records.encode(self.record)

    @property
    def certificate_bytes(self) -> bytes:
        """The certificate's encoded form."""
        return certificates.encode(self.certificate)


@dataclass(frozen=True, slots=True)
class Outlook:
    """What the workload can apply next; this one takes any plan, and results of `size` numbers (0: of any size).

    It follows from the log alone, so members judge a step by it while the workload is still busy with those before it.
    """

    size: int = 0

    def after(self, ranges: Mapping[str, Ranges], contributors: Collection[str]) -> "Outlook":
        """The outlook once a step with these `ranges` is committed; raises HydraError if none can be applied."""
        return self


ANYTHING = Outlook()


class Workload(Protocol):
    """The training, as the collective sees it. Calls never overlap, but for `state` and `contribute`."""

    @property
    def outlook(self) -> Outlook:
        """What can follow the state that it is at."""

    def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> Mapping[str, Ranges]:
        """The leader's choice of sample positions for each member."""

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        """The mean gradient over `ranges` at the state before `step`; no ranges: a zero vector and no samples."""

    async def apply(self, committed: CommittedStep) -> bytes:
        """Takes a step, in order, once each; returns the 32-byte digest of the state after it."""

    async def state(self) -> tuple[int, Buffer]:
        """The next step and a copy of the whole state before it, made off the event loop.

        The next `apply` waits until it is made.
        """

    async def restore(self, step: int, state: memoryview) -> bytes | None:
        """Goes to the state before `step`; returns its digest if it is known. The memory of `state` is its own now."""
