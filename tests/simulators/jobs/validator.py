"""A committee member: a real `Certifier` and `Backlog`, under the rules of `hydra_validator.audit.member`."""

from collections import Counter
from functools import partial

from hydra_node.allreduce.core.log import Entry, Log
from hydra_node.allreduce.core.policy import Roster
from hydra_node.allreduce.errors import CollectiveError
from hydra_node.chain.bindings.structs import Certificate, Launch
from hydra_node.protocol.jobs.certified_head import CertifiedHead
from hydra_validator.audit.backlog import Backlog, ReplaySampler
from hydra_validator.audit.certifier import Certifier, CheckedPosition, TrainerView
from hydra_validator.audit.replayer import work_of
from tests.simulators.jobs.arithmetic import VERIFIER, State, is_signed_for, replay, step_record
from tests.simulators.jobs.chain import Accusation, Move, swarm_id
from tests.simulators.jobs.world import POLL_SECONDS, Claim, Journal, Node, StoredStep, World

BLOCK_SECONDS = 0.3
TURN_SECONDS = 2.0
STEPS_PER_POLL = 2


class Validator(Node):
    """An honest member of the committee."""

    def __init__(self, world: World, name: str, journal: Journal) -> None:
        super().__init__(world, name, journal)
        schedule = world.schedule
        secret = f"{schedule.seed} {name}".encode()
        sampling = ReplaySampler(schedule.timing.spec, schedule.terms, 1 / len(schedule.validators), secret)
        self._backlog = Backlog(sampling, schedule.timing)
        for _, entry in journal.drawn.values():
            self._backlog.add(sampling.draw(work_of(step_record(entry))))
        self._spare_samples = 0.0
        self.certifier = Certifier(schedule.timing, self._backlog, world.now)
        self.online: frozenset[str] = frozenset()
        self._followed = CertifiedHead()  # the head at which it resumed
        self._state: State | None = None
        self._last: StoredStep | None = None
        self._checked: dict[int, Entry] = {}
        self._failures = Counter[str]()
        self._judged = 0
        self._due_at: float | None = None
        self._proposal: Move | None = None
        self._signers: set[str] = set()
        self._also_online: set[str] = set()

    def poll(self) -> None:
        self._replay()
        self._observe()
        self._judge_accusations()
        for _ in range(STEPS_PER_POLL):
            self._follow()
        self._move_head()

    def claim(self) -> Claim:
        return Claim() if self._state is None else Claim(self._followed.launch, self._state.step)

    def _observe(self) -> None:
        world, head = self.world, self.world.chain.head
        if head.link != self.certifier.head.link:
            self._due_at, self._proposal, self._also_online = None, None, set()
        self.certifier.on_head(head, world.now)
        active = {name: 0 for name in world.schedule.trainers if name not in head.expelled}
        claims = {node.name: node.claim() for node in world.reachable_from(self.name) if node.name in active}
        checked = self.claim().steps
        current = [claim for claim in claims.values() if claim.launch == head.launch]
        has_swarm = any(claim.is_training or claim.steps > checked for claim in current)
        self.online = frozenset(claims)
        self.certifier.is_closing = world.now >= world.schedule.stop_at
        self.certifier.on_trainers(TrainerView(active, self.online, has_swarm), world.now)

    # following

    def _follow(self) -> None:
        """Check the next step, or return to the head if this member's copy of the log is not on it."""
        head, state = self.certifier.head, self._state
        if not head.launch:
            return
        if state is None or self._has_left_head(state):
            self._resume(head)
        elif self.certifier.may_check(state.step):
            has_passed = self._check_next(state)
            if not has_passed and state.step < head.step:
                self._resume(head)

    def _has_left_head(self, state: State) -> bool:
        head = self.certifier.head
        has_reached_it = state.step >= head.step
        return head.restarts != self._followed.restarts or (has_reached_it and not self.certifier.is_on_head)

    def _resume(self, head: CertifiedHead) -> None:
        state = self.fetch_state(head)
        if state is not None:
            self._followed, self._state, self._last = head, state, None
            self._checked.clear()
            self.certifier.on_resumed(CheckedPosition(head.step, head.record, head.state))

    def _check_next(self, state: State) -> bool:
        """Fetch and check one step, first from this member's own journal; return whether it passed."""
        launch = self._followed.launch
        needs_previous = self._last is None and state.step > self._followed.first_step
        wanted = state.step - 1 if needs_previous else state.step
        source = self if (launch, wanted) in self.journal.steps else self._choose_source(launch, wanted)
        if source is None:
            return False
        stored = source.serve_step(self.name, launch, wanted)
        if stored is None:
            is_valid = False
        elif needs_previous:
            is_valid = stored.entry.commit_proof.digest == self._followed.record
        else:
            is_valid = self._continues_log(stored) and is_signed_for(state, stored.entry)
        if stored is None or not is_valid:
            self._failures[source.name] += 1
            self.journal.steps.pop((launch, wanted), None)
            return False
        if not needs_previous:
            self._apply(state, stored.entry)
        self._last = self.journal.steps[launch, wanted] = stored
        return True

    def _choose_source(self, launch: int, step: int) -> Node | None:
        claims = [(node, node.claim()) for node in self.world.reachable_from(self.name)]
        sources = [node for node, claim in claims if claim.launch == launch and claim.steps > step]
        self.world.rng.shuffle(sources)
        return min(sources, key=lambda node: self._failures[node.name], default=None)

    def _continues_log(self, stored: StoredStep) -> bool:
        head, last = self._followed, self._last
        proof = stored.views[:1] if last is None else (*last.views, last.entry)
        known_views = 1 if last is None else len(last.views)
        roster = Roster(head.roster, head.first_step)
        try:
            log = Log.from_proof(swarm_id(head.launch), VERIFIER, 0, proof, roster)
            for entry in (*stored.views[known_views:], stored.entry):
                log.append(entry)
        except CollectiveError:
            return False
        return True

    def _apply(self, state: State, entry: Entry) -> None:
        work = work_of(step_record(entry))
        if work.record not in self._backlog.records:
            self._backlog.add(self._backlog.sampling.draw(work))
            self.journal.drawn[work.record] = Accusation(state, entry)
        self._checked[state.step] = entry
        self._state = after = state.after(entry.result)
        self.journal.states[after.digest] = after
        self.certifier.on_checked(work, after.digest, self.world.now)

    def _replay(self) -> None:
        """Finish the replays for which there was time since the last poll."""
        world, backlog = self.world, self._backlog
        self._spare_samples += POLL_SECONDS * world.schedule.timing.samples_per_s
        while (drawn := backlog.next_replay()) and drawn.samples <= self._spare_samples:
            self._spare_samples -= drawn.samples
            saved = self.journal.drawn[drawn.record]
            culprits = {peer for peer in replay(*saved) if drawn.peer in {None, peer}}
            if culprits:
                self._convict(culprits)
                world.after(BLOCK_SECONDS, partial(world.chain.accusations.append, saved))
            backlog.finish(drawn, culprits)
        if not backlog.replays:
            self._spare_samples = 0.0
        self.journal.drawn = {each.record: self.journal.drawn[each.record] for each in backlog.replays}

    # accusations

    def _judge_accusations(self) -> None:
        accusations = self.world.chain.accusations
        for state, entry in accusations[self._judged :]:
            if is_signed_for(state, entry):
                self._convict(replay(state, entry))
        self._judged = len(accusations)

    def _convict(self, culprits: set[str]) -> None:
        if honest := culprits & self.world.schedule.honest_trainers:
            self.world.fail(f"{self.name} convicted {sorted(honest)}")
        self.certifier.on_convicted(culprits)

    # moving the head

    def _move_head(self) -> None:
        """Propose whatever is due, after the members whose turn comes first."""
        certifier, now = self.certifier, self.world.now
        move: Move | None = certifier.launch_to_start(now, self._also_online)
        if move is None:
            step = certifier.step_to_certify(now)
            move = None if step is None else self._draft(step)
        if move is None:
            self._due_at = None
            return
        if self._due_at is None:
            self._due_at = now + self._turn_seconds()
        if now >= self._due_at:
            self._propose(move)

    def _turn_seconds(self) -> float:
        head, schedule = self.certifier.head, self.world.schedule
        members = list(schedule.validators)
        rank = (members.index(self.name) + len(head.restarts) + len(head.certifications)) % len(members)
        return min(rank * TURN_SECONDS, schedule.timing.patience * rank / (rank + 2))

    def _propose(self, move: Move) -> None:
        world, link = self.world, self.certifier.head.link
        if move != self._proposal:
            self._proposal, self._signers = move, {self.name}
        for node in world.reachable_from(self.name):
            if isinstance(node, Validator) and node.name not in self._signers:
                if node.endorses(link, move):
                    self._signers.add(node.name)
                else:
                    self._also_online |= node.online
        if len(self._signers) >= world.chain.quorum:
            world.after(BLOCK_SECONDS, partial(world.chain.move, link, move, frozenset(self._signers)))

    def endorses(self, link: bytes, move: Move) -> bool:
        """Return whether this member signs another one's proposal."""
        if link != self.certifier.head.link:
            return False
        if isinstance(move, Launch):
            return self.certifier.endorses(move, self.world.now)
        return move == self._draft(move.step)

    def _draft(self, step: int) -> Certificate | None:
        position = self.certifier.certifiable(step)
        if position is None:
            return None
        steps = [self._checked[number] for number in range(self.certifier.head.step, step)]
        return Certificate(step, position.record, position.state, self.world.chain.store_segment(steps))
