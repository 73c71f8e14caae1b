"""What a committee member does for a training job between its rounds: follow, certify, restart and accuse."""

import asyncio
import contextlib
import time
from collections import Counter
from dataclasses import dataclass
from functools import partial

from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.roster import Roster
from hydra_node.chain.bindings.events import Accused, RoundOpened, RoundSettled
from hydra_node.chain.bindings.structs import Attempt, Certificate, TrainingTerms
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.contracts.moves import Move
from hydra_node.chain.enums import Role
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore import tags
from hydra_node.protocol.jobs import accusations
from hydra_node.protocol.jobs.admission import Enrollment, committee_peers, enrollment_of
from hydra_node.protocol.jobs.head import Head, head_of
from hydra_node.protocol.jobs.job import swarm_id
from hydra_node.protocol.jobs.journal_sync import Activity, Status, serve_journal
from hydra_node.protocol.jobs.segments import InvalidStepError, SignedStep, encode_segment
from hydra_node.system.sandbox.process import CouldNotCheckError
from hydra_validator.audit import sandboxed
from hydra_validator.audit.certifier import Certifier, Checked, Trainers
from hydra_validator.audit.follower import LossAlarm
from hydra_validator.audit.moves import Moves
from hydra_validator.audit.sandboxed import FollowerLostError, Offer, Passed, Refuted
from hydra_validator.audit.workbench import Workbench

MAX_DRAFTS = 4  # different certificates that one member may have this one store for one head
PATIENCE_SHARE = 1 / 6  # of `stall_seconds`, after which a further source is asked for a step
RETRY_SECONDS = 15


@dataclass
class _Position:
    """Where the `Follower` in the sandbox stands: its next step, and how many views it knows."""

    step: int
    needs_previous: bool
    views: int = 0


class CommitteeMember:
    """Moves a job's head together with the other members. Everything that it needs after a crash is in its journal."""

    def __init__(self, bench: Workbench, terms: TrainingTerms) -> None:
        self._bench = bench
        self._job_id = bench.job_id
        self._watch = bench.services.watch
        self._client = self._watch.client
        self._sources = bench.sources
        self._job = job_state(self._client.history, self._job_id)
        self._certifier = Certifier(terms, self._job.duration, time.monotonic())
        self._stall_seconds = terms.stall_seconds
        self._moves = Moves(bench.services, self._job_id, f"{bench.protocol}/moves")
        self._enrollment = Enrollment()
        self._follower: _Position | None = None
        self._followed = Head()  # the head at which the follower resumed
        self._rereads_journal = False
        self._steps: dict[int, SignedStep] = {}
        self._drafts: dict[tuple[bytes, int], Certificate] = {}
        self._drafts_for = Counter[str]()
        self._alarm = LossAlarm()
        self._replay_all_until = 0
        self._interrupted: set[int] = set()  # steps whose check did not finish
        self._unsent: asyncio.Queue[tuple[str, set[str]]] = asyncio.Queue()  # each file, with its culprits

    async def run(self) -> None:
        """Work until canceled."""
        bench = self._bench
        self._observe()
        with (
            serve_journal(bench.services.host, bench.protocol, bench.journal, self._status, lambda _: True),
            self._moves.answering(self._endorses, lambda: self._trainers().online),
        ):
            async with asyncio.TaskGroup() as group:
                group.create_task(self._sources.watch(self._peers))
                for duty in (self._keep_observing, self._follow, self._move_head, self._judge_all, self._accuse):
                    group.create_task(duty())

    # observing

    async def _keep_observing(self) -> None:
        while True:
            await self._watch.next_update()
            self._observe()

    def _observe(self) -> None:
        """Tell the certifier what the chain and the trainers say now."""
        head, now = head_of(self._client.history, self._job_id), time.monotonic()
        if head.link != self._certifier.head.link:
            self._drafts.clear()
            self._drafts_for.clear()
            self._steps = {number: step for number, step in self._steps.items() if number >= head.step}
        self._job = job_state(self._client.history, self._job_id)
        self._enrollment = enrollment_of(self._client, self._job_id)
        self._certifier.on_head(head, now)
        self._certifier.on_trainers(self._trainers(), now)

    def _trainers(self) -> Trainers:
        head, active, online = self._certifier.head, self._enrollment.active(), self._sources.statuses
        statuses = {wallet: online[peer] for peer, wallet in active.items() if peer in online}
        current = [status for status in statuses.values() if status.attempt == head.attempt]
        checked = self._status().steps
        return Trainers(
            active={wallet: self._enrollment.joined_in[wallet] for wallet in active.values()},
            online=frozenset(wallet for wallet, each in statuses.items() if each.activity is not Activity.SERVING),
            has_swarm=any(each.activity is Activity.TRAINING or each.steps > checked for each in current),
            barred=self._enrollment.barred,
        )

    def _peers(self) -> frozenset[str]:
        trainers = self._enrollment.liable()
        return trainers.union(committee_peers(self._client, self._job_id).values())

    def _status(self) -> Status:
        if self._follower is None:
            return Status()
        return Status(Activity.SERVING, self._followed.attempt, self._follower.step)

    # following

    async def _follow(self) -> None:
        """Check step after step, and return to the head whenever this member's copy of the log is not on it."""
        while True:
            try:
                if not await self._advance():
                    await self._watch.next_update()
            except FollowerLostError:
                self._follower = None
            except CouldNotCheckError as error:
                self._report("input_missing", str(error))
                await self._watch.until_time(self._watch.now + RETRY_SECONDS)

    async def _advance(self) -> bool:
        """Resume or check one step, and return whether that made progress."""
        head, follower = self._certifier.head, self._follower
        if not head.attempt:
            await self._bench.compute("the model", partial(sandboxed.prepare, self._bench.setting))
            return False
        if follower is None or self._has_left_head(follower):
            return await self._resume(head)
        if not self._certifier.may_check(follower.step):
            return False
        if await self._check_next(follower):
            return True
        # If it is behind, the others have deleted that step, or it is on a rival branch.
        is_behind = follower.step < self._certifier.head.step
        return is_behind and await self._resume(self._certifier.head)

    def _has_left_head(self, follower: _Position) -> bool:
        head = self._certifier.head
        has_reached_it = follower.step >= head.step
        return head.restarts != self._followed.restarts or (has_reached_it and not self._certifier.is_on_head)

    async def _resume(self, head: Head) -> bool:
        """Continue from the state at `head`; return False if it is not available now."""
        bench = self._bench
        swarm = swarm_id(self._client, self._job_id, head.attempt)
        roster = Roster(self._enrollment.peers(head.roster), head.first_step)
        call = partial(sandboxed.resume, bench.setting, head.step, head.state, swarm, roster)
        if not await bench.compute("the state", call):
            has_state = await bench.download_state(head, lambda: self._certifier.head.restarts == head.restarts)
            if not has_state or not await bench.compute("the state", call):
                return False
        self._follower = _Position(head.step, needs_previous=head.step > head.first_step)
        self._followed, self._rereads_journal = head, True
        self._steps.clear()
        self._certifier.on_resumed(Checked(head.step, head.record, head.state))
        return True

    async def _check_next(self, follower: _Position) -> bool:
        """Check the next step, and return whether it passed. After resuming, this member's own journal comes first."""
        attempt, known_views = self._followed.attempt, follower.views
        wanted = follower.step - 1 if follower.needs_previous else follower.step
        if self._rereads_journal:
            try:
                views, entry = await asyncio.to_thread(self._bench.journal.read_step, attempt, wanted, known_views)
                await self._check(follower, "the journal", Offer(attempt, views, entry, is_stored=True))
                return True
            except (FileNotFoundError, InvalidStepError):  # it ends here, or continues on an abandoned branch
                self._rereads_journal = False

        certified = self._followed.record if follower.needs_previous else b""

        async def fetch(peer: str) -> tuple[str, Offer]:
            views, entry = await self._sources.read_step(peer, attempt, wanted, known_views, certified)
            return peer, Offer(attempt, views, entry, is_stored=False)

        offers = self._sources.offers(
            lambda status: status.attempt == attempt and status.steps > wanted,
            fetch,
            PATIENCE_SHARE * self._stall_seconds,
            lambda: self._certifier.head.attempt == attempt and self._follower is follower,
        )
        async with contextlib.aclosing(offers):
            async for peer, offer in offers:
                if self._follower is not follower:
                    break
                try:
                    await self._check(follower, peer, offer)
                    return True
                except FollowerLostError:
                    raise
                except Exception as error:  # noqa: BLE001  a stranger's step must not stop this member's other duties
                    self._report("step_refused", f"step {wanted} is not accepted: {error}", step=wanted)
                    if not isinstance(error, InvalidStepError | CouldNotCheckError):
                        self._follower = None  # it may have stopped halfway through the step
        return False

    async def _check(self, follower: _Position, source: str, offer: Offer) -> None:
        bench, number = self._bench, follower.step
        subject = f"{source}'s step {number}"
        if follower.needs_previous:
            await bench.compute(subject, partial(sandboxed.locate, bench.setting, offer, self._followed.record))
            follower.views, follower.needs_previous = len(offer.views), False
            return
        trainers, rate = self._enrollment.liable(), bench.spec.audit_rate
        if number < self._certifier.head.step:  # this member is only catching up
            trainers, rate = frozenset(self._enrollment.wallets), 0.0
        elif number < self._replay_all_until:
            rate = 1.0
        if offer.is_stored:  # its signers had stake when this member first checked it, and perhaps signed for it
            trainers = frozenset(self._enrollment.wallets)

        outcome = await self._check_in_sandbox(subject, number, offer, trainers, rate)
        if isinstance(outcome, Refuted):
            self._convict(number, outcome)
            return
        follower.step += 1
        follower.views += len(offer.views)
        evaluation = outcome.step.evaluation
        if evaluation is not None and self._alarm.rings(evaluation) and rate < 1:
            self._report("alarm", f"the held-out loss jumped at step {number}; replaying all uncertified steps")
            self._replay_all_until, self._follower = number + 1, None
        elif self._certifier.head.restarts == self._followed.restarts:
            self._steps[number] = outcome.step
            checked = Checked(number + 1, records.digest(offer.entry.record), outcome.state)
            self._certifier.on_checked(checked, time.monotonic())

    async def _check_in_sandbox(
        self, subject: str, number: int, offer: Offer, trainers: frozenset[str], rate: float
    ) -> Passed | Refuted:
        if rate and number in self._interrupted:
            rate = 1.0  # with a new draw, a false step could escape by crashing its replay
        floor, keep = self._needed_states()
        call = partial(sandboxed.check, self._bench.setting, offer, trainers, rate, floor=floor, keep=keep)
        self._certifier.is_checking = True
        try:
            return await self._bench.compute(subject, call)
        except CouldNotCheckError:
            self._interrupted.add(number)
            raise
        finally:
            self._certifier.is_checking = False

    def _needed_states(self) -> tuple[int, list[int]]:
        """Return the earliest step that the journal must reach, and the checkpoint of the latest round, if any."""
        head = head_of(self._client.history, self._job_id, final=True)
        for opened in self._watch.find(RoundOpened, job_id=self._job_id)[-1:]:
            step = head_of(self._client.history, self._job_id, before=opened).step
            is_settled = self._watch.find(RoundSettled, job_id=self._job_id, round=opened.round)
            is_safe = is_settled or step in self._bench.journal.states()
            return (head.step if is_safe else min(step, head.step)), [step]
        return head.step, []

    # accusing

    def _convict(self, number: int, false: Refuted) -> None:
        offences = {self._enrollment.wallets[peer]: offence.value for peer, offence in false.culprits.items()}
        self._unsent.put_nowait((false.evidence, set(offences)))
        self._certifier.on_convicted(offences)
        for wallet, offence in offences.items():
            self._report("convicted", f"step {number} is false: {wallet} {offence}", step=number, trainer=wallet)

    async def _accuse(self) -> None:
        """Put this member's findings on chain, so that the others replay them too."""
        while True:
            cid, culprits = await self._unsent.get()
            if culprits <= self._enrollment.slashed:  # the accusation would be dismissed
                continue
            try:
                await self._watch.call(accusations.accuse, self._client, self._job_id, Role.VALIDATOR, cid)
            except HydraError as error:
                self._report("accusation_delayed", f"cannot accuse yet: {error}")
                self._unsent.put_nowait((cid, culprits))
                await self._watch.until_time(self._watch.now + RETRY_SECONDS)

    async def _judge_all(self) -> None:
        """Replay each accusation as it appears, unless a final round has already judged it."""
        seen: set[tuple[int, str]] = set()
        async with asyncio.TaskGroup() as group:
            while True:
                for accused in self._bench.open_accusations():
                    if (accused.number, accused.cid) not in seen:
                        seen.add((accused.number, accused.cid))
                        group.create_task(self._judge(accused))
                await self._watch.next_update()

    async def _judge(self, accused: Accused) -> None:
        while accused in self._bench.open_accusations():
            try:
                judgment = await self._bench.judgment(accused)
            except Exception as error:  # noqa: BLE001  a stranger's file must not stop this member's other duties
                self._report("input_missing", f"could not check accusation {accused.number}: {error}")
                await self._watch.until_time(self._watch.now + RETRY_SECONDS)
                continue
            self._certifier.on_convicted(judgment.culprits)
            outcome = f"convicts {', '.join(judgment.culprits)}" if judgment.culprits else "proves nothing"
            self._report("judged", f"accusation {accused.number} {outcome}", culprits=list(judgment.culprits))
            return

    # moving the head

    async def _move_head(self) -> None:
        """Propose whatever is due. Members wait their turn, so that usually only one pays for the transaction."""
        link, due_at = b"", None
        while True:
            await self._watch.next_update()
            self._observe()
            head, now = self._certifier.head, time.monotonic()
            move = await self._due_move(now)
            if head.link != link:
                link, due_at = head.link, None
            if move is None:
                continue
            if due_at is None:
                due_at = now + self._turn_seconds(head)
            try:
                if now >= due_at and await self._moves.propose(head.link, move):
                    self._announce(head, move)
            except HydraError as error:
                self._report("move_failed", f"could not move the head: {error}")

    async def _due_move(self, now: float) -> Move | None:
        if self._watch.now >= self._job.work_end:
            return None
        attempt = self._certifier.attempt_to_start(now, self._moves.also_online)
        if attempt is not None:
            return attempt
        step = self._certifier.step_to_certify(now)
        return None if step is None else await self._draft(step)

    def _turn_seconds(self, head: Head) -> float:
        rank = self._moves.rank(len(head.restarts) + len(head.certifications))
        seconds = 2 if self._client.deployment.chain_id in LOCAL_CHAINS else 30
        return min(rank * seconds, self._stall_seconds / 4 * rank / (rank + 2))

    async def _endorses(self, proposer: str, link: bytes, move: Move) -> bool:
        head = self._certifier.head
        if link != head.link:
            return False
        if isinstance(move, Attempt):
            return self._certifier.endorses(move, time.monotonic())
        if self._certifier.certifiable(move.step) is None:
            return False
        if (link, move.step) not in self._drafts:
            self._drafts_for[proposer] += 1
            if self._drafts_for[proposer] > MAX_DRAFTS:
                return False
        return move == await self._draft(move.step)

    async def _draft(self, step: int) -> Certificate | None:
        """Return the certificate up to `step`, after storing its segment: a signer must be able to serve it."""
        head, position = self._certifier.head, self._certifier.certifiable(step)
        if position is None:
            return None
        known = self._drafts.get((head.link, step))
        if known is not None and known.record == position.record:
            return known
        data = encode_segment([self._steps[number] for number in range(head.step, step)])
        ipfs = self._bench.services.host.ipfs

        def store() -> str:
            cid = ipfs.add(data, pin=False)
            ipfs.put_node(tags.node(f"{self._bench.tag}/{cid}", cid))
            return str(cid)

        certificate = Certificate(step, position.record, position.state, await self._bench.transfer(store))
        self._drafts[head.link, step] = certificate
        return certificate

    def _announce(self, head: Head, move: Move) -> None:
        if isinstance(move, Certificate):
            self._report("certified", f"certified {move.step:,} of {self._bench.spec.steps:,} steps", steps=move.step)
        else:
            text = f"attempt {head.attempt + 1} begins at step {head.step:,}"
            self._report("restarted", text, attempt=head.attempt + 1, roster=move.roster, expelled=move.expelled)

    def _report(self, kind: str, text: str, /, **fields: object) -> None:
        self._bench.services.report(kind, f"job {self._job_id}: {text}", {"job": self._job_id, **fields})
