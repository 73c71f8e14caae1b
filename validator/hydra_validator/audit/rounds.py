"""Fetch and check the inputs of one round of a training job, which is one vote on the pay for the work so far.

The inputs are the files with the newly certified steps (the *segments*), the files of open accusations, and the
training state after the last certified step.
"""

import asyncio
import contextlib
from collections import Counter
from dataclasses import replace
from functools import partial

from hydra_node.allreduce.core import record as records
from hydra_node.chain.bindings.events import Accused, RoundOpened, RoundSettled
from hydra_node.events import Notice
from hydra_node.ipfs.errors import ContentNotFoundError, StorageError
from hydra_node.p2p.tasks import in_background
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.accusation_outcome import open_accusations
from hydra_node.protocol.jobs.certification_timing import PARALLEL_SEGMENTS
from hydra_node.protocol.jobs.certified_head import Certification, certified_head_of
from hydra_node.protocol.jobs.job_files import swarm_id
from hydra_node.protocol.jobs.registration import committee_peers, enrollment_of
from hydra_node.protocol.jobs.segments import InvalidStepError, SignedStep, check_signed
from hydra_node.runner.accusations import Judgment
from hydra_validator.audit import sandboxed
from hydra_validator.audit.job_resources import JobResources
from hydra_validator.audit.settlement import JudgedAccusation, PaidSegment, RoundInputs, VoteReports, VoterReport
from hydra_validator.committee.judge import DELIVERY_SHARE
from hydra_validator.committee.machine import is_own_failure

STATE_SHARE = 1 / 4
"""The longest that a voter delays recomputing accusations so that it can save the job's training state first.

It is a fraction of the voting window, the time for one phase of a vote. Both tasks need the same sandbox, and slow
accusations must not keep the sponsor from getting its model.
"""


class TrainingRound:
    """The inputs of one vote on a training job's pay, as the chain stood when the round opened.

    The methods fetch and check those inputs, remember the outcomes, and raise StorageError if a file is unavailable.
    Create an instance with `load`.

    Attributes:
        opened: The event that opened the round.
        previous: The document of the latest final round, on whose pay this round builds.
        head: The last certified step and its digests.
        certifications: The certificates that no earlier round has paid.
        accusations: The accusations that no earlier round has decided.
    """

    def __init__(self, resources: JobResources, opened: RoundOpened, previous: settlements.SettlementDocument) -> None:
        client = resources.services.watch.client
        self.opened = opened
        self.previous = previous
        self.head = certified_head_of(client.history, resources.job_id, before=opened)
        self.certifications = self.head.certifications[previous.segments :]
        self.accusations = open_accusations(client.history, resources.job_id, before=opened)
        self._resources = resources
        self._enrollment = enrollment_of(client, resources.job_id, before=opened)
        self._segments: dict[int, PaidSegment | None] = {}
        self._findings: dict[int, JudgedAccusation] = {}
        self._undelivered: set[int] = set()
        self._lacks_segment = False
        self._model: str | None = None
        self._trace: bytes | None = None

    @classmethod
    async def load(cls, resources: JobResources, opened: RoundOpened) -> TrainingRound:
        """Return the round that `opened` announces, after fetching the result document of the final round before it."""
        settled = resources.services.watch.find(RoundSettled, job_id=resources.job_id)
        earlier = [event for event in settled if event.round < opened.round]
        if not earlier:
            return cls(resources, opened, settlements.SettlementDocument([]))
        previous = await resources.transfer(lambda: settlements.read(resources.services.host.ipfs, earlier[-1]))
        return cls(resources, opened, previous)

    # Reporting

    async def gather(self) -> None:
        """Try once to fetch and check every input of the round. Failures are reported to the operator, and not raised.

        `holdings` then says how far this got, also if it was canceled.
        """
        state = asyncio.ensure_future(self._gather_state())
        accusations = (self._gather_accusation(accused, after=state) for accused in self.accusations)
        # What fails is missing, and never false. A stranger's input must not keep this validator from voting.
        segments = self._gather_segments()
        for error in await asyncio.gather(segments, state, *accusations, return_exceptions=True):
            if isinstance(error, BaseException):
                self._resources.report(Notice(f"could not check an input: {error}"))

    async def count_replayed(self) -> int:
        """Return how many of the job's certified steps this validator has recomputed.

        Only the validator of a hosted network records this, since it recomputes just as many steps as it has time for.
        Steps that were recomputed but never certified do not count.
        """
        segments = [await self.segment(index) for index in range(len(self.head.certifications))]
        certified = (record for segment in segments if segment for record in segment.records)
        return sum(self._resources.replayed_marker(record).exists() for record in certified)

    def holdings(self, replayed: int | None = None) -> VoterReport:
        """Return the report in which this validator tells the other voters which of the round's inputs it has obtained.

        The report covers what `gather` has found so far: the files with certified steps, the judgments of accusations,
        and the training state.

        Args:
            replayed: How many certified steps the validator has recomputed, from `count_replayed`. Pass None except in
                the last round of a job on a hosted network.
        """
        segments = 0
        while self._segments.get(self.previous.segments + segments) is not None:
            segments += 1
        is_invalid = self.previous.segments + segments in self._segments
        if not is_invalid and not self._lacks_segment:
            segments = len(self.certifications)  # this machine's own failure must not cut anybody's pay
        numbers = [accused.number for accused in sorted(self.accusations, key=self._resources.rank)]
        findings = {number: self._findings[number] for number in numbers if number in self._findings}
        return VoterReport(segments, findings, frozenset(self._undelivered - findings.keys()), self._model, replayed)

    async def _gather_state(self) -> None:
        await self.keep_state()
        await self.trace()  # so that the ballot need not wait for it

    async def _gather_segments(self) -> None:
        started = self._resources.services.watch.now
        try:
            await self._read_segments(len(self.certifications))
        except asyncio.CancelledError:
            self._lacks_segment |= self._has_waited_since(started)
            raise
        except Exception as error:
            # Any other error counts against the file, or a captured committee could stop the jury with it.
            self._lacks_segment = not is_own_failure(error)
            raise

    def _has_waited_since(self, started: int) -> bool:
        return self._resources.services.watch.now - started >= DELIVERY_SHARE * self._resources.window

    async def _gather_accusation(self, accused: Accused, after: asyncio.Future[None]) -> None:
        """Only a file that is withheld or refuted costs the bond. Any other failure leaves the accusation undecided."""
        started = self._resources.services.watch.now
        try:
            await self._resources.fetch_evidence(accused)
        except ContentNotFoundError:
            self._undelivered.add(accused.number)
            raise
        except asyncio.CancelledError:
            if self._has_waited_since(started):
                self._undelivered.add(accused.number)
            raise
        self._undelivered.discard(accused.number)
        if not self._resources.has_judged(accused):
            # The state needs the same sandbox, and slow replays must not cost the sponsor its model.
            await asyncio.wait([after], timeout=STATE_SHARE * self._resources.window)
        await self.finding(accused)

    # Computing the result

    def can_recompute(self, contested: VoteReports, jury: VoteReports) -> bool:
        """Return whether the `jury` of an appeal holds every input of the committee's `contested` vote."""
        certified = len(self.certifications)
        has_findings = all(jury.hears(each.number) for each in self.accusations if contested.hears(each.number))
        has_model = jury.has_state() or not self._names_model(contested)
        return jury.segments(certified) >= contested.segments(certified) and has_findings and has_model

    async def inputs(self, vote: VoteReports, trusting: VoteReports | None = None) -> RoundInputs:
        """Return everything from which the round's result is computed, limited to the inputs that a vote includes.

        This may recompute accused steps and store the final model.

        Args:
            vote: The voters' reports of which inputs they hold, which decide what is included.
            trusting: The reports of a jury that decides an appeal. If a quorum of the jury has reported, the judgments
                of accusations and the model's CID on which it agrees are used, instead of being computed on this
                machine.
        """
        jury = trusting if trusting and trusting.are_binding else None
        paid = await self.pay_inputs(vote)

        findings = {}
        for accused in self.accusations:
            if vote.hears(accused.number):
                adopted = jury.finding(accused.number) if jury else None
                findings[accused.number] = adopted or await self.finding(accused)
            elif vote.dismisses(accused.number):
                findings[accused.number] = JudgedAccusation()

        model = ""
        if self._names_model(vote):
            adopted_model = jury.model() if jury else None
            model = adopted_model or await self.keep_state()

        paid_steps = self.previous.steps + sum(len(segment.metrics) for segment in paid.segments)
        refuted = [finding.judgment.step for finding in findings.values() if finding.is_certified]
        return replace(
            paid,
            judgments={number: finding.judgment for number, finding in findings.items()},
            false_steps=[step for step in refuted if step < paid_steps],
            model=model,
        )

    async def pay_inputs(self, vote: VoteReports) -> RoundInputs:
        """Return only the inputs that decide the trainers' pay in this round: the certified steps that `vote` includes.

        Unlike `inputs`, this leaves out the accusations and the model, so it never has to run the model.
        """
        segments = await self._read_segments(vote.segments(len(self.certifications)))
        return RoundInputs(
            job_id=self._resources.job_id,
            steps=self._resources.spec.steps,
            rate=self._resources.terms.rate_per_sample,
            wallets=self._enrollment.wallets,
            previous=self.previous,
            slashed=self._enrollment.slashed,
            segments=segments,
            is_cut_short=len(segments) < len(self.certifications),
            replayed_steps=vote.replayed_steps(),
        )

    def _names_model(self, vote: VoteReports) -> bool:
        return self.opened.closing and self.head.step > 0 and vote.has_state()

    async def _read_segments(self, count: int) -> list[PaidSegment]:
        """Return the round's first `count` segments, or those before an invalid one.

        They are downloaded in parallel. Anybody can delay a download for some seconds, by announcing its file and
        staying silent. One after another, that would add up to more than a voting window, and the jury would leave true
        work unpaid.
        """
        indices = range(self.previous.segments, self.previous.segments + count)
        unread = (self.head.certifications[index] for index in indices if index not in self._segments)

        async def download() -> None:
            for certification in unread:
                with contextlib.suppress(StorageError, OSError, MemoryError):  # reading the segment reports that
                    await self._resources.keep_segment(certification)

        segments = []
        async with in_background(*(download() for _ in range(PARALLEL_SEGMENTS))):
            for index in indices:
                segment = await self.segment(index)
                if segment is None:
                    break
                segments.append(segment)
        return segments

    # Single inputs

    async def segment(self, index: int) -> PaidSegment | None:
        """Fetch and validate the steps of the job's certificate number `index`, and return what they pay.

        Returns None if the committee has certified a malformed file or steps that are not properly signed.
        """
        if index not in self._segments:
            certification = self.head.certifications[index]
            steps = await self._resources.segment(certification)
            self._segments[index] = await self._resources.transfer(lambda: self._validate(certification, steps))
        return self._segments[index]

    def _validate(self, certification: Certification, steps: list[SignedStep] | None) -> PaidSegment | None:
        if steps is None:
            return None
        spec = self._resources.spec
        swarm = swarm_id(self._resources.services.watch.client, self._resources.job_id, certification.launch)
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
        digests = frozenset(records.digest(step.record) for step in steps)
        return PaidSegment(samples, [step.metrics() for step in steps], digests)

    async def finding(self, accused: Accused) -> JudgedAccusation:
        """Decide an accusation by recomputing the accused work on this machine, and remember the outcome for
        `holdings`.

        Raises:
            StorageError: The accusation's file is unavailable.
            SandboxFailedError: The sandbox crashed or ran out of time.
        """
        judgment = await self._resources.judgment(accused)
        finding = JudgedAccusation()
        if judgment.culprits:
            finding = JudgedAccusation(judgment, await self._is_certified(judgment))
        self._findings[accused.number] = finding
        return finding

    async def _is_certified(self, judgment: Judgment) -> bool:
        for index, certification in enumerate(self.head.certifications):
            if certification.first_step <= judgment.step < certification.certificate.step:
                segment = await self.segment(index)
                return segment is not None and judgment.record in segment.records
        return False

    async def keep_state(self) -> str:
        """Save the training state after the last certified step, so that other voters can fetch it from this validator.

        Returns:
            The CID of the final model if the round opened after the end of work, and otherwise "".
        """
        if self._model is None:
            settings = self._resources.settings
            head = self.head
            call = partial(sandboxed.keep_state, settings, head.step, head.state, closing=self.opened.closing)
            self._model = await self._at_head("the state", call)
        return self._model

    async def trace(self) -> bytes:
        """Run the model on the samples that the round's random seed selects, and return values from the backward pass.

        The ballot holds a hash of them, which shows that this validator has really run the model. Only this method
        needs the randomness beacon, so that the beacon's outage cannot cost the sponsor its model.
        """
        if self._trace is None:
            # The seed did not exist when the state was certified, so nobody could prepare the trace.
            seed = await self._resources.services.watch.seed_after(self.opened)
            call = partial(sandboxed.trace, self._resources.settings, self.head.step, self.head.state, seed)
            self._trace = await self._at_head("the draw", call)
        return self._trace

    async def _at_head[T](self, subject: str, call: partial[T | None]) -> T:
        """Run a call that returns None if the journal lacks the last certified state.

        If so, download it and try again.
        """
        subject = f"{subject} in round {self.opened.round}"
        result = await self._resources.compute(subject, call)
        if result is None and await self._download_state():
            result = await self._resources.compute(subject, call)
        if result is None:
            raise ContentNotFoundError(f"no member provided the state after {self.head.step} steps")
        return result

    async def _download_state(self) -> bool:
        resources = self._resources
        if await resources.download_state(self.head):
            return True
        members = committee_peers(resources.services.watch.client, resources.job_id).values()
        await asyncio.gather(*map(resources.sources.poll, members))
        return await resources.download_state(self.head)
