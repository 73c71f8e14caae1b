"""One validator's duties in one job: accept it, follow it, vote in its rounds, appeal, and collect the fee.

A *round* turns the work done so far into pay, by a vote in three phases. Validators first report which inputs they
hold. They then commit to a hash of their ballots, and only afterward reveal them, so that nobody can copy another's
work. Each phase lasts at most the job's *voting window*. A validator that disagrees with the result may appeal to a
jury of all validators.

The next duty always follows from the chain, so the agent resumes after a restart or a reorg. Its only state on disk is
a ballot between its commitment and its reveal, and the disk space that it has reserved.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

import msgspec

from hydra_node.chain.abi.reverts import RevertedError, TokenRefusedError
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.structs import Ballot, Vote
from hydra_node.chain.contracts import actions, beacon, lifecycle
from hydra_node.chain.contracts.base import Contract
from hydra_node.chain.contracts.projection import validator_weights
from hydra_node.chain.enums import Kind, Review, Role
from hydra_node.chain.tx.outbox import DamagedOutboxError
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.events import Event, Notice, TokensMoved
from hydra_node.events import Topic as CommonTopic
from hydra_node.p2p.tasks import in_background, race
from hydra_node.protocol.settlements import round_stage
from hydra_node.system.allocator import release_freed_memory
from hydra_node.system.logs import bind_context
from hydra_validator.committee import funds, machine, retention
from hydra_validator.committee.judge import Judge, Opinion, ProposedResult, UnsuitableJobError, VoteInputs
from hydra_validator.committee.policy import ValidatorPolicy, spent_on_appeals
from hydra_validator.committee.votes import ABSTENTION, commitment_of, current_schedule, inputs_of, proposal_of, salt_of
from hydra_validator.events import ValidatorTopic

RETRY_SECONDS = 0.25
MAX_RETRY_SECONDS = 15.0
MARGIN = 0.1
"""The fraction at the end of each phase of a vote that a validator reserves for getting its transaction mined."""
CHECK_SHARE = 1 / 2
"""The time in which a validator should be able to recompute an honest result, as a fraction of the voting window.

The voting window is the time for one phase of a vote. A validator that had less time, because it started late, does not
appeal merely because its check is unfinished.
"""
MAX_REASON_BYTES = 256
"""The contract's limit on the reason for declining a job."""
_CANCELED = 0  # as a deadline: it has always passed, so work that the chain no longer needs stops at once
# Estimates are too low for the transaction that happens to complete a quorum. Unused gas is refunded.
_GAS = 700_000
_GAS_PER_REPORT_BYTE = 50
_GAS_PER_PENALTY = 25_000
DORMANT_SECONDS = 20
"""How long after a submission, and before the close, a host's validator follows a campaign with quick polls."""
_SUPERSEDED = {"OutsidePhase", "AlreadyVoted", "AcceptanceClosed", "AlreadyResponded", "CannotOpenRound"}

_InRound = events.VoteOpened | events.ResultProposed | events.RoundSettled | events.RoundFailed
_log = logging.getLogger(__name__)


class _OwnFailureError(UnsuitableJobError):
    """Time ran out while this machine lacked memory or a working disk."""


class JobAgent:
    """Carries out a validator's duties in one job, from the draw of the committee to the collection of the fee.

    Args:
        judge: Computes the results of the job, and knows its ID.
        secrets: The store on disk that keeps a ballot between its commitment and its reveal.
        policy: Decides whether the job pays enough, and whether an appeal is affordable.
    """

    def __init__(self, judge: Judge, secrets: SecretStore, policy: ValidatorPolicy) -> None:
        self._judge = judge
        self._secrets = secrets
        self._policy = policy
        self._services = judge.services
        self._job_id = judge.job_id
        self._watch = judge.services.watch
        self._client = self._watch.client
        self._history = self._client.history
        self._schedule = partial(current_schedule, self._history)
        self._me = self._client.address
        self._compute_seconds: float | None = None
        self._checks: dict[int, Opinion] = {}  # by vote
        self._weights: dict[int, int] = {}  # by jury vote
        self._recomputed: dict[events.BallotCommitted, Ballot] = {}
        self._round_due: tuple[object, int] | None = None  # the events that it follows from, and a chain time
        self._asked_at: dict[str, tuple[int, int]] = {}  # the block and the time at which each was last asked
        self._notified: set[str] = set()
        self._key_prefix = f"ballot-{self._client.deployment.fingerprint}-{self._job_id}-"

    async def run(self) -> None:
        """Do the validator's duties until the job has ended, its fee is collected, and its temporary files are deleted.

        Errors are reported to the operator and retried, so one job cannot stop the validator.
        """
        bind_context(job=self._job_id)
        is_current = not self._judge.has_ended()
        async with in_background(self._retry(self._judge.run)) as (housekeeping,):
            if is_current:
                async with in_background(
                    # Follow the work. In a training job, a `CommitteeMember` certifies steps, replays some of them,
                    # and accuses those that are false.
                    self._repeat(self._follow),
                    self._repeat(self._keep_inputs),
                    # Accept a place on the committee, and vote in the rounds that turn work into pay.
                    self._repeat(self._take_part),
                    # Contracts cannot act by themselves when a time has come.
                    self._repeat(self._relay_seed),
                    self._repeat(self._advance),
                    self._set_pace(),
                ):
                    await self._watch.until(self._judge.has_ended)
                self._notify_outcomes()
            # Only now that the end is final can no reorg bring back a vote in which a ballot must be revealed.
            await self._retry(lambda: self._watch.call(self._delete_ballots))
            # Collect the fee. The escrow keeps one balance for all of a validator's jobs.
            await self._retry(self._collect)
            await housekeeping
        if is_current:
            release_freed_memory()  # or an idle validator would keep the size of its largest job

    async def _set_pace(self) -> None:
        """Keep the job in the set of urgent ones for as long as it needs quick polls of the chain."""
        try:
            while True:
                if self._is_urgent():
                    self._watch.urgent.add(self._job_id)
                else:
                    self._watch.urgent.discard(self._job_id)
                await self._watch.next_update()
        finally:
            self._watch.urgent.discard(self._job_id)

    def _is_urgent(self) -> bool:
        """Return whether this validator is or may soon be on the committee or a jury, or has yet to check a result."""
        job = self._judge.job
        if job.ended_at or self._is_dormant():
            return False
        if not job.started_at or self._watch.is_member(self._job_id):
            return True
        match self._stage():
            case events.VoteOpened() as opened:
                return bool(opened.vote.snapshot)  # a jury's
            case events.ResultProposed() as proposed:
                check = self._checks.get(proposed.vote_id)
                return check is None or check.warrants_appeal
        return False

    def _is_dormant(self) -> bool:
        """Return whether the job is a host's campaign that is far from its close, and to which nobody is submitting.

        Such a campaign stays open for weeks on somebody's laptop, and a host's idle polls are only seconds apart.
        """
        job, now = self._judge.job, self._watch.now
        if not (self._history.is_hosted and job.kind == Kind.CAMPAIGN and job.started_at) or job.canceled_at:
            return False
        news = (self._history.latest(kind, job_id=self._job_id) for kind in (events.Committed, events.Revealed))
        last_at = max([job.started_at, *(each.timestamp for each in news if each)])
        return last_at + DORMANT_SECONDS <= now < job.work_end - DORMANT_SECONDS and self._stage() is None

    def _is_first_time(self, question: str) -> bool:
        """Return whether a question to the contracts is new at the latest block and chain time, so worth a request.

        The time counts too, because a hosted chain's time passes without new blocks.
        """
        moment = (self._history.latest_block_number, self._watch.now)
        is_new = self._asked_at.get(question) != moment
        self._asked_at[question] = moment
        return is_new

    async def _follow(self) -> None:
        if self._judge.job.started_at and self._watch.is_member(self._job_id):
            await self._judge.follow()

    async def _keep_inputs(self) -> None:
        if self._judge.job.started_at and self._watch.is_member(self._job_id):
            await self._judge.keep_inputs()

    async def _take_part(self) -> None:
        self._notify_outcomes()
        await self._respond_to_draw()
        match self._stage():
            case None:
                await self._open_round()
            case events.VoteOpened() as opened:
                await self._vote(opened)
            case events.ResultProposed() as proposed:
                await self._review(proposed)

    async def _collect(self) -> None:
        try:
            async with self._services.collecting:
                amount = await self._watch.call(funds.collect_fees, self._client, self._job_id)
        except TokenRefusedError as error:  # it is tried again after the next job
            self._notify(Notice(f"{error}. The fees stay in escrow for: {self._client.command('claim')}"))
            return
        if amount:
            text = f"collected {self._client.currency.format(amount)}"
            self._notify(TokensMoved(text, CommonTopic.COLLECTED, amount))

    # Accepting

    async def _respond_to_draw(self) -> None:
        draws = self._find(events.CommitteeDrawn)
        if not draws:
            return
        drawn = draws[-1]
        committee = drawn.committee
        tickets = drawn.holders.count(self._me)
        kinds = (events.Accepted, events.Declined)
        has_answered = any(self._find(kind, validator=self._me, draw=committee.draw) for kind in kinds)

        def deadline() -> int:
            # A new draw voids this one, so appraising the job for this one would be wasted.
            is_latest = len(self._find(events.DrawRequested)) == committee.draw
            return committee.deadline if is_latest else _CANCELED

        if not tickets or has_answered or self._watch.now >= deadline():
            return
        fee = self._judge.job.validator_fee * tickets // committee.total
        self._notify_once(Notice("drawn for the committee; fetching and trying the inputs"))
        try:
            allocation = await self._in_time(partial(self._appraise, fee), drawn.timestamp, deadline)
        except UnsuitableJobError as error:
            reason = str(error).encode()[:MAX_REASON_BYTES].decode(errors="ignore")
            if await self._send(self._client.committees, "decline", self._job_id, committee.draw, reason):
                self._compute_seconds = None
                await asyncio.to_thread(retention.release, self._services, self._job_id)
            self._notify(Notice(f"declined: {error}", ValidatorTopic.DECLINED))
            return
        if await self._send(self._client.committees, "accept", self._job_id, committee.draw):
            tokens = self._client.currency.format
            text = f"accepted for a fee of {tokens(fee)}; allocated {tokens(allocation)}"
            self._notify(Notice(text, ValidatorTopic.ACCEPTED))

    async def _appraise(self, fee: int) -> int:
        """Return the stake that accepting the job would lock, or raise UnsuitableJobError if the job is not worth it.

        The checks that need no download come first.
        """
        if self._services.is_retiring():
            raise UnsuitableJobError("this validator is leaving the network")
        required = await self._watch.call(self._client.committees.required_stake, self._job_id, self._me)
        self._policy.check_fee(fee, required, self._judge.job.duration)
        await self._require_stake(required, bond=0)
        seconds = await self._assess()
        # Both checks are repeated with what only the assessment knows: the bond, the computation and the storage.
        await self._require_stake(required, bond=self._judge.spare_stake)
        self._policy.check_fee(fee, required, self._judge.job.duration, seconds, self._judge.retained_bytes)
        await asyncio.to_thread(retention.reserve, self._services, self._job_id, self._judge.pending_bytes)
        return required

    async def _require_stake(self, allocation: int, bond: int) -> None:
        account = await self._watch.call(self._client.stakes.account_of, Role.VALIDATOR, self._me)
        self._policy.check_stake(allocation, bond, active=account.active, allocated=account.allocated)

    async def _assess(self) -> float:
        if self._compute_seconds is None:
            self._compute_seconds = await self._judge.assess()
        return self._compute_seconds

    async def _assess_then[*Args, T](self, work: Callable[[*Args], Awaitable[T]], *args: *Args) -> T:
        """Do `work`, but first make sure that a job which this validator never accepted fits its machine."""
        if not self._watch.is_member(self._job_id):
            await self._assess()
        return await work(*args)

    # Voting

    async def _open_round(self) -> None:
        job = self._judge.job
        is_running = job.has_work and self._watch.now < job.work_end and self._watch.is_member(self._job_id)
        if is_running and await self._judge.wants_round() and await self._is_round_due():
            await self._stagger()
            # The call names its round, so one that is mined late reverts instead of opening the round after it.
            number = len(self._find(events.RoundOpened)) + 1
            # The call names its round, so one that is mined late reverts instead of opening the round after it.
            await self._send(self._client.settlements, "openRound", self._job_id, number, gas=4 * _GAS)

    async def _is_round_due(self) -> bool:
        """Ask the chain for the time of the next round only after an event that can change it."""
        basis = [self._history.latest(kind, job_id=self._job_id) for kind in (events.JobUpdated, events.RoundOpened)]
        if self._round_due is None or self._round_due[0] != basis:
            self._round_due = (basis, await self._watch.call(self._client.settlements.next_round_at, self._job_id))
        return self._watch.now >= self._round_due[1]

    async def _vote(self, opened: events.VoteOpened) -> None:
        """Do what the vote's phase asks: report which inputs are available, commit to a ballot, or reveal it."""
        if not await self._may_vote(opened):
            return
        bind_context(round=opened.round)
        now = self._watch.now
        vote = self._schedule(opened)
        own = partial(self._history.find, vote_id=opened.vote_id, validator=self._me)
        if now < vote.report_end:
            if not own(events.Reported):
                await self._report_holdings(opened)
        elif now < vote.commit_end:
            # A reorg of the reports would change the inputs, and make an honest ballot false.
            if not own(events.BallotCommitted) and await self._watch.call(self._watch.is_final, vote.report_end):
                await self._commit(opened)
        elif now < vote.reveal_end:
            sealed = own(events.BallotCommitted) and not own(events.BallotRevealed)
            # If a reorg reopened the commit phase, others could commit to a ballot that they have seen revealed.
            if sealed and await self._watch.call(self._watch.is_final, vote.commit_end):
                await self._reveal(opened)

    async def _may_vote(self, opened: events.VoteOpened) -> bool:
        if not opened.vote.snapshot:  # only a jury's vote has a snapshot of all weights
            return self._watch.is_member(self._job_id)
        vote_id = opened.vote_id
        if vote_id not in self._weights:
            self._weights[vote_id] = await self._watch.call(self._client.voting.weight_of, vote_id, self._me)
        return self._weights[vote_id] > 0

    async def _report_holdings(self, opened: events.VoteOpened) -> None:
        vote = opened.vote
        work = partial(self._assess_then, self._holdings, opened)
        try:
            holdings = await self._in_time(work, vote.opened_at, lambda: self._schedule(opened).report_end)
        except UnsuitableJobError:
            # An empty report counts for no input as missing, and still helps the phase to end early.
            holdings = b""
        await self._finish_following(opened)
        gas = _GAS + _GAS_PER_REPORT_BYTE * len(holdings)
        if await self._send(self._client.voting, "report", opened.vote_id, holdings, gas=gas):
            self._notify(Notice("reported its inputs" if holdings else "could not check the inputs"), opened)

    async def _finish_following(self, opened: events.VoteOpened) -> None:
        """Keep a closing round open for this member's last findings, but not at the cost of its report."""
        is_closing = inputs_of(self._history, opened.vote_id).opened.closing
        if not is_closing or not self._watch.is_member(self._job_id):
            return

        def is_late() -> bool:
            end = self._schedule(opened).report_end
            return self._watch.now >= end - 3 * MARGIN * (end - opened.vote.opened_at)

        # A false step that is found after the last round could no longer be punished.
        await self._watch.until(lambda: self._judge.has_finished() or is_late())

    async def _holdings(self, opened: events.VoteOpened) -> bytes:
        """Return the judge's report in time, even if a quorum's reports bring the end of the phase forward.

        Otherwise an attacker could silence the other members by sending them an input slowly.
        """
        round_opened = inputs_of(self._history, opened.vote_id).opened

        def target() -> int:
            end = self._schedule(opened).report_end
            return int(end - 2 * MARGIN * (end - opened.vote.opened_at))

        planned = target()
        is_cut_short = self._watch.until(lambda: target() < planned and self._watch.now >= target())
        holdings: bytes | bool = await race(self._judge.holdings(round_opened, planned), is_cut_short)
        return holdings if isinstance(holdings, bytes) else await self._judge.holdings(round_opened, target())

    async def _commit(self, opened: events.VoteOpened) -> None:
        ballot = await self._stored_ballot(opened)
        if ballot is None:
            ballot = await self._compute_ballot(opened, lambda vote: (vote.report_end, vote.commit_end))
            # The ballot is on disk before its commitment is sent, and a retry reuses it. A validator may commit only
            # once, so after a crash it would have to compute the same ballot in the reveal phase.
            await self._watch.call(self._secrets.put, self._key(opened), {"json": msgspec.json.encode(ballot).decode()})
        if await self._send(self._client.voting, "commit", opened.vote_id, commitment_of(self._client, opened, ballot)):
            self._notify(Notice("committed", ValidatorTopic.COMMITTED), opened)

    async def _stored_ballot(self, opened: events.VoteOpened) -> Ballot | None:
        record = await self._watch.call(self._secrets.get, self._key(opened))
        try:
            return None if record is None else msgspec.json.decode(str(record["json"]), type=Ballot)
        except KeyError, msgspec.DecodeError:
            _log.warning("job %d: the stored ballot is damaged, and is computed again", self._job_id)
            return None

    async def _compute_ballot(self, opened: events.VoteOpened, phase: Callable[[Vote], tuple[int, int]]) -> Ballot:
        """Return the honest ballot, or an abstention if it cannot be computed between the two times of `phase`."""

        async def compute() -> Ballot:
            proposed = self._find(events.ResultProposed, round=opened.round)
            contested = proposal_of(self._history, proposed[0]) if proposed else None
            return await self._assess_then(self._ballot, inputs_of(self._history, opened.vote_id), contested)

        try:
            return await self._in_time(
                compute, phase(self._schedule(opened))[0], lambda: phase(self._schedule(opened))[1]
            )
        except UnsuitableJobError as error:
            self._notify(Notice(f"cannot compute a ballot, which forfeits the fee: {error}"), opened)
            return ABSTENTION

    async def _ballot(self, inputs: VoteInputs, contested: ProposedResult | None) -> Ballot:
        """Return the honest ballot."""
        return await self._judge.ballot(inputs, contested)

    async def _committed_ballot(self, opened: events.VoteOpened) -> Ballot | None:
        """Return the ballot that matches this wallet's commitment, or None if it cannot be found.

        If another machine with the same wallet has sent the commitment, the ballot is not on disk and is computed
        again.
        """
        (committed,) = self._history.find(events.BallotCommitted, vote_id=opened.vote_id, validator=self._me)

        def first_match(*ballots: Ballot) -> Ballot | None:
            matches = (each for each in ballots if commitment_of(self._client, opened, each) == committed.commitment)
            return next(matches, None)

        if found := first_match(ABSTENTION, await self._stored_ballot(opened) or ABSTENTION):
            return found
        if committed not in self._recomputed:
            ballot = await self._compute_ballot(opened, lambda vote: (vote.commit_end, vote.reveal_end))
            self._recomputed[committed] = ballot
        honest = self._recomputed[committed]
        return first_match(honest, replace(honest, witness=0))  # the first machine may have had no time for a witness

    async def _reveal(self, opened: events.VoteOpened) -> None:
        ballot = await self._committed_ballot(opened)
        if ballot is None:
            text = "cannot reveal: the ballot is not in this data directory, and could not be computed again"
            self._notify_once(Notice(text), opened)
            return
        gas = _GAS + _GAS_PER_PENALTY * len(ballot.result.penalties)
        salt = salt_of(self._client, opened)
        if await self._send(self._client.voting, "reveal", opened.vote_id, ballot, salt, gas=gas):
            self._notify(Notice("revealed", ValidatorTopic.REVEALED), opened)

    # Appealing

    async def _review(self, proposed: events.ResultProposed) -> None:
        """Check a proposed result for which this validator did not vote, and appeal it if it is wrong."""
        vote_id = proposed.vote_id
        end = proposed.appeal_end
        # A committee's majority may be bribed, so every validator that did not compute this result checks it.
        ballots = self._history.find(events.BallotRevealed, vote_id=vote_id, validator=self._me)
        backed = any(event.ballot.result == proposed.result for event in ballots)
        appealed = self._find(events.Appealed, round=proposed.round, challenger=self._me)
        upheld = self._find(events.AppealDecided, round=proposed.round, review=Review.UPHELD)
        if backed or upheld or appealed or self._watch.now >= end:
            return

        def deadline() -> int:
            return end if self._stage() == proposed else _CANCELED

        if vote_id not in self._checks:
            target = int(end - 2 * MARGIN * (end - proposed.timestamp))
            # A validator that starts late has no right to expect that its check finishes, so it must not appeal for
            # that.
            was_able = target - self._watch.now >= CHECK_SHARE * self._judge.job.window
            work = partial(self._assess_then, self._judge.check, proposal_of(self._history, proposed), target)
            try:
                check = await self._in_time(work, proposed.timestamp, deadline)
            except UnsuitableJobError as error:
                if self._stage() != proposed:
                    return
                if isinstance(error, _OwnFailureError):
                    was_able = False
                check = Opinion.UNKNOWN
            if check is Opinion.UNKNOWN and was_able and self._watch.now >= target:
                # A captured committee could otherwise escape every appeal, by naming an input that arrives slowly
                # or that crashes the sandbox.
                check = Opinion.TIMED_OUT
            self._checks[vote_id] = check
            text = f"the proposed result {check.value}"
            self._notify(Notice(text, ValidatorTopic.CHECKED, details={"check": check.name.lower()}), proposed)
        if self._checks[vote_id].warrants_appeal:
            async with self._services.appealing:
                await self._appeal(proposed)

    async def _appeal(self, proposed: events.ResultProposed) -> None:
        await self._watch.call(self._history.refresh)
        # The caller holds `appealing`, and the history is fresh, so two jobs cannot both spend the rest of the budget.
        fee = await self._watch.call(self._client.settlements.appeal_fee, self._job_id)
        stake = await self._watch.call(self._client.stakes.stake_of, Role.VALIDATOR, self._me)
        spent = spent_on_appeals(self._history, self._me, self._watch.now)
        if not self._policy.affords_appeal(self._checks[proposed.vote_id], fee, stake, spent):
            remedy = f"raise --appeal-budget, or run: hydra-validator verify {self._job_id} --appeal"
            cost = self._client.currency.format(fee, "up")
            self._notify_once(Notice(f"an appeal costs {cost}; {remedy}", ValidatorTopic.APPEAL_SKIPPED), proposed)
        elif self._stage() == proposed:
            await self._watch.call(actions.appeal, self._client, self._job_id, proposed.round)
            await self._watch.call(self._history.refresh)
            text = f"appealed for {self._client.currency.format(fee)}"
            self._notify(TokensMoved(text, CommonTopic.APPEALED, fee), proposed)

    # Calls that anybody may make

    async def _relay_seed(self) -> None:
        requests = self._find(events.DrawRequested)
        if self._judge.job.ended_at or len(requests) == len(self._find(events.CommitteeDrawn)):
            return
        if self._is_first_time("seed") and await self._watch.call(beacon.awaits_relay, self._client, requests[-1]):
            await self._watch.until_time(await self._watch.call(beacon.seed_time, self._client, requests[-1]))
            await self._stagger()
            await self._watch.call(beacon.relay, self._client, requests[-1])

    async def _advance(self) -> None:
        if not lifecycle.may_be_due(self._history, self._job_id, self._watch.now) or not self._is_first_time("due"):
            return
        if await self._watch.call(self._client.settlements.is_due, self._job_id):
            await self._stagger()
            await self._watch.call(lifecycle.advance, self._client, self._job_id)

    async def _stagger(self) -> None:
        """Wait in proportion to this validator's rank, so that usually only one pays for a permissionless call."""
        # The job's ID rotates the order, so that the same validator does not pay for every job.
        validators = sorted({self._me, *validator_weights(self._history)})
        rank = (validators.index(self._me) + self._job_id) % len(validators)
        await asyncio.sleep(min(rank * self._watch.turn_seconds, self._judge.job.window * MARGIN))

    # Deadlines and retries

    async def _in_time[T](self, work: Callable[[], Awaitable[T]], start: int, end: Callable[[], int]) -> T:
        """Retry `work` until shortly before the chain time `end()`, then raise UnsuitableJobError.

        `end` is asked again whenever the chain advances, since a phase can end early or become `_CANCELED`.
        """
        reason = "the window was too short"
        error_type = UnsuitableJobError

        def on_error(error: Exception) -> None:
            nonlocal reason, error_type
            if isinstance(error, UnsuitableJobError):
                raise error
            reason = f"the window was too short, after {type(error).__name__}"  # may be published, so no paths or URLs
            error_type = _OwnFailureError if machine.is_own_failure(error) else UnsuitableJobError

        async def give_up() -> NoReturn:
            await self._watch.until(lambda: self._watch.now >= end() - max(1, MARGIN * (end() - start)))
            raise error_type(reason)

        return await race(self._retry(work, on_error), give_up())

    async def _retry[T](
        self, work: Callable[[], Awaitable[T]], on_error: Callable[[Exception], None] = lambda _: None
    ) -> T:
        """Repeat `work` until it succeeds. A local error must neither become a verdict nor stop the validator."""
        pause = RETRY_SECONDS
        reported: type[Exception] | None = None
        while True:
            try:
                return await work()
            except DamagedOutboxError:
                raise  # no retry could ever vote, whereas the next start replaces the file
            except Exception as error:  # noqa: BLE001  reported and retried
                on_error(error)
                # The failed work may have been such a question, which must then be asked again at the same block.
                self._asked_at.clear()
                _log.debug("job %d failed", self._job_id, exc_info=True)
                if type(error) is not reported:  # an outage may last for hours
                    reported = type(error)
                    self._notify(Notice(f"retrying after {type(error).__name__}: {error}", ValidatorTopic.RETRYING))
            await asyncio.sleep(pause)
            pause = min(2 * pause, MAX_RETRY_SECONDS)

    async def _repeat(self, step: Callable[[], Awaitable[None]]) -> None:
        while True:
            await self._retry(step)
            await self._watch.next_update()

    # The chain and the operator

    def _stage(self) -> events.VoteOpened | events.ResultProposed | None:
        return round_stage(self._history, self._job_id)

    async def _send(self, contract: Contract, function: str, *args: Any, gas: int = _GAS) -> bool:
        """Send a transaction, and return False if it came too late or had already been sent."""
        is_sent = True
        try:
            await self._watch.call(self._client.send, contract.call(function, *args, gas=gas))
        except RevertedError as error:
            if error.error_name not in _SUPERSEDED:
                raise
            is_sent = False
        await self._watch.call(self._history.refresh)  # in either case, or the next pass would try the same
        return is_sent

    def _find[E: ContractEvent](self, kind: type[E], /, **values: Any) -> list[E]:
        return self._history.find(kind, job_id=self._job_id, **values)

    def _key(self, opened: events.VoteOpened) -> str:
        """Return the name under which the ballot of a vote is stored."""
        # After a reorg, the same ID can name another vote. The block's hash keeps the old ballot out of it.
        return f"{self._key_prefix}{opened.vote_id}-{opened.block_hash[:4].hex()}"

    def _delete_ballots(self) -> None:
        for key in self._secrets.pending(self._key_prefix):
            self._secrets.delete(key)

    def _notify_outcomes(self) -> None:
        for event in self._find(events.RoundSettled):
            self._notify_once(Notice("settled", ValidatorTopic.ROUND_SETTLED), event)
        for failed in self._find(events.RoundFailed):
            self._notify_once(Notice("ended without a result"), failed)
        for slashed in self._find(events.Slashed, role=Role.VALIDATOR, operator=self._me):
            text = f"lost {self._client.currency.format(slashed.amount)} of stake for backing a false result"
            self._notify_once(Notice(text, ValidatorTopic.SLASHED))

    def _notify_once(self, event: Event, about: _InRound | None = None) -> None:
        """Notify the operator of something that the agent finds again on every pass."""
        key = f"{about and about.round} {event.message}"
        if key not in self._notified:
            self._notified.add(key)
            self._notify(event, about)

    def _notify(self, event: Event, about: _InRound | None = None) -> None:
        """Tell the operator what has happened. Nothing is sent to the chain."""
        if about is not None:
            event = msgspec.structs.replace(event, message=f"round {about.round}: {event.message}", round=about.round)
        self._services.report_job(self._job_id, event)
