"""What a committee member does for a training job between its rounds: follow, replay, and certify or accuse."""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from functools import partial

from hydra_node.allreduce.core.roster import Roster
from hydra_node.chain.bindings.events import Accused, RoundOpened, RoundSettled
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.enums import Role
from hydra_node.errors import HydraError
from hydra_node.protocol.jobs import accusations
from hydra_node.protocol.jobs.accusation_outcome import open_accusations
from hydra_node.protocol.jobs.admission import Enrollment, committee_peers, enrollment_of
from hydra_node.protocol.jobs.head import Head, head_of
from hydra_node.protocol.jobs.job import swarm_id
from hydra_node.protocol.jobs.journal_sync import Activity, JournalStatus, serve_journal
from hydra_node.protocol.jobs.segments import InvalidStepError
from hydra_node.system.sandbox.process import CouldNotCheckError
from hydra_validator.audit import sandboxed
from hydra_validator.audit.certifier import Certifier, Checked, Trainers
from hydra_validator.audit.follower import LossAlarm
from hydra_validator.audit.moves import HeadMover
from hydra_validator.audit.sandboxed import FollowerLostError, OfferedStep, Passed, Refuted
from hydra_validator.audit.workbench import Workbench

PATIENCE_SHARE = 1 / 6  # of `stall_seconds`, after which a further source is asked for a step
RETRY_SECONDS = 15


@dataclass
class _Position:
    """Where the `Follower` in the sandbox stands.

    Attributes:
        origin: The head from which it has resumed.
        step: The next step to check.
        needs_previous: Whether it must first find its place in the swarm's log, from the last certified step.
        views: How many of the swarm's views it knows.
        rereads_journal: Whether this member's own journal may still hold the next step.
    """

    origin: Head
    step: int
    needs_previous: bool
    views: int = 0
    rereads_journal: bool = True


class CommitteeMember:
    """Moves a job's head together with the other members. Everything that it needs after a crash is in its journal."""

    def __init__(self, bench: Workbench) -> None:
        self._bench = bench
        self._job_id = bench.job_id
        self._report = bench.report
        self._sources = bench.sources
        self._watch = bench.services.watch
        self._client = self._watch.client
        self._history = self._client.history
        self._certifier = Certifier(bench.terms, job_state(self._history, self._job_id).duration, time.monotonic())
        self._mover = HeadMover(bench, self._certifier)
        self._enrollment = Enrollment()
        self._position: _Position | None = None
        self._alarm = LossAlarm()
        self._replay_all_until = 0
        self._interrupted: set[int] = set()  # steps whose check did not finish
        self._unsent: asyncio.Queue[tuple[str, set[str]]] = asyncio.Queue()  # each file, with its culprits

    async def run(self) -> None:
        """Work until canceled."""
        bench = self._bench
        self._observe()
        serving = serve_journal(bench.services.host, bench.protocol, bench.journal, self._status, lambda _: True)
        with serving, self._mover.answering():
            async with asyncio.TaskGroup() as group:
                group.create_task(self._sources.watch(self._peers))
                group.create_task(self._keep_observing())
                group.create_task(self._follow())
                group.create_task(self._move_head())
                group.create_task(self._send_accusations())
                group.create_task(self._judge_accusations())

    async def audit_next_step(self, position: _Position) -> bool:
        """Fetch the next step, replay it with some probability, and certify or accuse it. False if nobody has it."""
        number = position.step
        # Follow: ask one source after another, since any of them may lie.
        async with contextlib.aclosing(self._offers(position)) as offers:
            async for source, offer in offers:
                try:
                    if position.needs_previous:
                        await self._locate(position, source, offer)
                        return True
                    # Replay: `Follower.check` verifies the signatures, and draws in private whether to recompute.
                    rate = self._replay_rate(number)
                    outcome = await self._check(number, source, offer, rate)
                except Exception as error:  # noqa: BLE001  a stranger's step must not stop this member's other duties
                    self._refuse(number, offer, error)
                    continue

                # Accuse, so that the others replay this step too. A restart then expels the culprits.
                if isinstance(outcome, Refuted):
                    self._accuse(number, outcome)
                    return True

                # Certify. Once a quorum has signed, the next round pays for the step's samples.
                position.step += 1
                position.views += len(offer.views)
                evaluation = outcome.step.evaluation
                if evaluation is not None and self._alarm.rings(evaluation) and rate < 1:
                    self._replay_uncertified(number)
                elif self._certifier.head.restarts == position.origin.restarts:
                    self._mover.mark_checked(outcome.step, outcome.state)
                return True
        return False

    # Following

    async def _follow(self) -> None:
        while True:
            try:
                if not await self._advance():
                    await self._watch.next_update()
            except FollowerLostError:
                self._position = None
            except CouldNotCheckError as error:
                self._report("input_missing", str(error))
                await self._watch.until_time(self._watch.now + RETRY_SECONDS)

    async def _advance(self) -> bool:
        """Audit one step, or return to the head if this member's log is not on it. Return whether that was progress."""
        position = self._position
        if not self._certifier.head.attempt:
            await self._bench.compute("the model", partial(sandboxed.prepare, self._bench.setting))
            return False
        if position is None or self._has_left_head(position):
            return await self._resume()
        if not self._certifier.may_check(position.step):
            return False
        if await self.audit_next_step(position):
            return True
        # If it is behind, the others have deleted that step, or it is on a rival branch.
        is_behind = position.step < self._certifier.head.step
        return is_behind and await self._resume()

    def _has_left_head(self, position: _Position) -> bool:
        head = self._certifier.head
        has_reached_it = position.step >= head.step
        return head.restarts != position.origin.restarts or (has_reached_it and not self._certifier.is_on_head)

    async def _resume(self) -> bool:
        """Continue from the state at the head; return False if it is not available now."""
        bench = self._bench
        head = self._certifier.head
        swarm = swarm_id(self._client, self._job_id, head.attempt)
        roster = Roster(self._enrollment.peers(head.roster), head.first_step)
        call = partial(sandboxed.resume, bench.setting, head.step, head.state, swarm, roster)
        if not await bench.compute("the state", call):
            has_state = await bench.download_state(head, lambda: self._certifier.head.restarts == head.restarts)
            if not has_state or not await bench.compute("the state", call):
                return False
        self._position = _Position(head, head.step, needs_previous=head.step > head.first_step)
        self._certifier.on_resumed(Checked(head.step, head.record, head.state))
        return True

    async def _offers(self, position: _Position) -> AsyncGenerator[tuple[str, OfferedStep], None]:
        """Yield each source's version of the step that `position` needs. This member's own journal comes first."""
        attempt = position.origin.attempt
        known_views = position.views
        wanted = position.step - 1 if position.needs_previous else position.step
        certified = position.origin.record if position.needs_previous else b""
        if position.rereads_journal:
            with contextlib.suppress(FileNotFoundError, InvalidStepError):
                views, entry = await asyncio.to_thread(self._bench.journal.read_step, attempt, wanted, known_views)
                yield "the journal", OfferedStep(attempt, views, entry, is_stored=True)
            position.rereads_journal = False  # it ends here, or continues on an abandoned branch

        async def fetch(peer: str) -> tuple[str, OfferedStep]:
            views, entry = await self._sources.read_step(peer, attempt, wanted, known_views, certified)
            return peer, OfferedStep(attempt, views, entry, is_stored=False)

        offers = self._sources.offers(
            has_it=lambda status: status.attempt == attempt and status.steps > wanted,
            fetch=fetch,
            patience=PATIENCE_SHARE * self._bench.terms.stall_seconds,
            is_wanted=lambda: self._certifier.head.attempt == attempt and self._position is position,
        )
        async with contextlib.aclosing(offers):
            async for each in offers:
                if self._position is position:
                    yield each

    def _refuse(self, number: int, offer: OfferedStep, error: Exception) -> None:
        """Handle a check that has raised, which convicts nobody. Raises `error` unless another source may help."""
        if isinstance(error, FollowerLostError):
            raise error
        if not offer.is_stored:
            self._report("step_refused", f"step {number} is not accepted: {error}", step=number)
            if not isinstance(error, InvalidStepError | CouldNotCheckError):
                self._position = None  # it may have stopped halfway through the step
        elif not isinstance(error, InvalidStepError):
            raise error  # this member may have signed for its own copy, so no stranger's may replace it

    async def _locate(self, position: _Position, source: str, offer: OfferedStep) -> None:
        call = partial(sandboxed.locate, self._bench.setting, offer, position.origin.record)
        await self._bench.compute(f"{source}'s step {position.step}", call)
        position.views = len(offer.views)
        position.needs_previous = False

    # Replaying

    def _replay_rate(self, number: int) -> float:
        """Return the probability with which to replay a step."""
        if number < self._certifier.head.step:  # this member is only catching up
            return 0.0
        if number < self._replay_all_until:
            return 1.0
        return self._bench.spec.audit_rate

    async def _check(self, number: int, source: str, offer: OfferedStep, rate: float) -> Passed | Refuted:
        """Run `Follower.check` in the job's sandbox."""
        if rate and number in self._interrupted:
            rate = 1.0  # with a new draw, a false step could escape by crashing its replay
        # The signers of a stored or certified step had stake when it was first checked.
        was_checked = offer.is_stored or number < self._certifier.head.step
        trainers = frozenset(self._enrollment.wallets) if was_checked else self._enrollment.liable()
        floor, keep = self._needed_states()
        call = partial(sandboxed.check, self._bench.setting, offer, trainers, rate, floor=floor, keep=keep)
        self._certifier.is_checking = True
        try:
            return await self._bench.compute(f"{source}'s step {number}", call)
        except CouldNotCheckError:
            self._interrupted.add(number)
            raise
        finally:
            self._certifier.is_checking = False

    def _needed_states(self) -> tuple[int, list[int]]:
        """Return the earliest step that the journal must reach, and the checkpoint of the latest round, if any."""
        floor = head_of(self._history, self._job_id, final=True).step
        rounds = self._watch.find(RoundOpened, job_id=self._job_id)
        if not rounds:
            return floor, []
        step = head_of(self._history, self._job_id, before=rounds[-1]).step
        is_settled = self._watch.find(RoundSettled, job_id=self._job_id, round=rounds[-1].round)
        if not is_settled and step not in self._bench.journal.states():
            floor = min(floor, step)
        return floor, [step]

    def _replay_uncertified(self, last: int) -> None:
        self._report("alarm", f"the held-out loss jumped at step {last}; replaying all uncertified steps")
        self._replay_all_until = last + 1
        self._position = None

    # Accusing

    def _accuse(self, number: int, false: Refuted) -> None:
        offences = {self._enrollment.wallets[peer]: offence.value for peer, offence in false.culprits.items()}
        self._unsent.put_nowait((false.evidence, set(offences)))
        self._certifier.on_convicted(offences)
        for wallet, offence in offences.items():
            self._report("convicted", f"step {number} is false: {wallet} {offence}", step=number, trainer=wallet)

    async def _send_accusations(self) -> None:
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

    async def _judge_accusations(self) -> None:
        """Replay each accusation as it appears, unless a final round has already judged it."""
        seen: set[tuple[int, str]] = set()
        async with asyncio.TaskGroup() as group:
            while True:
                for accused in open_accusations(self._history, self._job_id):
                    if (accused.number, accused.cid) not in seen:
                        seen.add((accused.number, accused.cid))
                        group.create_task(self._judge(accused))
                await self._watch.next_update()

    async def _judge(self, accused: Accused) -> None:
        while accused in open_accusations(self._history, self._job_id):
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

    # Observing the chain and the trainers

    async def _move_head(self) -> None:
        while True:
            await self._watch.next_update()
            self._observe()
            if self._watch.now < job_state(self._history, self._job_id).work_end:
                await self._mover.propose_if_due()

    async def _keep_observing(self) -> None:
        """Keep the certifier's view current, even while a transaction of `_move_head` is pending."""
        while True:
            await self._watch.next_update()
            self._observe()

    def _observe(self) -> None:
        self._enrollment = enrollment_of(self._client, self._job_id)
        self._mover.on_head(head_of(self._history, self._job_id))
        self._certifier.on_trainers(self._trainers(), time.monotonic())

    def _trainers(self) -> Trainers:
        active = self._enrollment.active()
        online = self._sources.statuses
        statuses = {wallet: online[peer] for peer, wallet in active.items() if peer in online}
        current = [status for status in statuses.values() if status.attempt == self._certifier.head.attempt]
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

    def _status(self) -> JournalStatus:
        if self._position is None:
            return JournalStatus()
        return JournalStatus(Activity.SERVING, self._position.origin.attempt, self._position.step)
