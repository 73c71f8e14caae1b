"""What a committee member does while a training job runs: follow its steps, replay some, and certify or accuse them.

To *follow* is to fetch each step, check its signatures and apply it. To *replay* is to recompute a gradient. To
*certify* is to sign on chain that steps are to be paid, and the last certified step with its digests is the *certified
head*.

A member that has lost track needs only the state at the certified head to go on. But cheats can make it lose track, by
forcing a restart while it is behind, or by showing it a rival branch. The steps in between are paid, so `MissedSteps`
draws replays from them too.
"""

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from functools import partial

from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.policy import Roster
from hydra_node.allreduce.core.record import StepRecord
from hydra_node.chain.bindings.events import Accused, RoundOpened, RoundSettled, TrainerJoined
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.errors import HydraError
from hydra_node.events import Notice
from hydra_node.protocol.access import may_read_rows
from hydra_node.protocol.jobs.accusation_outcome import open_accusations
from hydra_node.protocol.jobs.certified_head import LEAD_SEGMENTS, Certification, CertifiedHead, certified_head_of
from hydra_node.protocol.jobs.job_files import swarm_id
from hydra_node.protocol.jobs.registration import JoinedTrainers, committee_peers, enrollment_of, seconds_left
from hydra_node.protocol.jobs.seats import candidates
from hydra_node.protocol.jobs.segments import InvalidStepError, SignedStep, check_signed
from hydra_node.runner.journal import (
    JournalStatus,
    PeerActivity,
    UnavailableError,
    max_step_file_bytes,
    parse_entry,
    serve_journal,
    step_file,
)
from hydra_node.system.sandbox.process import SandboxFailedError
from hydra_validator.audit import sandboxed
from hydra_validator.audit.backlog import Backlog, ReplaySampler
from hydra_validator.audit.certifier import Certifier, CheckedPosition, TrainerView
from hydra_validator.audit.draining import FinalClaims
from hydra_validator.audit.job_resources import JobResources
from hydra_validator.audit.moves import MoveProposer
from hydra_validator.audit.replayer import RETRY_SECONDS, Replayer, work_of
from hydra_validator.audit.sandboxed import AppliedStep, FollowerLostError, OfferedStep, Refutation
from hydra_validator.audit.seating import Lottery, SeatAllocator, SeatView, applicants_to_poll
from hydra_validator.audit.timing import AuditTiming
from hydra_validator.events import ValidatorTopic


class MissedSteps:
    """Spot-checks the training steps that other committee members certified without this validator having seen them.

    A validator recomputes a random sample of the steps that it sees. Without this class, a cheat could escape that by
    making the validator skip steps. Only the steps after the certified step that `head` names are tracked.

    Attributes:
        step: The number of certified steps that have already been sampled. The validator's checkpoints and steps on
            disk must suffice to rebuild the training state after that many steps.
    """

    def __init__(self, resources: JobResources, backlog: Backlog, replayer: Replayer, head: CertifiedHead) -> None:
        self.step = head.step
        self._state = head.state
        self._resources = resources
        self._backlog = backlog
        self._replayer = replayer
        self._followed: dict[int, bytes] = {}  # the digest of each later record, by the number of steps up to it

    def on_checked(self, step: int, record: bytes) -> None:
        """Record that this validator has checked a training step itself, and has chosen what to recompute of it.

        If exactly this step is certified later, it does not count as missed.

        Args:
            step: The zero-based number of the step.
            record: The digest of the step's signed record.
        """
        self._followed[step + 1] = record

    def on_head(self, head: CertifiedHead) -> None:
        """Advance `step` past the newly certified steps, up to `head`, that this validator has checked itself.

        The validator has already sampled those steps for recomputation, so `draw_up_to` need not fetch them.
        """
        for certification in self._later(head):
            certificate = certification.certificate
            if self._followed.get(certificate.step) == certificate.record:
                self._move_to(certificate.step, certificate.state)

    async def draw_up_to(self, head: CertifiedHead) -> None:
        """Fetch the certified steps up to `head` that this validator has missed, and queue a random sample for replay.

        If no peer has a step any more, this tells the operator and gives up on the rest.
        """
        resources = self._resources
        self.on_head(head)
        missed = self._later(head)
        try:
            # At a rate of 1, the signers have replayed them.
            if missed and 0 < self._backlog.sampling.spec.audit_rate < 1:
                call = partial(sandboxed.rewind, resources.settings, self.step, self._state)
                await resources.follow("the state", call)
                for certification in missed:
                    await self._draw_from_segment(certification)
        except HydraError as error:
            resources.report(Notice(f"could not sample all of the steps {self.step:,} to {head.step - 1:,}: {error}"))
        self._move_to(head.step, head.state)

    async def _draw_from_segment(self, certification: Certification) -> None:
        resources = self._resources
        client = resources.services.watch.client
        swarm = swarm_id(client, resources.job_id, certification.launch)
        trainers = enrollment_of(client, resources.job_id).wallets
        for step in await resources.segment(certification) or ():
            # Accusing an unsigned step, which a captured committee could certify, would cost this member its bond.
            await asyncio.to_thread(check_signed, step, {swarm}, trainers, resources.spec.parameters)
            await self._draw_from(step)

    async def _draw_from(self, step: SignedStep) -> None:
        resources = self._resources
        work = work_of(step.record)
        while self._backlog.is_full:
            await resources.services.watch.next_update()
        is_new = self._followed.get(work.step + 1) != work.record
        replays = self._replayer.draw(work) if is_new else []
        save_as = str(self._replayer.file_of(work.record)) if replays else ""

        async def fetch(peer: str) -> Entry:
            data = await resources.sources.read(peer, step_file(work.step), max_step_file_bytes(resources.spec))
            return await asyncio.to_thread(parse_entry, data)

        offers = resources.sources.step_offers(lambda status: status.steps > work.step, fetch)
        async with contextlib.aclosing(offers):
            async for entry in offers:
                with contextlib.suppress(InvalidStepError):  # another source may have the certified one
                    call = partial(sandboxed.apply_certified, resources.settings, step, entry, save_as)
                    await resources.follow(f"the certified step {work.step}", call)
                    self._replayer.add(replays)
                    return
        raise UnavailableError(f"no peer has step {work.step:,} any more")

    def _later(self, head: CertifiedHead) -> list[Certification]:
        return [each for each in head.certifications if each.first_step >= self.step]

    def _move_to(self, step: int, state: bytes) -> None:
        self.step = step
        self._state = state
        self._followed = {number: record for number, record in self._followed.items() if number > step}


@dataclass
class _Position:
    """Where the `Follower` in the sandbox stands.

    Attributes:
        origin: The certified head from which it has resumed.
        step: The next step to check.
        needs_previous: Whether it must first find its place in the swarm's log, from the last certified step.
        views: How many changes of the swarm's membership it knows.
        rereads_journal: Whether this member's own journal may still hold the next step.
    """

    origin: CertifiedHead
    step: int
    needs_previous: bool
    views: int = 0
    rereads_journal: bool = True


class CommitteeMember:
    """One validator's audit of a running training job, together with the other members of the job's committee.

    It checks each step, recomputes a random sample of the gradients, and accuses trainers whose gradients are false. It
    also signs the committee's decisions: which steps are certified for pay, which trainers get a seat in the job, and
    when the swarm restarts. Everything that it needs after a crash is on its disk.
    """

    def __init__(self, resources: JobResources, sampling: ReplaySampler, timing: AuditTiming) -> None:
        self._resources = resources
        self._job_id = resources.job_id
        self._report = resources.report
        self._sources = resources.sources
        self._watch = resources.services.watch
        self._client = self._watch.client
        self._history = self._client.history
        self._head = partial(certified_head_of, self._history, self._job_id)
        self._backlog = Backlog(sampling, timing)
        self._certifier = Certifier(timing, self._backlog, time.monotonic())
        self._certifier.is_loading = bool(self._head().launch)
        self._replayer = Replayer(resources, self._backlog, self._certifier.on_convicted)
        self._missed = MissedSteps(resources, self._backlog, self._replayer, self._head())
        self._seats = SeatAllocator(timing, time.monotonic())
        self._mover = MoveProposer(resources, self._certifier, self._seats)
        self._candidates: dict[str, str] = {}
        self._enrollment = JoinedTrainers()
        self._lottery = Lottery()
        self._position: _Position | None = None
        self._lead_steps = LEAD_SEGMENTS * timing.segment_steps
        self._final_claims = FinalClaims(self._lead_steps)
        self._refusals = deque[str](maxlen=64)  # the latest that were reported

    @property
    def has_finished(self) -> bool:
        """Whether this member has drawn replays from every certified step that it can get, and has finished them."""
        has_followed = self._missed.step >= self._head().step
        return has_followed and self._replayer.is_idle

    @property
    def is_drained(self) -> bool:
        """Whether the trainers have had to stop, and nothing of their work is left to check, certify or replay."""
        position, certifier = self._position, self._certifier
        if position is None or position.rereads_journal or not (certifier.is_closing and certifier.is_all_certified):
            return False
        head = certifier.head
        return self.has_finished and self._final_claims.end_at(head.launch, head.step, self._enrollment)

    @property
    def evidence(self) -> set[str]:
        """The CIDs of the files that prove the false steps that this member has found, until they are decided."""
        return self._replayer.evidence

    async def run(self) -> None:
        """Audit the job and take part in the committee's decisions, until canceled."""
        resources = self._resources
        await self._replayer.restore()
        self._observe()
        # A step's update can reveal the rows from which it was computed.
        admits = partial(may_read_rows, resources.services.host, self._client, self._job_id)
        serving = serve_journal(resources.services.host, resources.protocol, resources.journal, self._status, admits)
        with serving, self._mover.answering():
            async with asyncio.TaskGroup() as group:
                group.create_task(self._sources.watch(self._peers, self._applicants))
                group.create_task(self._keep_observing())
                group.create_task(self._draw_lots())
                group.create_task(self._move_head())
                group.create_task(self._judge_accusations())
                # These two keep a sandbox each, 500 MB even for a tiny model, and the first trainer may take days.
                await self._watch.until(lambda: self._history.latest(TrainerJoined, job_id=self._job_id))
                group.create_task(self._follow())
                group.create_task(self._replayer.run())

    async def audit_next_step(self, position: _Position) -> bool:
        """Fetch and check the next training step, draw the parts of it to recompute, and agree to certify it.

        Args:
            position: How far this member has followed the job. It is advanced.

        Returns:
            Whether there was progress. There is none if no peer has a valid step, or if the step is provably false.
        """
        number = position.step
        # Follow: ask one source after another, since any of them may lie.
        async with contextlib.aclosing(self._offers(position)) as offers:
            async for source, offer in offers:
                try:
                    if position.needs_previous:
                        await self._locate(position, source, offer)
                        return True
                    record = offer.entry.record
                    if not isinstance(record, StepRecord):
                        raise InvalidStepError("a peer sent a view in place of a step")
                    # Draw in private. The record is already signed, so a trainer cannot react.
                    work = work_of(record)
                    replays = self._replayer.draw(work)
                    save_as = str(self._replayer.file_of(work.record)) if replays else ""
                    outcome = await self._check(number, source, offer, save_as)
                except Exception as error:  # noqa: BLE001  a stranger's step must not stop this member's other duties
                    self._refuse(number, offer, error)
                    continue

                if isinstance(outcome, Refutation):
                    self._replayer.accuse(number, work.record, outcome)
                    return False

                # Replay in the background. A false step is accused there, whether or not it is certified by then.
                self._replayer.add(replays)
                self._missed.on_checked(number, work.record)
                self._seats.excuse(wallet for peer, wallet in self._enrollment.wallets.items() if peer in work.samples)

                # Certify. Once a quorum has signed, the next round pays for the step's samples.
                position.step += 1
                position.views += len(offer.views)
                if self._certifier.head.restarts == position.origin.restarts:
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
            except SandboxFailedError as error:
                self._report(Notice(str(error)))
                await self._watch.until_time(self._watch.now + RETRY_SECONDS)

    async def _advance(self) -> bool:
        """Audit one step, or resume from the certified head if this member has left it. Return whether that was
        progress.
        """
        position = self._position
        self._missed.on_head(self._certifier.head)
        if not self._certifier.head.launch:
            await self._resources.follow("the inputs", partial(sandboxed.prepare, self._resources.settings))
            return False
        if position is None or self._has_left_head(position):
            return await self._resume()
        if not self._certifier.may_check(position.step):
            return False
        if await self.audit_next_step(position):
            return True
        # If this member is behind the certified head, the others have deleted that step, or it is on a rival branch.
        is_behind = position.step < self._certifier.head.step
        return is_behind and await self._resume()

    def _has_left_head(self, position: _Position) -> bool:
        head = self._certifier.head
        has_reached_it = position.step >= head.step
        return head.restarts != position.origin.restarts or (has_reached_it and not self._certifier.is_on_head)

    async def _resume(self) -> bool:
        """Continue from the state at the certified head. Return False if that state is not available now."""
        resources = self._resources
        head = self._certifier.head
        try:
            await self._missed.draw_up_to(head)
            swarm = swarm_id(self._client, self._job_id, head.launch)
            roster = Roster(self._enrollment.peers(head.roster), head.first_step)
            call = partial(sandboxed.resume, resources.settings, head.step, head.state, swarm, roster)
            is_rebuilt = await resources.follow("the state", call)
        finally:
            self._certifier.is_loading = False  # once only, and not for a download, which others could drag out
        if not is_rebuilt:
            has_state = await resources.download_state(head, lambda: self._certifier.head.restarts == head.restarts)
            if not has_state or not await resources.follow("the state", call):
                return False
        self._position = _Position(head, head.step, needs_previous=head.step > head.first_step)
        self._certifier.on_resumed(CheckedPosition(head.step, head.record, head.state))
        return True

    async def _offers(self, position: _Position) -> AsyncGenerator[tuple[str, OfferedStep]]:
        """Yield each source's version of the step that `position` needs. This member's own journal comes first."""
        launch = position.origin.launch
        known_views = position.views
        wanted = position.step - 1 if position.needs_previous else position.step
        certified = position.origin.record if position.needs_previous else b""
        if position.rereads_journal:
            with contextlib.suppress(FileNotFoundError, InvalidStepError):
                views, entry = await asyncio.to_thread(self._resources.journal.read_step, launch, wanted, known_views)
                yield "the journal", OfferedStep(launch, views, entry, is_stored=True)
            position.rereads_journal = False  # it ends here, or continues on an abandoned branch

        async def fetch(peer: str) -> tuple[str, OfferedStep]:
            views, entry = await self._sources.read_step(peer, launch, wanted, known_views, certified)
            return peer, OfferedStep(launch, views, entry, is_stored=False)

        offers = self._sources.step_offers(
            has_it=lambda status: status.launch == launch and status.steps > wanted,
            fetch=fetch,
            is_wanted=lambda: self._certifier.head.launch == launch and self._position is position,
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
            text = f"step {number} is not accepted: {error}"
            if text not in self._refusals:  # on a full disk, the same step fails again and again
                self._refusals.append(text)
                self._report(Notice(text, ValidatorTopic.STEP_REFUSED))
            if not isinstance(error, InvalidStepError | SandboxFailedError):
                self._position = None  # it may have stopped halfway through the step
        elif not isinstance(error, InvalidStepError):
            raise error  # this member may have signed for its own copy, so no stranger's may replace it

    async def _locate(self, position: _Position, source: str, offer: OfferedStep) -> None:
        call = partial(sandboxed.locate, self._resources.settings, offer, position.origin.record)
        await self._resources.follow(f"{source}'s step {position.step}", call)
        position.views = len(offer.views)
        position.needs_previous = False

    async def _check(self, number: int, source: str, offer: OfferedStep, save_as: str) -> AppliedStep | Refutation:
        """Run `Follower.check` in the job's sandbox."""
        # The signers of a stored or certified step had stake when it was first checked.
        was_checked = offer.is_stored or number < self._certifier.head.step
        enrollment = self._enrollment
        trainers = frozenset(enrollment.wallets) if was_checked else enrollment.workers_of(number, self._lead_steps)
        floor, keep = self._needed_states()
        call = partial(sandboxed.check, self._resources.settings, offer, trainers, save_as, floor=floor, keep=keep)
        self._certifier.is_checking = True
        try:
            return await self._resources.follow(f"{source}'s step {number}", call)
        finally:
            self._certifier.is_checking = False

    def _needed_states(self) -> tuple[int, list[int]]:
        """Return the earliest step whose state the journal must be able to rebuild, and the steps whose checkpoints to
        keep.
        """
        floor = min(self._missed.step, self._head(final=True).step)
        rounds = self._watch.find(RoundOpened, job_id=self._job_id)
        if not rounds:
            return floor, []
        step = self._head(before=rounds[-1]).step
        is_settled = self._watch.find(RoundSettled, job_id=self._job_id, round=rounds[-1].round)
        if not is_settled and step not in self._resources.journal.states():
            floor = min(floor, step)
        return floor, [step]

    # Judging

    async def _judge_accusations(self) -> None:
        """Replay each accusation as it appears, unless a final round has already judged it."""
        seen: set[Accused] = set()
        async with asyncio.TaskGroup() as group:
            while True:
                for accused in open_accusations(self._history, self._job_id):
                    if accused not in seen:
                        seen.add(accused)
                        group.create_task(self._judge(accused))
                await self._watch.next_update()

    async def _judge(self, accused: Accused) -> None:
        while accused in open_accusations(self._history, self._job_id):
            try:
                judgment = await self._resources.judgment(accused, in_vote=False)
            except Exception as error:  # noqa: BLE001  a stranger's file must not stop this member's other duties
                self._report(Notice(f"could not check accusation {accused.number}: {error}"))
                if self._resources.is_postponed(accused):
                    await self._watch.until(lambda: self._resources.has_judged(accused))
                await self._watch.until_time(self._watch.now + RETRY_SECONDS)
                continue
            self._certifier.on_convicted(judgment.culprits)
            self._replayer.accused.update(judgment.culprits)
            outcome = f"convicts {', '.join(judgment.culprits)}" if judgment.culprits else "proves nothing"
            self._report(Notice(f"accusation {accused.number} {outcome}", ValidatorTopic.JUDGED))
            return

    # Observing the chain and the trainers

    async def _move_head(self) -> None:
        while True:
            await self._watch.next_update()
            self._observe()
            if self._watch.now < job_state(self._history, self._job_id).work_end:
                await self._mover.propose_if_due()

    async def _draw_lots(self) -> None:
        while True:
            try:
                await self._lottery.draw(self._enrollment, self._watch.seed_after)
            except HydraError as error:
                self._report(Notice(f"could not draw a trainer's lot: {error}"))
                await self._watch.until_time(self._watch.now + RETRY_SECONDS)
            await self._watch.next_update()

    async def _keep_observing(self) -> None:
        """Keep the certifier's view current, even while a transaction of `_move_head` is pending."""
        was_drained = False
        while True:
            await self._watch.next_update()
            self._observe()
            if not was_drained and self.is_drained:
                was_drained = True
                self._report(Notice("", ValidatorTopic.DRAINED))  # on which a host ends a canceled job's notice

    def _observe(self) -> None:
        # The certified head is read first. If a seating arrives in between, the outdated part is then its link
        # to the previous move, so no move that rests on the mixed view can get on chain.
        self._mover.on_head(self._head())
        self._enrollment = enrollment_of(self._client, self._job_id)
        self._candidates = candidates(self._history, self._enrollment, self._certifier.timing.terms.stake)
        self._certifier.is_closing = not seconds_left(job_state(self._history, self._job_id), self._watch.now)
        if self._certifier.is_closing:
            self._final_claims.on_statuses(self._sources.statuses)
        self._backlog.is_judging = self._resources.is_judging
        self._certifier.on_trainers(self._trainers(), time.monotonic())
        self._seats.observe(self._seat_view(), time.monotonic())
        if not self._watch.is_connected:  # this member is probably the one that is offline
            self._seats.excuse(self._enrollment.seated_in)

    def _seat_view(self) -> SeatView:
        enrollment = self._enrollment
        waiting = set(self._candidates.values())
        return SeatView(
            head=self._certifier.head,
            seated={wallet: enrollment.seated_in[wallet] for wallet in enrollment.active().values()},
            waiting=[wallet for wallet in self._lottery.order(enrollment) if wallet in waiting],
            online=self._certifier.trainers.online,
            offers=enrollment.offers,
            is_drawing=self._certifier.trainers.is_drawing,
            is_closing=self._certifier.is_closing,
        )

    def _trainers(self) -> TrainerView:
        active = self._enrollment.active()
        online = self._sources.statuses
        statuses = {wallet: online[peer] for peer, wallet in (active | self._candidates).items() if peer in online}
        seated = [wallet for wallet in self._lottery.order(self._enrollment) if wallet in active.values()]
        ready = {wallet for wallet, each in statuses.items() if each.activity is not PeerActivity.SERVING}
        # A trainer that has only applied can take a seat. It cannot found a swarm before it has fetched the samples.
        ready -= {wallet for wallet in ready.intersection(seated) if statuses[wallet].activity is PeerActivity.APPLYING}
        # A trainer without a seat must not delay a restart by claiming that it has a swarm.
        claims = [online[peer] for peer in active if peer in online]
        current = [status for status in claims if status.launch == self._certifier.head.launch]
        checked = self._status().steps
        closes_at = job_state(self._history, self._job_id).started_at + self._certifier.timing.application_seconds
        return TrainerView(
            active={wallet: self._enrollment.seated_in[wallet] for wallet in seated},
            online=frozenset(ready),
            has_swarm=any(each.activity is PeerActivity.TRAINING or each.steps > checked for each in current),
            slashed=self._enrollment.slashed,
            is_drawing=self._lottery.is_drawing(self._enrollment, closes_at, self._watch.now),
        )

    def _peers(self) -> frozenset[str]:
        trainers = self._enrollment.liable()
        return trainers.union(committee_peers(self._client, self._job_id).values())

    def _applicants(self) -> set[str]:
        """Return the peers of the trainers without a seat to poll now. Those whose lot is not drawn yet come last."""
        enrollment = self._enrollment
        order = sorted(self._lottery.order(enrollment), key=lambda wallet: enrollment.offers.get(wallet, 0))
        places = {wallet: place for place, wallet in enumerate(order)}
        queue = sorted(self._candidates, key=lambda peer: places.get(self._candidates[peer], len(places)))
        online = {peer for peer, each in self._sources.statuses.items() if each.activity is not PeerActivity.SERVING}
        return applicants_to_poll(queue, online, self._certifier.timing.terms.seats, time.time())

    def _status(self) -> JournalStatus:
        if self._position is None:
            return JournalStatus()
        return JournalStatus(PeerActivity.SERVING, self._position.origin.launch, self._position.step)
