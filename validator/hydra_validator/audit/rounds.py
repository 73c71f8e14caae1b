"""One round of a training job: the inputs that the chain names for it, and how a validator reads them."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

import msgspec

from hydra_node.allreduce.core import record as records
from hydra_node.chain.bindings.events import RoundOpened, RoundSettled
from hydra_node.ipfs.errors import ContentNotFoundError
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.accusation_outcome import open_accusations
from hydra_node.protocol.jobs.accusations import Judgment
from hydra_node.protocol.jobs.admission import committee_peers, enrollment_of
from hydra_node.protocol.jobs.head import Certification, head_of
from hydra_node.protocol.jobs.job import swarm_id
from hydra_node.protocol.jobs.segments import (
    InvalidEvidenceError,
    InvalidStepError,
    SignedStep,
    check_signed,
    decode_canonical,
)
from hydra_validator.audit import sandboxed
from hydra_validator.audit.settlement import PaidSegment, RoundInputs
from hydra_validator.audit.workbench import Workbench
from hydra_validator.committee.judge import Inputs

T = TypeVar("T")


class Holdings(msgspec.Struct, frozen=True, array_like=True):
    """The inputs of a round that a voter holds, or that a vote includes.

    Attributes:
        segments: How many of the new segments, from the first on.
        accusations: The numbers of the accusations.
        has_state: Whether the state at the round's head is among them.
    """

    segments: int = 0
    accusations: frozenset[int] = frozenset()
    has_state: bool = False

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self, order="deterministic")

    @staticmethod
    def decode(data: bytes) -> "Holdings | None":
        try:
            return decode_canonical(data, Holdings)
        except InvalidEvidenceError:
            return None

    def covers(self, other: "Holdings") -> bool:
        """Return whether these holdings include all of `other`."""
        has_files = self.segments >= other.segments and self.accusations >= other.accusations
        return has_files and (self.has_state or not other.has_state)


@dataclass(frozen=True, slots=True)
class Segment:
    """A valid segment: what it pays, and the digests of its records."""

    paid: PaidSegment
    records: frozenset[bytes]


class TrainingRound:
    """A round as the chain stood when it opened. Its methods fetch inputs, and raise StorageError if they cannot."""

    def __init__(self, bench: Workbench, opened: RoundOpened, previous: settlements.SettlementDocument) -> None:
        client = bench.services.watch.client
        self.opened = opened
        self.previous = previous
        self.head = head_of(client.history, bench.job_id, before=opened)
        self.certifications = self.head.certifications[previous.segments :]
        self.accusations = open_accusations(client.history, bench.job_id, before=opened)
        self._bench = bench
        self._enrollment = enrollment_of(client, bench.job_id, before=opened)
        self._segments: dict[int, Segment | None] = {}
        self._model: str | None = None
        self._trace: bytes | None = None

    @classmethod
    async def load(cls, bench: Workbench, opened: RoundOpened) -> "TrainingRound":
        """Fetch the document of the final round before `opened`, and return the round."""
        settled = bench.services.watch.find(RoundSettled, job_id=bench.job_id)
        earlier = [event for event in settled if event.round < opened.round]
        if not earlier:
            return cls(bench, opened, settlements.SettlementDocument([]))
        return cls(bench, opened, await bench.transfer(lambda: settlements.read(bench.services.host.ipfs, earlier[-1])))

    def included(self, vote: Inputs) -> Holdings:
        """Return the inputs of a vote: all, except those that a quorum has reported missing."""
        excluded = vote.exclusion(Holdings.decode)

        def has_segment(index: int) -> bool:
            return not excluded(lambda held: held.segments <= index)

        def has_accusation(number: int) -> bool:
            return not excluded(lambda held: number not in held.accusations)

        return Holdings(
            segments=sum(1 for index in range(len(self.certifications)) if has_segment(index)),
            accusations=frozenset(each.number for each in self.accusations if has_accusation(each.number)),
            has_state=not excluded(lambda held: not held.has_state),
        )

    async def inputs(self, vote: Inputs) -> RoundInputs:
        """Read what a vote includes. A last resort runs no model, so that no accusation or state can hold up pay."""
        included = self.included(vote)
        segments = []
        for index in range(self.previous.segments, self.previous.segments + included.segments):
            segment = await self.segment(index)
            if segment is None:
                break
            segments.append(segment.paid)

        judgments = {}
        accusations = [] if vote.last_resort else self.accusations
        for accused in accusations:
            is_included = accused.number in included.accusations
            judgments[accused.number] = await self._bench.judgment(accused) if is_included else Judgment()

        names_model = self.opened.closing and self.head.step and included.has_state and not vote.last_resort
        paid_segments = self.previous.segments + len(segments)
        return RoundInputs(
            job_id=self._bench.job_id,
            steps=self._bench.spec.steps,
            rate=self._bench.terms.rate_per_sample,
            wallets=self._enrollment.wallets,
            previous=self.previous,
            slashed=self._enrollment.slashed,
            segments=segments,
            is_cut_short=len(segments) < len(self.certifications),
            judgments=judgments,
            false_steps=await self._certified_false_steps(list(judgments.values()), paid_segments),
            model=await self.keep_state() if names_model else "",
        )

    async def segment(self, index: int) -> Segment | None:
        """Return the job's segment number `index`, or None if the committee has certified something invalid."""
        if index not in self._segments:
            certification = self.head.certifications[index]
            steps = await self._bench.segment(certification)
            self._segments[index] = await self._bench.transfer(lambda: self._validate(certification, steps))
        return self._segments[index]

    def _validate(self, certification: Certification, steps: list[SignedStep] | None) -> Segment | None:
        if steps is None:
            return None
        spec = self._bench.spec
        swarm = swarm_id(self._bench.services.watch.client, self._bench.job_id, certification.attempt)
        samples = Counter[str]()
        for step in steps:
            record = step.record
            try:
                check_signed(step, {swarm}, self._enrollment.wallets, spec.parameters)
            except InvalidStepError:
                return None
            if not record.has_assigned_samples() or sum(record.samples) > spec.global_batch:
                return None
            samples.update(dict(zip(record.contributors, record.samples, strict=True)))
        paid = PaidSegment(samples, [step.metrics() for step in steps])
        return Segment(paid, frozenset(records.digest(step.record) for step in steps))

    async def _certified_false_steps(self, judgments: Sequence[Judgment], paid_segments: int) -> list[int]:
        """Return the steps that were proved false although one of the first `paid_segments` segments holds them."""
        steps = []
        for judgment in (each for each in judgments if each.culprits):
            for index, certification in enumerate(self.head.certifications[:paid_segments]):
                if certification.first_step <= judgment.step < certification.certificate.step:
                    segment = await self.segment(index)
                    if segment is not None and judgment.record in segment.records:
                        steps.append(judgment.step)
        return steps

    async def keep_state(self) -> str:
        """Keep the state at the head for the other voters, and return the model's CID if the round is closing."""
        if self._model is None:
            setting = self._bench.setting
            head = self.head
            call = partial(sandboxed.keep_state, setting, head.step, head.state, closing=self.opened.closing)
            self._model = await self._at_head("the state", call)
        return self._model

    async def trace(self) -> bytes:
        """Return the trace of the round's draw. Only this needs the beacon, whose outage must not cost the model."""
        if self._trace is None:
            bench = self._bench
            seed = await bench.services.watch.seed_after(self.opened)  # it did not exist when the head was certified
            call = partial(sandboxed.trace, bench.setting, self.head.step, self.head.state, seed)
            self._trace = await self._at_head("the draw", call)
        return self._trace

    async def _at_head(self, subject: str, call: partial[T | None]) -> T:
        """Run a call that returns None unless the journal has the state at the head, which is then downloaded."""
        subject = f"{subject} in round {self.opened.round}"
        result = await self._bench.compute(subject, call)
        if result is None and await self._download_state():
            result = await self._bench.compute(subject, call)
        if result is None:
            raise ContentNotFoundError(f"no member provided the state after {self.head.step} steps")
        return result

    async def _download_state(self) -> bool:
        bench = self._bench
        if await bench.download_state(self.head):
            return True
        members = committee_peers(bench.services.watch.client, bench.job_id).values()
        await asyncio.gather(*map(bench.sources.poll, members))
        return await bench.download_state(self.head)
