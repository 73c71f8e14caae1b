"""One validator's duties in one job: accept, follow, report, commit, reveal, appeal, and advance the job.

The next duty always follows from the chain, so the agent resumes after a restart or a reorg. Its only state on disk is
a ballot between commit and reveal, and the disk space that it has reserved.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.amounts import Currency
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Ballot, Job
from hydra_node.chain.contracts import actions, beacon, lifecycle
from hydra_node.chain.contracts.base import Contract
from hydra_node.chain.contracts.weights import validator_weights
from hydra_node.chain.enums import Review, Role
from hydra_node.chain.events.base import E, Event
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.errors import HydraError
from hydra_node.system.logs import bind_context
from hydra_validator.committee import retention
from hydra_validator.committee.judge import Check, Inputs, Judge, Proposal, UnsuitableJobError
from hydra_validator.committee.policy import Policy
from hydra_validator.committee.votes import ABSTENTION, SealedBallot, inputs_of, proposal_of, schedule

RETRY_SECONDS, MAX_RETRY_SECONDS = 0.25, 15.0
MARGIN = 0.1  # of a phase, left for the transaction
MAX_REASON_BYTES = 256
_ROUND_POLL_SECONDS = 60  # a reorg can bring a round forward
# Estimates are too low for the transaction that happens to complete a quorum. Unused gas is refunded.
_GAS, _GAS_PER_REPORT_BYTE, _GAS_PER_PENALTY = 700_000, 50, 25_000
_SUPERSEDED = {"OutsidePhase", "AlreadyVoted", "AcceptanceClosed", "AlreadyResponded", "CannotOpenRound"}

_InRound = events.VoteOpened | events.ResultProposed | events.RoundSettled | events.RoundFailed
T = TypeVar("T")
_log = logging.getLogger(__name__)


class StakeAllocatedError(HydraError):
    """Other jobs hold the stake that this one needs."""


class JobAgent:
    """Runs the committee protocol for the job of `judge`. All agents of a validator share the lock `appealing`."""

    def __init__(self, judge: Judge, secrets: SecretStore, policy: Policy, appealing: asyncio.Lock) -> None:
        self._judge = judge
        self._secrets = secrets
        self._policy = policy
        self._appealing = appealing
        self._job_id = judge.job_id
        self._watch = judge.services.watch
        self._client = self._watch.client
        self._history = self._client.history
        self._me = self._client.address
        self._compute_seconds: float | None = None
        self._checks: dict[int, Check] = {}  # by vote
        self._weights: dict[int, int] = {}  # by jury vote
        self._ask_for_round_at = 0
        self._announced: set[str] = set()
        self._key_prefix = f"ballot-{self._client.deployment.fingerprint}-{self._job_id}-"

    async def run(self) -> None:
        """Run until the job has ended and its evidence is pruned. Errors are reported and retried."""
        bind_context(job=self._job_id)
        ended = partial(self._find, events.JobEnded, final=True)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._retry(self._judge.run, permanent=()))
            if not ended():
                loops = (self._act, self._relay_seed, self._advance, self._follow)
                tasks = [group.create_task(self._repeat(loop)) for loop in loops]
                await self._watch.until(lambda: ended() or None, "the end of the job")
                for task in tasks:
                    task.cancel()
                self._announce_outcomes()
            await self._retry(lambda: self._watch.call(self._delete_ballots))

    @property
    def _currency(self) -> Currency:
        return self._client.currency

    @property
    def _job(self) -> Job:
        return lifecycle.job_state(self._history, self._job_id)

    async def _repeat(self, step: Callable[[], Awaitable[None]]) -> None:
        while True:
            await self._retry(step, permanent=())
            await self._watch.next_update()

    async def _act(self) -> None:
        self._announce_outcomes()
        await self._respond_to_draw()
        stage = self._stage()
        if stage is None:
            await self._open_round()
        elif isinstance(stage, events.ResultProposed):
            await self._review(stage)
        elif await self._may_vote(stage):
            await self._vote(stage)

    def _stage(self) -> events.VoteOpened | events.ResultProposed | None:
        """Return the `VoteOpened` event of a running vote, the `ResultProposed` of an appealable result, or None."""
        stages: list[_InRound] = [*self._find(events.VoteOpened), *self._find(events.ResultProposed)]
        stages += [*self._find(events.RoundSettled), *self._find(events.RoundFailed)]
        latest = max(stages, key=Event.position, default=None)
        if latest is None or isinstance(latest, events.RoundSettled | events.RoundFailed):
            return None
        return (
            self._find(events.ResultProposed)[-1]
            if self._find(events.AppealDecided, vote_id=latest.vote_id)
            else latest
        )

    async def _follow(self) -> None:
        if self._job.started_at and self._watch.is_member(self._job_id):
            await self._judge.follow()

    async def _relay_seed(self) -> None:
        requests = self._find(events.DrawRequested)
        if self._job.ended_at or len(requests) == len(self._find(events.CommitteeDrawn)):
            return
        if await self._watch.call(beacon.awaits_relay, self._client, requests[-1]):
            await self._watch.until_time(await self._watch.call(beacon.seed_time, self._client, requests[-1]))
            await self._stagger()
            await self._watch.call(beacon.relay, self._client, requests[-1])

    async def _advance(self) -> None:
        job, stage = self._job, self._stage()
        if stage is None:
            due = job.work_end if job.started_at else 0
        elif isinstance(stage, events.ResultProposed):
            due = stage.appeal_end
        else:
            due = schedule(self._history, stage).reveal_end
        if self._watch.now >= min(due, job.expiry) and await self._read(self._client.settlements.is_due):
            await self._stagger()
            await self._watch.call(lifecycle.advance, self._client, self._job_id)

    async def _stagger(self) -> None:
        """Wait in proportion to this validator's rank, so that usually only one pays for a permissionless call."""
        validators = sorted({self._me, *validator_weights(self._history)})
        rank = (validators.index(self._me) + self._job_id) % len(validators)
        seconds = 2 if self._client.deployment.chain_id in LOCAL_CHAINS else 30
        await asyncio.sleep(min(rank * seconds, self._job.window * MARGIN))

    async def _respond_to_draw(self) -> None:
        if not (draws := self._find(events.CommitteeDrawn)):
            return
        drawn, committee = draws[-1], draws[-1].committee
        weight = drawn.holders.count(self._me)

        def deadline() -> int:
            return committee.deadline if len(self._find(events.DrawRequested)) == committee.draw else 0

        answers = (
            self._find(kind, validator=self._me, draw=committee.draw) for kind in (events.Accepted, events.Declined)
        )
        if not weight or any(answers) or self._watch.now >= deadline():
            return
        fee, send = self._job.validator_fee * weight // committee.total, partial(self._send, self._client.committees)
        try:
            allocation = await self._in_time(partial(self._appraise, fee), drawn.timestamp, deadline)
        except UnsuitableJobError as error:
            reason = str(error).encode()[:MAX_REASON_BYTES].decode(errors="ignore")
            if await send("decline", self._job_id, committee.draw, reason):
                self._compute_seconds = None
                await asyncio.to_thread(retention.release, self._judge.services, self._job_id)
            self._report("declined", f"declined: {error}")
            return
        if await send("accept", self._job_id, committee.draw):
            self._report(
                "accepted",
                f"accepted for a fee of {self._currency.format(fee)}; allocated {self._currency.format(allocation)}",
            )

    async def _appraise(self, fee: int) -> int:
        """Return the stake that accepting allocates, if the job is worth it. The cheap checks come first."""
        required = await self._read(self._client.committees.required_stake, self._me)
        account = await self._watch.call(self._client.stakes.account_of, Role.VALIDATOR, self._me)
        needs = (
            f"the job needs {self._currency.format(required, 'up')} "
            f"of this validator's stake of {self._currency.format(account.active)}"
        )
        if required > account.active:
            raise UnsuitableJobError(needs, remedy="lower the reward, or stake more")
        self._policy.check_fee(fee, required, self._job.duration)
        if required > account.active - account.allocated:
            raise StakeAllocatedError(f"{needs}, of which other jobs hold {self._currency.format(account.allocated)}")
        seconds = await self._assess()
        needs += f", and {self._currency.format(self._judge.spare_stake, 'up')} more for the bond of an accusation"
        if required + self._judge.spare_stake > account.active:  # waiting for other jobs to end would not help
            raise UnsuitableJobError(needs, remedy="lower the reward, or stake more")
        if required + self._judge.spare_stake > account.active - account.allocated:
            raise StakeAllocatedError(needs)
        self._policy.check_fee(fee, required, self._job.duration, seconds, self._judge.retained_bytes)
        await asyncio.to_thread(retention.reserve, self._judge.services, self._job_id, self._judge.pending_bytes)
        return required

    async def _assess(self) -> float:
        if self._compute_seconds is None:
            self._compute_seconds = await self._judge.assess()
        return self._compute_seconds

    async def _as_voter(self, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work`, first making sure that a job which this validator never accepted fits its machine."""
        if not self._watch.is_member(self._job_id):
            await self._assess()
        return await work()

    async def _open_round(self) -> None:
        job = self._job
        is_running = job.has_work and self._watch.now < job.work_end and self._watch.is_member(self._job_id)
        if not is_running or not await self._judge.wants_round():
            return
        if await self._is_round_due():
            await self._stagger()
            number = len(self._find(events.RoundOpened)) + 1
            await self._send(self._client.settlements, "openRound", self._job_id, number, gas=4 * _GAS)

    async def _is_round_due(self) -> bool:
        """Ask the chain at most once a minute until the time that it has named. Hosted endpoints count requests."""
        now = self._watch.now
        if now < self._ask_for_round_at:
            return False
        due = await self._read(self._client.settlements.next_round_at)
        self._ask_for_round_at = min(due, now + _ROUND_POLL_SECONDS)
        return now >= due

    async def _may_vote(self, opened: events.VoteOpened) -> bool:
        if not opened.vote.snapshot:
            return self._watch.is_member(self._job_id)
        if (vote_id := opened.vote_id) not in self._weights:
            self._weights[vote_id] = await self._watch.call(self._client.voting.weight_of, vote_id, self._me)
        return self._weights[vote_id] > 0

    async def _vote(self, opened: events.VoteOpened) -> None:
        bind_context(round=opened.round)
        now, vote = self._watch.now, schedule(self._history, opened)
        own = partial(self._history.find, vote_id=opened.vote_id, validator=self._me)
        if now < vote.report_end:
            if not own(events.Reported):
                await self._report_holdings(opened)
        elif now < vote.commit_end:
            # A reorg of the reports would change the inputs, and make an honest ballot false.
            if not own(events.BallotCommitted) and await self._is_final(vote.report_end):
                await self._commit(opened)
        elif now < vote.reveal_end:
            sealed = own(events.BallotCommitted) and not own(events.BallotRevealed)
            if sealed and await self._is_final(vote.commit_end):
                await self._reveal(opened)

    async def _is_final(self, time: int) -> bool:
        return await self._watch.call(self._watch.finalized_time) >= time

    async def _report_holdings(self, opened: events.VoteOpened) -> None:
        vote, vote_id = opened.vote, opened.vote_id
        target = int(vote.report_end - 2 * MARGIN * vote.window)
        work = partial(self._as_voter, partial(self._judge.holdings, inputs_of(self._history, vote_id).opened, target))
        try:
            holdings = await self._in_time(work, vote.opened_at, lambda: schedule(self._history, opened).report_end)
        except UnsuitableJobError:
            holdings = b""
        gas = _GAS + _GAS_PER_REPORT_BYTE * len(holdings)
        if await self._send(self._client.voting, "report", vote_id, holdings, gas=gas):
            self._report("reported", "reported its inputs" if holdings else "could not check the inputs", opened)

    async def _commit(self, opened: events.VoteOpened) -> None:
        vote_id, current = opened.vote_id, partial(schedule, self._history, opened)
        sealed = await self._watch.call(SealedBallot.load, self._secrets, self._key(opened))
        if sealed is None:
            proposed = self._find(events.ResultProposed, round=opened.round)
            contested = proposal_of(self._history, proposed[0]) if proposed else None
            work = partial(self._as_voter, partial(self._ballot, inputs_of(self._history, vote_id), contested))
            try:
                ballot = await self._in_time(work, current().report_end, lambda: current().commit_end)
            except UnsuitableJobError as error:
                ballot = ABSTENTION
                self._report("abstained", f"abstaining, which forfeits the fee: {error}", opened)
            sealed = SealedBallot(ballot, SecretStore.new_salt())
            await self._watch.call(sealed.save, self._secrets, self._key(opened))
        if await self._send(self._client.voting, "commit", vote_id, sealed.commitment(self._client, vote_id)):
            self._report("committed", "committed", opened)

    async def _ballot(self, inputs: Inputs, contested: Proposal | None) -> Ballot:
        return await self._judge.ballot(inputs, contested)

    async def _reveal(self, opened: events.VoteOpened) -> None:
        sealed = await self._watch.call(SealedBallot.load, self._secrets, self._key(opened))
        if sealed is None:
            self._announce("ballot_lost", "cannot reveal: the ballot is not in this data directory", opened)
            return
        result = sealed.ballot.result
        gas = _GAS + _GAS_PER_PENALTY * len(result.penalties)
        if await self._send(self._client.voting, "reveal", opened.vote_id, sealed.ballot, sealed.salt, gas=gas):
            self._report("revealed", "revealed", opened, root=result.root.hex(), total_wei=result.total)

    async def _review(self, proposed: events.ResultProposed) -> None:
        """Check a result that this validator did not back, and appeal it if it is wrong."""
        vote_id, number, end = proposed.vote_id, proposed.round, proposed.appeal_end
        ballots = self._history.find(events.BallotRevealed, vote_id=vote_id, validator=self._me)
        backed = any(event.ballot.result == proposed.result for event in ballots)
        appealed = self._find(events.Appealed, round=number, challenger=self._me)
        upheld = self._find(events.AppealDecided, round=number, review=Review.UPHELD)
        if backed or upheld or appealed or self._watch.now >= end:
            return
        if vote_id not in self._checks:
            target = int(end - 2 * MARGIN * (end - proposed.timestamp))
            work = partial(self._as_voter, partial(self._judge.check, proposal_of(self._history, proposed), target))
            try:
                check = await self._in_time(work, proposed.timestamp, lambda: end if self._stage() == proposed else 0)
            except UnsuitableJobError:
                if self._stage() != proposed:
                    return
                check = Check.UNKNOWN
            self._checks[vote_id] = check
            self._report("checked", f"the proposed result {check.value}", proposed, check=check.name.lower())
        if self._checks[vote_id] not in {Check.HOLDS, Check.UNKNOWN}:
            async with self._appealing:
                await self._appeal(proposed)

    async def _appeal(self, proposed: events.ResultProposed) -> None:
        await self._watch.call(self._history.refresh)
        fee = await self._read(self._client.settlements.appeal_fee)
        stake = await self._watch.call(self._client.stakes.stake_of, Role.VALIDATOR, self._me)
        # Otherwise a captured committee would be safe in a large job, or after provoking other appeals.
        reserve = fee if self._checks[proposed.vote_id] is Check.FALSE else 0
        if fee > self._policy.remaining_budget(self._history, self._me, stake, self._watch.now, reserve):
            remedy = f"raise --appeal-budget, or run: hydra-validator verify {self._job_id} --appeal"
            self._announce("appeal_skipped", f"an appeal costs {self._currency.format(fee, 'up')}; {remedy}", proposed)
        elif self._stage() == proposed:
            await self._watch.call(actions.appeal, self._client, self._job_id, proposed.round)
            await self._watch.call(self._history.refresh)
            self._report("appealed", f"appealed for {self._currency.format(fee)}", proposed)

    async def _in_time(self, work: Callable[[], Awaitable[T]], start: int, end: Callable[[], int]) -> T:
        """Retry `work` until shortly before the chain time `end()`, which may move. Raises UnsuitableJobError."""

        def late() -> bool | None:
            return self._watch.now >= end() - max(1, MARGIN * (end() - start)) or None

        errors: list[str] = []
        working = asyncio.create_task(self._retry(work, errors))
        timer = asyncio.create_task(self._watch.until(late, "a deadline"))
        try:
            await asyncio.wait((working, timer), return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                return working.result()
            raise UnsuitableJobError("the window was too short" + (f", after {errors[-1]}" if errors else ""))
        finally:
            working.cancel()
            timer.cancel()
            await asyncio.wait((working, timer))

    async def _retry(
        self,
        work: Callable[[], Awaitable[T]],
        errors: list[str] | None = None,
        permanent: tuple[type[Exception], ...] = (UnsuitableJobError,),
    ) -> T:
        """Repeat `work` until it succeeds. A local error must neither become a verdict nor stop the validator."""
        pause = RETRY_SECONDS
        while True:
            try:
                return await work()
            except permanent:
                raise
            except Exception as error:  # noqa: BLE001  reported and retried
                _log.debug("job %d failed", self._job_id, exc_info=True)
                self._report("retrying", f"retrying after {type(error).__name__}: {error}")
                if errors is not None:
                    errors.append(type(error).__name__)  # may be published, so no paths or URLs
            await asyncio.sleep(pause)
            pause = min(2 * pause, MAX_RETRY_SECONDS)

    async def _send(self, contract: Contract, function: str, *args: Any, gas: int = _GAS) -> bool:
        """Send a call, and return False if the chain has moved on."""
        try:
            await self._watch.call(self._client.send, contract.call(function, *args, gas=gas))
        except RevertedError as error:
            if error.error_name not in _SUPERSEDED:
                raise
            return False
        await self._watch.call(self._history.refresh)
        return True

    async def _read(self, view: Callable[..., T], *args: Any) -> T:
        return await self._watch.call(view, self._job_id, *args)

    def _find(self, kind: type[E], /, **values: Any) -> list[E]:
        return self._history.find(kind, job_id=self._job_id, **values)

    def _key(self, opened: events.VoteOpened) -> str:
        return f"{self._key_prefix}{opened.vote_id}-{opened.block_hash[:4].hex()}"

    def _delete_ballots(self) -> None:
        for key in self._secrets.pending(self._key_prefix):
            self._secrets.delete(key)

    def _announce_outcomes(self) -> None:
        for event in self._find(events.RoundSettled):
            self._announce("round_settled", "settled", event, last=event.result.last)
        for failed in self._find(events.RoundFailed):
            self._announce("round_failed", "ended without a result", failed)
        for slashed in self._find(events.Slashed, role=Role.VALIDATOR, operator=self._me):
            self._announce(
                "slashed", f"lost {self._currency.format(slashed.amount)} of stake for backing a false result"
            )

    def _announce(self, kind: str, text: str, about: _InRound | None = None, **fields: object) -> None:
        """Report something once."""
        if (key := f"{about and about.round} {text}") not in self._announced:
            self._announced.add(key)
            self._report(kind, text, about, **fields)

    def _report(self, kind: str, text: str, about: _InRound | None = None, **fields: object) -> None:
        if about is not None:
            text, fields["round"] = f"round {about.round}: {text}", about.round
        self._judge.services.report(kind, f"job {self._job_id}: {text}", {"job": self._job_id, **fields})
