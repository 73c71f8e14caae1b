"""A validator's judgment of a data campaign: whether to accept it, which submissions count, and what each one earns.

The result is a function of the submissions that the voters' reports include, so all honest voters compute the same one.
"""

import asyncio
import hashlib
import math
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from hydra_node.chain.bindings.events import ResultProposed, RoundOpened
from hydra_node.chain.bindings.structs import Ballot, CampaignTerms, Result
from hydra_node.chain.contracts import ceilings, lifecycle
from hydra_node.datasets import judgments
from hydra_node.datasets.errors import MalformedSubmissionError
from hydra_node.errors import HydraError, UnsupportedModelError
from hydra_node.events import Notice
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.errors import ContentNotFoundError, InvalidCidError, MalformedNodeError, TooLargeError
from hydra_node.ipfs.ipld import large_nodes
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.tasks import race
from hydra_node.protocol.campaigns.capacity import FETCHES_PER_SECOND, Capacity, payload_limit
from hydra_node.protocol.campaigns.documents import campaign_terms
from hydra_node.protocol.campaigns.policy import MAX_POLICY_BYTES, CampaignPolicy, InvalidPolicyError
from hydra_node.protocol.campaigns.prompt_assignment import serve_answer_counts
from hydra_node.protocol.campaigns.prompts import MAX_PROMPTS_BYTES
from hydra_node.protocol.campaigns.scores import InvalidScoresError, submission_bit
from hydra_node.protocol.secrecy import find_source
from hydra_node.protocol.terms import InvalidTermsError
from hydra_node.system import extras, filesystem
from hydra_node.system.sandbox.process import SandboxFailedError
from hydra_node.system.terminal import pluralize
from hydra_validator.campaign import sandboxed
from hydra_validator.campaign.arrival_checks import ArrivalChecker, CheckLog
from hydra_validator.campaign.payloads import UNAVAILABLE, Payloads, Reveal, fault_tag, reveals_of
from hydra_validator.campaign.repair import InputRepair
from hydra_validator.campaign.sandboxed import SandboxedScoring
from hydra_validator.committee import machine
from hydra_validator.committee.downloads import read_chunks, read_file
from hydra_validator.committee.judge import (
    DELIVERY_SHARE,
    LOST_INPUT_DIVISOR,
    Judge,
    Opinion,
    ProposedResult,
    Services,
    UnsuitableJobError,
    VoteInputs,
    reimburse,
)
from hydra_validator.committee.retention import job_folder, pin_after_proof, pin_for_job
from hydra_validator.committee.votes import proposal_of
from hydra_validator.events import ValidatorTopic
from hydra_validator.scoring import report
from hydra_validator.scoring.results import CampaignScore
from hydra_validator.scoring.score import MAX_REFERENCE, InvalidReferenceError, seed_of

MIN_STALL_SECONDS, MAX_STALL_SECONDS = 15.0, 300.0
DOUBT_PERCENT = 1
"""The percentage of a campaign's rewards that a committee may misallocate without losing stake in an appeal.

Honest validators with different versions of a library may score borderline items differently.
"""
_SMALLER = "lower --items, --max-items or --max-submissions"
_UNUSABLE = (
    InvalidCidError,
    InvalidPolicyError,
    InvalidReferenceError,
    MalformedNodeError,
    MalformedSubmissionError,
    TooLargeError,
    UnsupportedModelError,
)


class CampaignJudge(Judge):
    """Fetches and scores the submissions of one data campaign, and computes this validator's ballot on their pay.

    In the first phase of a vote, each voter reports the submissions that it can score, as a little-endian bitmap that
    `submission_bit` indexes. If the voter's own lack of time or memory has left others *undecided*, a second bitmap
    names those. A submission is left out if a quorum cannot score it. It loses its bond only if a quorum finds it
    withheld.
    """

    def __init__(self, services: Services, job_id: int) -> None:
        super().__init__(services, job_id)
        self._host = services.host
        self._loaded: Payloads | None = None
        self._loading = asyncio.Lock()
        self._first_requested_at: int | None = None  # chain time, in a vote
        self._failed_checks = Counter[int]()  # by submission; `run` is called again after a failure
        self._scores: dict[tuple[bytes, frozenset[Reveal]], CampaignScore] = {}

    async def run(self) -> None:
        """Score arriving submissions provisionally if this validator is on the committee, and clean up at the end."""
        await self._watch.until(lambda: self.has_ended() or self._is_member())
        if self._is_member():
            await self._check_submissions()
        await self._watch.until(self.has_ended)
        await asyncio.to_thread(filesystem.discard, self._features_folder)
        self.services.custody.campaigns.pop(self.job_id, None)
        if self._loaded:
            self._loaded.close()
        await asyncio.to_thread(tags.discard, self._host.store, lambda name: name == fault_tag(self.job_id))

    async def keep_inputs(self) -> None:
        """Repair the policy, the reference set, the prompts and the models whenever they are damaged."""
        await InputRepair(self.services, self.job_id).run()

    async def _check_submissions(self) -> None:
        """Check every submission that arrives. The last checks may come after the pay, which does not wait for them."""
        log = CheckLog(self.services, self.job_id)
        checked = await asyncio.to_thread(log.payloads)
        if self.has_ended() and (not checked or all(each.id in checked for each in self._reveals())):
            return  # this also covers a campaign whose data has expired
        payloads = await self._load()

        def arrived() -> list[sandboxed.StoredSubmission]:
            return list(filter(None, map(payloads.held.get, self._reveals())))

        def has_closed() -> bool:
            return bool(self._find(RoundOpened) or self.has_ended())

        if self.has_ended():  # after a restart, when `follow` is no longer called
            await payloads.fetch(self._reveals())
        checker = ArrivalChecker(self._watch, payloads.scoring, log, arrived, has_closed, checked, self._failed_checks)
        while await self._watch.until(lambda: checker.is_behind() or self.has_ended()) and checker.is_behind():
            await checker.catch_up()

    async def assess(self) -> float:
        """Check that a full campaign would fit this machine and the voting window, and try its reference set and
        models.

        Returns:
            The seconds that scoring the full campaign is expected to take.

        Raises:
            UnsuitableJobError: The campaign is invalid or too large, or its files are unavailable.
        """
        try:
            extras.require(extras.Extra.VALIDATOR)
        except HydraError as error:
            raise UnsuitableJobError(error.what, remedy=error.remedy) from None
        if self._find(RoundOpened):
            return await self._assess_as_juror()
        try:
            scoring = (await self._load()).scoring
            terms = self._terms
            capacity = scoring.capacity(terms.max_submissions, min(scoring.policy.max_items, terms.max_items))
            # A host has chosen its sponsors and contributors. Anywhere else, they may all send the largest items.
            usual_bytes = scoring.policy.usual_item_bytes if self._client.rpc.host_key else 0
            capacity = replace(capacity, max_total_items=terms.max_total_items, usual_item_bytes=usual_bytes)
            capacity.check(self.job.window)
            await self._watch.call(lambda: capacity.check_ceilings(self._client.ceilings))
            await asyncio.to_thread(self._check_machine, capacity)
            if not self.job.started_at:
                await self._fetch_models(scoring.policy)
                await self._run_trial(scoring, capacity)
        except ContentNotFoundError as error:
            remedy = "keep the sponsor's node online until the committee has formed"
            raise UnsuitableJobError(
                "the policy, a model or the reference set is unavailable", remedy=remedy
            ) from error
        except (*_UNUSABLE, SandboxFailedError, InvalidTermsError, ceilings.JobTooLargeError) as error:
            raise UnsuitableJobError(str(error)) from error
        self.pending_bytes = capacity.disk_bytes
        self.retained_bytes = capacity.disk_bytes + payload_limit(capacity.view, capacity.reference_items)
        return capacity.compute_seconds

    async def _assess_as_juror(self) -> float:
        """Check only that what was revealed fits this machine.

        If jurors refused terms that they would have declined, a committee could accept such terms to escape appeals.
        """
        try:
            scoring = (await self._load()).scoring
        except _UNUSABLE as error:
            raise UnsuitableJobError(str(error)) from error
        counts = [each.item_count for each in self._reveals() if each.item_count <= scoring.policy.max_items]
        mean_count = math.ceil(sum(counts) / max(1, len(counts)))
        capacity = scoring.capacity(len(counts), mean_count)
        await asyncio.to_thread(self._check_machine, capacity)
        return capacity.compute_seconds

    async def follow(self) -> None:
        """Download each submission as it is revealed, and serve each prompt's number of answers, until canceled."""
        payloads = await self._load()
        self.services.custody.campaigns[self.job_id] = payloads.holds
        posted = await payloads.scoring.prompt_digests()
        with serve_answer_counts(self._host, self.job_id, posted, lambda: payloads.answers(self._reveals())):
            while True:
                reveals = await self._watch.until(lambda: payloads.worth_fetching(self._reveals()))
                # Transfers resume, so restarting them keeps a slow one from delaying later reveals.
                seconds = len(reveals) / FETCHES_PER_SECOND + 2 * self._stall_seconds
                await self._fetch_until(reveals, self._watch.now + math.ceil(seconds))

    async def holdings(self, opened: RoundOpened, deadline: int) -> bytes:
        """Download the submissions until the chain time `deadline`, and return the bitmap of those that can be scored.

        Raises:
            UnsuitableJobError: There was no time to request every submission, or none could be checked.
        """
        payloads = await self._load()
        reveals = self._reveals()
        await payloads.recheck()
        if self._first_requested_at is None:
            self._first_requested_at = self._watch.now
        await self._fetch_until(reveals, deadline)
        if not payloads.attempted.issuperset(reveals):
            raise UnsuitableJobError("there was no time to request every submission")
        await race(self._score_early(opened), self._watch.until_time(deadline))
        scorable = await self._scorable()
        undecided = {*payloads.held, *payloads.unchecked}.intersection(reveals) - scorable
        # A download that has had little time proves nothing, so it must not cost the contributor its bond.
        if self._watch.now - self._first_requested_at < DELIVERY_SHARE * self.job.window:
            undecided |= set(reveals) - scorable - payloads.withheld
        for reveal in undecided:
            text = f"could not check submission {reveal.id}: its sandbox crashed, or time ran out"
            self.services.report(Notice(text, job=self.job_id, submission=reveal.id))
        if undecided and not scorable:
            # The cause may well be this machine, and leaving everybody out would give the sponsor the data for nothing.
            raise UnsuitableJobError("no submission could be checked")
        holdings = _bitmap(scorable).to_bytes(self._report_bytes, "little")
        if undecided:
            holdings += _bitmap(undecided).to_bytes(self._report_bytes, "little")
        return holdings

    async def ballot(self, inputs: VoteInputs, contested: ProposedResult | None) -> Ballot:
        """Score the submissions that the vote includes, store the scoring report, and return the ballot with the
        rewards.

        In an appeal, the ballot also says whether the `contested` result of the committee is provably false.
        """
        result = await self._result(inputs, contested)
        score = await self._evaluate(inputs.opened, self._included(inputs))
        self._report_score(inputs.opened, score, result)
        # Anomaly scores are not published, so their digest shows that this validator did the work itself.
        measures = [entry.anomaly for entry in score.submissions]
        digest = hashlib.sha256(f"{inputs.vote_id}:{measures}".encode()).digest()
        fault = contested is not None and await self._is_at_fault(contested)
        return Ballot(result, int.from_bytes(digest[:8], signed=True), fault)

    async def check(self, proposal: ProposedResult, deadline: int) -> Opinion:
        """Score the campaign again, and return this validator's opinion of a result that others have proposed.

        A correctly computed result is still reported as `Opinion.CENSORED` if it leaves out available submissions that
        would earn more than an appeal costs. `deadline` is the chain time by which to answer.
        """
        payloads = await self._load()
        included = self._included(proposal.inputs)
        started = self._watch.now
        finished = await self._fetch_until(list(included), deadline)
        missing = included.difference(payloads.held)
        if missing.intersection(payloads.unchecked):
            raise SandboxFailedError("could not check an included submission: its sandbox crashed or was stopped")
        if missing:
            return Opinion.WITHHELD if finished or deadline - started >= self.job.window else Opinion.UNKNOWN
        appealed = [event for event in self._find(ResultProposed) if event.vote_id != proposal.inputs.vote_id]
        contested = proposal_of(self._history, appealed[0]) if appealed else None
        if await self._result(proposal.inputs, contested) != proposal.result:
            return Opinion.FALSE
        await self._fetch_until(self._reveals(), (self._watch.now + deadline) // 2)
        scorable = await self._scorable()
        omitted = (await self._earnings(proposal.inputs.opened, scorable, only=scorable - included)).total()
        # An appeal costs twice the fee, so omitting less than that is not worth one.
        return Opinion.CENSORED if omitted > 2 * self.job.validator_fee else Opinion.HOLDS

    def inputs_of(self, proposal: ProposedResult) -> frozenset[Reveal]:
        """Return the submissions from which a result was computed, which are those that its vote has not left out."""
        return self._included(proposal.inputs)

    # Inputs

    def _is_member(self) -> bool:
        """Return whether this validator sits on the campaign's committee. Whoever only verifies has no wallet."""
        return bool(self.job.started_at) and self._client.sender is not None and self._watch.is_member(self.job_id)

    @property
    def _features_folder(self) -> Path:
        return job_folder(self.services, self.job_id) / "features"

    @property
    def _terms(self) -> CampaignTerms:
        return campaign_terms(self._history, self.job_id)

    @property
    def _report_bytes(self) -> int:
        return (self._terms.max_submissions + 7) // 8

    @property
    def _stall_seconds(self) -> float:
        return min(max(self.job.window / 60, MIN_STALL_SECONDS), MAX_STALL_SECONDS)

    def _reveals(self) -> list[Reveal]:
        return reveals_of(self._history, self.job_id)

    def _payload_refs(self) -> dict[int, report.PayloadRef]:
        return {each.id: report.PayloadRef(each.items_root, each.cid, each.invitation) for each in self._reveals()}

    def _included(self, inputs: VoteInputs, *, with_undecided: bool = False) -> frozenset[Reveal]:
        """Return the submissions that a vote scores. `with_undecided` adds those that are left out but keep their
        bonds.
        """
        size = self._report_bytes

        def lacks(submission: int, report: bytes) -> bool:
            if len(report) not in {size, 2 * size}:
                return False  # a malformed report lacks nothing
            present = int.from_bytes(report[:size], "little")
            if with_undecided:
                present |= int.from_bytes(report[size:], "little")
            return not present & submission_bit(submission)

        # Excluding takes a quorum, so a minority cannot censor a contributor by claiming to lack its submission.
        return frozenset(each for each in self._reveals() if not inputs.has_quorum(partial(lacks, each.id)))

    async def _scorable(self) -> frozenset[Reveal]:
        """Return the submissions that are held, except those that are known to break the scorer."""
        payloads = await self._load()
        held = payloads.held.keys() & self._reveals()
        return frozenset(reveal for reveal in held if reveal.id not in payloads.scoring.unscorable)

    async def _load(self) -> Payloads:
        """Download the campaign's policy, reference set and prompts, once, and return the holder of its submissions."""
        async with self._loading:
            if self._loaded is None:
                host, stall = self._host, self._stall_seconds
                terms = lifecycle.opening_event(self._history, self.job_id).terms
                spec = await read_file(host, Cid.parse(terms.spec_cid), MAX_POLICY_BYTES, stall, [])
                policy = await asyncio.to_thread(CampaignPolicy.from_bytes, spec, digest=terms.spec_hash)
                limits = {policy.reference: payload_limit(policy.view, MAX_REFERENCE)} if policy.reference else {}
                if policy.prompts:
                    limits[policy.prompts.cid] = MAX_PROMPTS_BYTES
                    if self._history.is_hosted:  # the host's page gives out the prompts of the campaign's collection
                        policy = policy.replace(prompts=policy.prompts.replace(may_change=True))
                for cid, limit in limits.items():
                    async for _ in read_chunks(host, Cid.parse(cid), limit, stall, []):
                        pass  # stored on disk only, since anyone can open campaigns
                for cid in (terms.spec_cid, *limits):
                    await pin_after_proof(self._host, self.job_id, Cid.parse(cid), self.job.sponsor)
                scheduler = self.services.scheduler
                scoring = SandboxedScoring(scheduler, self.job_id, policy, host.ipfs, self._features_folder)
                async with scheduler.paid() if self.job.started_at else scheduler.trial():
                    await scoring.count_reference()
                source_of = partial(find_source, self._history, is_sealed=judgments.are_sealed(policy.columns))
                self._loaded = Payloads(host, scoring, stall, source_of)
            return self._loaded

    async def _fetch_models(self, policy: CampaignPolicy) -> None:
        """Store and pin the models' files, which together may not exceed the sizes that the policy declares."""
        for model in policy.models.values():
            left = model.size
            for cid in map(Cid.parse, model.files.values()):
                async for chunk in read_chunks(self._host, cid, left, self._stall_seconds, []):
                    left -= len(chunk)
                await pin_after_proof(self._host, self.job_id, cid, self.job.sponsor)

    async def _run_trial(self, scoring: SandboxedScoring, capacity: Capacity) -> None:
        seconds = capacity.rows * await scoring.run_trial()
        if seconds > self.job.window:
            remedy = f"raise --window, or {_SMALLER}"
            raise UnsuitableJobError(f"the models would need {seconds:,.0f} s here", remedy=remedy)

    def _check_machine(self, capacity: Capacity) -> None:
        memory = self.services.scheduler.memory
        disk = machine.free_disk(self._host.store)
        for name, needed, usable in (("memory", capacity.memory_bytes, memory), ("disk", capacity.disk_bytes, disk)):
            if needed > usable:
                raise UnsuitableJobError(
                    f"a full campaign needs {needed / 1e6:,.0f} MB of {name}, more than this validator can spare",
                    remedy=_SMALLER,
                )

    async def _fetch_until(self, reveals: Sequence[Reveal], deadline: int) -> bool:
        """Try to fetch submissions, and return whether every attempt ended before the chain time `deadline`."""
        payloads = await self._load()

        async def fetch() -> bool:
            await payloads.fetch(reveals)
            return True

        return await race(fetch(), self._watch.until_time(deadline)) is True

    # Results

    async def _evaluate(self, opened: RoundOpened, included: frozenset[Reveal]) -> CampaignScore:
        """Score the `included` submissions, once. Raises ContentNotFoundError or SandboxFailedError."""
        key = (opened.block_hash, included)
        if key not in self._scores:
            payloads = await self._load()
            await payloads.fetch(list(included))
            missing = included.difference(payloads.held)
            if missing:
                raise ContentNotFoundError(f"no peer provided {pluralize(len(missing), 'included submission')}")
            submissions = [
                payloads.held[reveal] if reveal in included else reveal.rejected(UNAVAILABLE)
                for reveal in self._reveals()
            ]
            await self._fetch_models(payloads.scoring.policy)
            seed = seed_of(await self._watch.seed_after(opened), self.job_id)
            self._scores[key] = await payloads.scoring.score(submissions, seed)
        return self._scores[key]

    async def _score_early(self, opened: RoundOpened) -> None:
        """Score before reporting, while a quorum can still leave out a submission that breaks the scorer.

        The ballot usually includes the same submissions, and then uses this score.
        """
        try:
            await self._evaluate(opened, await self._scorable())
        except HydraError as error:  # the report is due in any case
            self.services.report(Notice(f"campaign {self.job_id}: {error}", job=self.job_id))

    async def _header(self, opened: RoundOpened) -> report.ReportHeader:
        policy = (await self._load()).scoring.policy
        job = self.job
        return report.ReportHeader(
            chain_id=self._client.deployment.chain_id,
            job_id=self.job_id,
            round_id=opened.round,
            budget=job.reward - job.validator_fee,
            seed=await self._watch.seed_after(opened),
            reference=policy.reference and str(Cid.parse(policy.reference)),
            price=self._terms.price,
        )

    async def _earnings(
        self, opened: RoundOpened, included: frozenset[Reveal], only: Collection[Reveal] | None = None
    ) -> Counter[str]:
        """Return each contributor's wei if these submissions are `included`, from all of them or from `only` some."""
        about, score = await self._header(opened), await self._evaluate(opened, included)
        purchases = await asyncio.to_thread(report.purchases, about, self._payload_refs(), score)
        earned = Counter[str]()
        for reveal, purchase in zip(self._reveals(), purchases, strict=True):
            if only is None or reveal in only:
                earned[reveal.contributor] += purchase.amount
        return earned

    async def _reimbursement(self, inputs: VoteInputs, contested: ProposedResult) -> report.Appeal | None:
        """Return the pay after a challenger is reimbursed, or None if its appeal changed no input."""
        included, original = self._included(inputs), self._included(contested.inputs)
        if included == original:
            return None
        if original < included:  # only the jury's inputs are certain to reach every juror
            # These earnings are not due to the appeal, even where it only replaced a submission by its copy.
            before = await self._earnings(inputs.opened, included, only=original)
            before &= await self._earnings(contested.inputs.opened, original)
            fee = self.job.validator_fee
        else:
            before = Counter()
            fee = self.job.validator_fee // LOST_INPUT_DIVISOR
        earned = dict(await self._earnings(inputs.opened, included))
        return report.Appeal(contested.challenger, reimburse(earned, before, contested.challenger, fee))

    async def _result(self, inputs: VoteInputs, contested: ProposedResult | None) -> Result:
        """Compute the result of a vote and store its report."""
        included = self._included(inputs)
        reveals = self._reveals()
        appeal = await self._reimbursement(inputs, contested) if contested else None
        score, about = await self._evaluate(inputs.opened, included), await self._header(inputs.opened)
        document, tree = await asyncio.to_thread(report.build, about, self._payload_refs(), score, appeal)
        cid = await asyncio.to_thread(report.save, self._host.ipfs, document)
        await asyncio.to_thread(pin_for_job, self._host, self.job_id, cid)
        bitmap = _bitmap(set(reveals) - self._included(inputs, with_undecided=True))
        # The contract takes the bitmap of the withheld submissions as words of 256 bits.
        penalties = [bitmap >> shift & (2**256 - 1) for shift in range(0, bitmap.bit_length(), 256)]
        return Result(tree.root, tree.total, last=True, penalties=penalties, evidence_cid=str(cid))

    async def _is_at_fault(self, contested: ProposedResult) -> bool:
        """Return whether a result is false on its own inputs, by more than other library releases could explain."""
        if not self._included(contested.inputs) <= await self._scorable():
            return False
        claimed = contested.result
        try:
            correct = await self._result(contested.inputs, None)
        except SandboxFailedError:  # the committee chose these inputs, so they must not cost the jury its own result
            return False
        if claimed == correct:
            return False
        try:
            paid = {leaf.account: int(leaf.cumulative) for leaf in (await self._read_report(claimed)).leaves}
        except (*_UNUSABLE, ContentNotFoundError, InvalidScoresError):
            return True
        earned = await self._earnings(contested.inputs.opened, self._included(contested.inputs))
        moved = sum(abs(paid.get(account, 0) - earned.get(account, 0)) for account in {*paid, *earned}) // 2
        return claimed.penalties != correct.penalties or 100 * moved > DOUBT_PERCENT * correct.total

    async def _read_report(self, result: Result) -> report.ScoringReport:
        cid = Cid.parse(result.evidence_cid)
        get_block = partial(self._host.ipfs.block, timeout=self._stall_seconds)
        document = await asyncio.to_thread(large_nodes.read, cid, get_block)
        found = await asyncio.to_thread(report.verify, document.value, result.root, result.total)
        was_proposed = any(event.result == result for event in self._find(ResultProposed))
        if found.job != self.job_id or (found.challenger and was_proposed):
            raise InvalidScoresError("the report is for another campaign, or reimburses an appeal that it precedes")
        return found

    def _report_score(self, opened: RoundOpened, score: CampaignScore, result: Result) -> None:
        report = self.services.report
        for entry in score.submissions:
            if entry.fault:
                number = entry.submission_id
                text = f"submission {number}: {entry.fault}"
                topic = ValidatorTopic.SUBMISSION_REFUSED
                details = {"reason": entry.fault}
                report(Notice(text, topic, job=self.job_id, round=opened.round, submission=number, details=details))
        accepted = pluralize(sum(sum(entry.accepted) for entry in score.submissions), "item")
        text = f"campaign {self.job_id}: {accepted} accepted in {pluralize(len(score.submissions), 'submission')}"
        report(Notice(text, ValidatorTopic.SCORED, job=self.job_id, round=opened.round))


def _bitmap(reveals: Collection[Reveal]) -> int:
    return sum(submission_bit(reveal.id) for reveal in reveals)
