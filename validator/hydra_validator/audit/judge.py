"""A validator's judgment of a training job: whether to accept it, and how to vote on its pay and its accusations."""

import asyncio
import contextlib
from dataclasses import replace
from functools import partial

from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Ballot, Result
from hydra_node.chain.contracts.lifecycle import training_terms
from hydra_node.compute.engine.contribution import execution_hash
from hydra_node.compute.engine.profiler import InsufficientMemoryError
from hydra_node.compute.exact.execution import CPU
from hydra_node.compute.inputs import input_bytes
from hydra_node.errors import HydraError
from hydra_node.events import Notice
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.errors import ContentNotFoundError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.tasks import race
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs import certification_timing, registration
from hydra_node.protocol.jobs.accusation_outcome import convictions
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.protocol.jobs.estimate import audit_seconds, check_ceilings, outlasts_job, validator_disk_bytes
from hydra_node.runner.accusations import Judgment
from hydra_node.system import filesystem
from hydra_node.system.sandbox.process import SandboxFailedError
from hydra_node.system.terminal import pluralize
from hydra_node.system.threads import ShrinkingPool
from hydra_validator.audit import job_resources, sandboxed, settlement
from hydra_validator.audit.backlog import ReplaySampler
from hydra_validator.audit.job_resources import JobResources, accusation_tag, journal_of
from hydra_validator.audit.member import CommitteeMember
from hydra_validator.audit.rounds import STATE_SHARE, TrainingRound
from hydra_validator.audit.settlement import RoundInputs, VoteReports
from hydra_validator.audit.timing import AuditTiming
from hydra_validator.committee.judge import Judge, Opinion, ProposedResult, Services, UnsuitableJobError, VoteInputs
from hydra_validator.committee.retention import pin_for_job
from hydra_validator.events import ValidatorTopic

KEPT_CONVICTIONS = 8
"""For how many of a job's proven cheats the evidence is kept after the job. A sponsor who sets a tiny stake could
otherwise fill the disk with it.
"""


class TrainingJudge(Judge):
    """Audits one training job for a validator, and computes the validator's ballots on the job's pay.

    While the job runs, a `CommitteeMember` checks and certifies its steps. Each vote then adds up the samples of the
    certified steps, and decides the accusations against trainers by recomputing the accused work.
    """

    def __init__(self, services: Services, job_id: int) -> None:
        super().__init__(services, job_id)
        self._clock = certification_timing.committee_timing(self._client.deployment.chain_id)
        self._resources: JobResources | None = None
        self._report = partial(services.report_job, job_id)
        self._round: TrainingRound | None = None
        self._samples_per_s = self._cpu_samples_per_s = 0.0
        self._member: CommitteeMember | None = None
        self._loading = ShrinkingPool(2, "inputs")  # a sponsor can make these threads wait

    async def run(self) -> None:
        """After each final round, recover this validator's accusation bonds and delete the evidence that is now judged.

        When the job has ended, this deletes its remaining temporary files and returns.
        """
        rounds = 0
        while not self.has_ended():
            settled = self._find(events.RoundSettled, final=True)
            if len(settled) > rounds:
                await self._clean_up_round(settled[-1])
                rounds = len(settled)
            await self._watch.next_update()
        if self._resources is not None:
            self._resources.close()
        self._resources = self._round = self._member = None
        await self._release_bonds()
        await asyncio.to_thread(self._delete_all)

    async def assess(self) -> float:
        """Download and try the job's model and samples, and return the seconds that auditing the job is expected to
        take.

        For a job that has already started, as when this validator is a juror, it checks only the spec and returns 0.

        Raises:
            UnsuitableJobError: The job is invalid, or this machine could not audit it in time.
        """
        resources = await self._load()
        if self.job.started_at:
            return 0.0  # a juror needs the model only for accusations
        self._cpu_samples_per_s = await job_resources.assess(resources, self._loading)
        await self._measure(resources)
        seconds = audit_seconds(resources.spec, resources.terms, self._samples_per_s, self._tickets_share())
        if outlasts_job(seconds, self.job.duration) and not certification_timing.is_best_effort(
            resources.spec, self._clock
        ):
            raise UnsuitableJobError(
                f"its audits would take {seconds:,.0f} s on this machine, but the job lasts {self.job.duration:,} s",
                remedy="validate with a graphics card, or raise the job's `duration`",
            )
        # The stored blocks count, since a manifest can understate its size.
        inputs = [Cid.parse(cid) for cid in (resources.spec.dataset, resources.spec.program)]
        sizes = await asyncio.to_thread(self.services.host.store.present_sizes, inputs)
        self.pending_bytes = validator_disk_bytes(resources.spec, 0)
        self.retained_bytes = sum(sizes) + 4 * resources.spec.parameters
        self.spare_stake = await self._watch.call(self._client.training.bond_of, self.job_id)
        return seconds

    async def _measure(self, resources: JobResources) -> None:
        """Time the job on the CPU, on which all deadlines rest, and on any card, which sets the pace of the audits."""
        if not self._cpu_samples_per_s:
            on_cpu = partial(sandboxed.measure, resources.settings._replace(device=CPU))
            self._cpu_samples_per_s = await resources.compute("the model", on_cpu)
        self._samples_per_s = self._cpu_samples_per_s
        if resources.settings.device != CPU:
            self._samples_per_s = await resources.compute("the model", partial(sandboxed.measure, resources.settings))

    async def follow(self) -> None:
        """Check, certify and spot-check the job's steps as a member of its committee, until canceled."""
        resources = await self._load()
        if not self._samples_per_s:  # another process has accepted the job
            await self._measure(resources)
        if not self._find(events.TrainerJoined):  # such a job could otherwise hold its model in memory for days
            resources.close()
        spec, terms = resources.spec, resources.terms
        timing = AuditTiming(
            spec,
            terms,
            self._clock,
            self.job.duration,
            self.job.window,
            self._samples_per_s,
            cpu_samples_per_s=self._cpu_samples_per_s,
        )
        # Ed25519 signatures are deterministic, so the secret outlasts the process. It is never sent.
        secret = self.services.host.identity.sign(resources.protocol.encode(), domain="audit-sampling")
        self._member = CommitteeMember(resources, ReplaySampler(spec, terms, self._tickets_share(), secret), timing)
        await race(self._member.run(), self._keep_segments(resources))

    def has_finished(self) -> bool:
        """Return whether this validator has seen every certified step, and has recomputed those that it drew."""
        return self._member is not None and self._member.has_finished

    def _tickets_share(self) -> float:
        """Return this validator's share of the committee's votes, from 0 to 1."""
        draws = self._find(events.CommitteeDrawn)
        return draws[-1].holders.count(self._client.address) / len(draws[-1].holders) if draws else 1.0

    async def _keep_segments(self, resources: JobResources) -> None:
        """Keep every certified segment, including those that this member did not sign."""
        kept = 0
        while True:
            with contextlib.suppress(ContentNotFoundError):  # it is tried again, and a round reports its absence
                for certification in certified_head_of(self._history, self.job_id).certifications[kept:]:
                    await resources.segment(certification)
                    kept += 1
            await self._watch.next_update()

    async def wants_round(self) -> bool:
        """Return whether steps were certified or accusations were made since the latest round opened."""
        since = max((event.timestamp for event in self._find(events.RoundOpened)), default=0)
        return any(event.timestamp >= since for event in (*self._find(events.Certified), *self._find(events.Accused)))

    async def holdings(self, opened: events.RoundOpened, deadline: int) -> bytes:
        """Fetch and check a round's inputs until the chain time `deadline`, and return the encoded `VoterReport`."""
        round_ = await self._round_of(opened)
        await race(round_.gather(), self._watch.until_time(deadline))
        if opened.closing and certification_timing.is_best_effort((await self._load()).spec, self._clock):
            await race(self._watch.until(self.has_finished), self._watch.until_time(deadline))
            return round_.holdings(await round_.count_replayed()).encode()
        return round_.holdings().encode()

    async def ballot(self, inputs: VoteInputs, contested: ProposedResult | None) -> Ballot:
        """Compute the pay and the penalties of a round, store the document that lists them, and return the ballot.

        In an appeal, the ballot also says whether the `contested` result of the committee is provably false.
        """
        round_ = await self._round_of(inputs.opened)
        reports = VoteReports(inputs)
        own = await round_.inputs(reports, trusting=reports)
        if contested is None:
            ruling = settlement.Ruling(settlement.rewards(own))
        else:
            ruling = await self._rule_on_appeal(round_, reports, own, contested)
        result = await self._publish(own, ruling.pay)
        return Ballot(result, await self._witness(round_, inputs), ruling.is_fault)

    async def _rule_on_appeal(
        self, round_: TrainingRound, jury: VoteReports, own: RoundInputs, contested: ProposedResult
    ) -> settlement.Ruling:
        committee = VoteReports(contested.inputs)
        fee = self.job.validator_fee
        if round_.can_recompute(committee, jury):
            return settlement.rule_on_appeal(own, await round_.inputs(committee, trusting=jury), contested, fee)
        certified = len(round_.certifications)
        their_segments = committee.segments(certified)
        if their_segments > jury.segments(certified):
            return settlement.rule_on_appeal(own, None, contested, fee)
        theirs = replace(own, segments=own.segments[:their_segments])
        return settlement.rule_on_appeal(own, theirs, contested, fee, pay_only=True)

    async def check(self, proposal: ProposedResult, deadline: int) -> Opinion:
        """Recompute a round's result that others have proposed.

        Returns `Opinion.UNKNOWN` at the chain time `deadline`.
        """
        opinion: Opinion | None = await race(self._check(proposal), self._watch.until_time(deadline))
        return opinion or Opinion.UNKNOWN

    async def _check(self, proposal: ProposedResult) -> Opinion:
        round_ = await self._round_of(proposal.inputs.opened)
        reports = VoteReports(proposal.inputs)
        by_jury = proposal.challenger and not self._watch.find(events.ResultProposed, vote_id=proposal.inputs.vote_id)
        try:
            # The pay comes first, so that a false one is appealed even by a validator that cannot run the model.
            paid = await round_.pay_inputs(reports)
            pay = settlement.rewards(paid)
            due, _ = settlement.settle(paid, pay)
            if not by_jury and (due.root, due.total) != (proposal.result.root, proposal.result.total):
                return Opinion.FALSE
            theirs = await round_.inputs(reports)
        except ContentNotFoundError:
            return Opinion.WITHHELD
        except (SandboxFailedError, InsufficientMemoryError, UnsuitableJobError) as error:
            needs_replay = any(reports.hears(accused.number) for accused in round_.accusations)
            if needs_replay and not isinstance(error, UnsuitableJobError):
                raise  # a captured committee could hide any lie behind evidence that nobody can replay
            if needs_replay:
                await self._check_ceilings()
            elif not by_jury:
                opinion = await self._check_without_model(round_, reports, proposal.result)
                if opinion.warrants_appeal:
                    return opinion
            self._report(Notice(f"could check only the pay: {error}"))
            return Opinion.CENSORED if await self._omits_available(round_, proposal.inputs) else Opinion.UNKNOWN
        if await self._publish(theirs, pay) != proposal.result:
            # The jury may have reimbursed the challenger, which depends on the committee's inputs.
            return Opinion.UNKNOWN if by_jury and proposal.result.total == sum(pay.values()) else Opinion.FALSE
        return Opinion.CENSORED if await self._omits_available(round_, proposal.inputs) else Opinion.HOLDS

    async def _check_ceilings(self) -> None:
        """Raise JobTooLargeError if the job exceeds the deployment's limits.

        Only a dishonest committee could have accepted such a job, in the hope that nobody can check it.
        """
        resources = await self._load()
        size = await resources.transfer(lambda: input_bytes(self.services.host.ipfs, resources.spec))
        await resources.transfer(lambda: check_ceilings(self._client.ceilings, resources.spec, size))

    async def _check_without_model(self, round_: TrainingRound, vote: VoteReports, result: Result) -> Opinion:
        """Check the penalties and the document of a result that depends on no replay, and take its model's CID on
        trust.

        A true Merkle root is not enough. Trainers claim with the document, and the next round continues from it.
        """
        resources = await self._load()
        try:
            document = await resources.transfer(lambda: settlements.fetch(self.services.host.ipfs, self.job_id, result))
        except ContentNotFoundError:
            return Opinion.WITHHELD
        except settlements.InvalidSettlementError:
            return Opinion.FALSE
        dismissed = {each.number: Judgment() for each in round_.accusations if vote.dismisses(each.number)}
        inputs = replace(await round_.pay_inputs(vote), judgments=dismissed, model=document.model)
        due, _ = settlement.settle(inputs, settlement.rewards(inputs))
        return Opinion.UNKNOWN if due == result else Opinion.FALSE

    async def _omits_available(self, round_: TrainingRound, vote: VoteInputs) -> bool:
        """Return whether the segments that a vote excluded can be fetched and are worth more than an appeal."""
        rate = (await self._load()).terms.rate_per_sample
        omitted = 0
        first = round_.previous.segments + VoteReports(vote).segments(len(round_.certifications))
        with contextlib.suppress(ContentNotFoundError):
            for index in range(first, len(round_.head.certifications)):
                segment = await round_.segment(index)
                if segment is None:
                    break
                omitted += sum(segment.samples.values())
        # An appeal costs twice the fee, so omitting less than that is not worth one.
        return omitted * rate > 2 * self.job.validator_fee

    async def _witness(self, round_: TrainingRound, vote: VoteInputs) -> int:
        """Return the ballot's witness, a hash that only a voter who has run the model on the round's samples can know.

        It returns 0 if that fails. Such a voter loses its fee, but still votes.
        """
        if not VoteReports(vote).has_state():
            return 0
        try:
            # A peer may send the state as slowly as it likes.
            async with asyncio.timeout(STATE_SHARE * (await self._load()).window):
                trace = await round_.trace()
        except (HydraError, OSError) as error:  # OSError covers the timeout and a full disk
            reason = str(error) or "timed out"
            self._report(Notice(f"voting without a witness, which forfeits the fee: {reason}"))
            return 0
        return int.from_bytes(execution_hash(trace, "validator", vote.vote_id)[:8], signed=True)

    async def _publish(self, inputs: RoundInputs, pay: dict[str, int]) -> Result:
        """Compute the result for these inputs and this pay, and store its document for other peers to fetch."""
        resources = await self._load()
        result, block = settlement.settle(inputs, pay)
        host = self.services.host
        cid = Cid.parse(result.evidence_cid)
        await resources.transfer(lambda: pin_for_job(host, self.job_id, host.ipfs.put_block(cid, block)))
        steps = inputs.previous.steps + sum(len(segment.metrics) for segment in inputs.segments)
        text = f"{pluralize(steps, 'certified step')}, {pluralize(len(inputs.judgments), 'accusation')}"
        self._report(Notice(text, ValidatorTopic.AUDITED, details={"steps": steps}))
        return result

    async def _load(self) -> JobResources:
        def load() -> JobResources:
            spec = job_resources.checked_spec(self.services, self.job_id)
            terms = training_terms(self._history, self.job_id)
            return JobResources(self.services, self.job_id, spec, terms, self.job.window)

        if self._resources is None:
            loaded = await asyncio.get_running_loop().run_in_executor(self._loading, load)
            self._resources = self._resources or loaded
        return self._resources

    async def _round_of(self, opened: events.RoundOpened) -> TrainingRound:
        if self._round is None or self._round.opened != opened:
            self._round = await TrainingRound.load(await self._load(), opened)
        return self._round

    async def _clean_up_round(self, settled: events.RoundSettled) -> None:
        (opened,) = self._find(events.RoundOpened, round=settled.round)
        accused = self._find(events.Accused)
        covered = [event for event in accused if event.position() < opened.position()]
        judged = {accusation_tag(event) for event in covered} - self._kept_evidence()
        if self._client.sender is not None:
            own = {event.cid for event in covered if event.accuser == self._client.address}
            if self._member is not None:
                own -= self._member.evidence
            judged.update(f"audit/{self.job_id}/evidence/{cid}" for cid in own)
        if judged:
            await asyncio.to_thread(tags.discard, self.services.host.store, judged.__contains__)
        await self._release_bonds()

    def _kept_evidence(self) -> set[str]:
        """Return the tags of the files that stay as long as the model. A slashed gateway traces its liar with them."""
        upheld = list(convictions(self._history, self.job_id).values())
        return {accusation_tag(accused) for accused in upheld[:KEPT_CONVICTIONS]}

    async def _release_bonds(self) -> None:
        if self._client.sender is not None and self._find(events.Accused):
            await self._watch.call(registration.release_bonds, self._client)

    def _delete_all(self) -> None:
        """Delete the journal, and all files but the model and `_kept_evidence`. Segments have another tag."""
        host = self.services.host
        prefix = f"audit/{self.job_id}/"
        folder = journal_of(self.services, self.job_id).folder.parent
        if folder.exists():
            filesystem.remove(folder)
        if not any(tags.read(host.store, pin)[0].startswith(prefix) for pin in host.store.pins()):
            return
        rounds = settlements.settled_rounds(self._history, self.job_id)
        model = prefix + settlements.read(host.ipfs, rounds[-1]).model if rounds else ""
        kept = {model, *self._kept_evidence()}
        tags.discard(host.store, lambda name: name.startswith(prefix) and name not in kept)
