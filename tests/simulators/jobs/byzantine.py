"""The simulated trainers and validators that play each `Attack` and `Betrayal`."""

import math

import msgspec
import numpy as np

from harness.fake_keys import FakeKeys
from hydra_node.allreduce.core import commit_proof
from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.record import Commitment, Ranges, StepRecord
from hydra_node.allreduce.reduction import sum_messages
from hydra_node.allreduce.tensor.codec import hash_slice
from hydra_node.allreduce.tensor.vectors import Vector, raw, vector_digest
from hydra_node.chain.bindings.structs import Certificate, Launch
from hydra_node.protocol.jobs.certified_head import CertifiedHead
from tests.simulators.allreduce.invariants import BATCH, SIZE, gradient
from tests.simulators.jobs.arithmetic import INITIAL_STATE, State, step_record
from tests.simulators.jobs.chain import Accusation, Move
from tests.simulators.jobs.schedule import Attack, Betrayal
from tests.simulators.jobs.trainer import Session, Trainer
from tests.simulators.jobs.validator import Validator
from tests.simulators.jobs.world import Claim, StoredStep
from tests.support.allreduce.byzantine_members import false_sum


class ByzantineTrainer(Trainer):
    """Always claims to be training, so that only a stall can end its launch, and serves no state."""

    def claim(self) -> Claim:
        return Claim(self.head.launch, super().claim().steps, is_training=True)

    def serve_state(self, head: CertifiedHead) -> State | None:
        return None


class Silent(ByzantineTrainer):
    def _take_part(self, head: CertifiedHead) -> None:
        pass

    def claim(self) -> Claim:
        return Claim(self.head.launch, self.world.schedule.terms.steps, is_training=True)


class Idle(ByzantineTrainer):
    def _may_start(self, step: int) -> bool:
        return False


class Censor(ByzantineTrainer):
    def _is_banned(self, peer: str) -> bool:
        has_swarm = self.session is not None and self.session.member.log is not None
        return super()._is_banned(peer) or (has_swarm and peer in self.world.schedule.honest_trainers)


class Withholder(Censor):
    def serve_step(self, client: str, launch: int, step: int) -> StoredStep | None:
        is_favored = client == "validator1" and step % 3 == 0
        is_early = step < self.world.schedule.attacks_from
        return super().serve_step(client, launch, step) if is_favored or is_early else None


class FalseContributor(ByzantineTrainer):
    def _compute(self, state: State, ranges: Ranges) -> Vector:
        vector = super()._compute(state, ranges)
        return vector * np.float32(0.5) if state.step >= self.world.schedule.attacks_from else vector


class FalseSummer(ByzantineTrainer):
    def _take_part(self, head: CertifiedHead) -> None:
        self.member_class = false_sum(self.world.schedule.attacks_from)
        super()._take_part(head)


class Rival(ByzantineTrainer):
    """Keeps the swarm going, and signs a second branch of true steps with the keys of all Byzantine trainers.

    That branch passes a validator's checks if they are a majority of the view. One validator is not shown it.
    """

    def _has_left_branch(self, session: Session) -> bool:
        return False

    def _may_start(self, step: int) -> bool:
        """After the fork, keep the swarm behind the head, where its members cannot compare their branch with it."""
        return step <= self._fork or step < self.head.step - 2

    def claim(self) -> Claim:
        claim = super().claim()
        has_forked = (claim.launch, self._fork) in self.journal.steps
        return claim._replace(steps=self.world.schedule.terms.steps) if has_forked else claim

    @property
    def _fork(self) -> int:
        return max(self.head.first_step, self.world.schedule.attacks_from)

    def serve_step(self, client: str, launch: int, step: int) -> StoredStep | None:
        original = super().serve_step(client, launch, self._fork)
        if original is None or step < self._fork or client == "validator1":
            return super().serve_step(client, launch, step)
        template, entry = step_record(original.entry), original.entry
        states = {INITIAL_STATE.digest: INITIAL_STATE, **self.journal.states}
        state = states.get(template.state_digest)
        if state is None:
            return None
        while state.step <= step:
            entry = self._forge(template, state)
            state = state.after(entry.result)
            template = msgspec.structs.replace(
                template, height=template.height + 1, previous_digest=entry.commit_proof.digest
            )
        return StoredStep(original.views, entry)

    def _forge(self, template: StepRecord, state: State) -> Entry:
        """Return a true step at the place of `template`, all of which the first Byzantine member has computed."""
        accomplices = [peer for peer in template.members if peer not in self.world.schedule.honest_trainers]
        author = next(iter(accomplices), template.members[0])
        keys = FakeKeys(author if accomplices else self.name)
        ranges = ((state.step * BATCH, (state.step + 1) * BATCH),)
        vector = gradient(state.parameters, state.step, ranges)
        piece = hash_slice(vector, SIZE)
        incarnation = template.incarnations[template.members.index(author)]
        work = (incarnation, ranges, BATCH, SIZE, piece.digests)
        norm = math.sqrt(sum(piece.norms))
        commitment = Commitment(template.swarm, state.step, author, *work, state=state.digest, norm=norm)
        record = msgspec.structs.replace(
            template,
            step=state.step,
            state_digest=state.digest,
            ranges={author: ranges},
            contributors=(author,),
            samples=(BATCH,),
            norms=(norm,),
            clip_factors=(1.0,),
            attachments=(b"",),
            contribution_digests=(commitment.digest,),
            contribution_signatures=(keys.sign(commitment.message()),),
            owners=(author,),
            shares=(),
            result_digest=vector_digest(vector),
        )
        sum_signature = keys.sign(sum_messages(record, piece.digests)[author])
        record = msgspec.structs.replace(record, sum_signatures=(sum_signature,))
        digest = records.digest(record)
        ballot = commit_proof.ballot(record.swarm, record.view, record.height, record.attempt, digest)
        votes = {peer: FakeKeys(peer).sign(ballot) for peer in accomplices}
        proof = commit_proof.CommitProof(digest, record.height, record.view, record.attempt, votes)
        return Entry(record, proof, raw(vector))


class ByzantineValidator(Validator):
    """Checks nothing and serves nothing. In each poll it makes one hostile proposal or accusation."""

    def poll(self) -> None:
        world, head = self.world, self.world.chain.head
        self.certifier.on_head(head, world.now)
        trainers = list(world.schedule.trainers)
        honest = sorted(world.schedule.honest_trainers)
        accomplices = [name for name in trainers if name not in honest]
        victim = world.nodes.get(world.rng.choice(trainers))
        stored = victim.serve_step(self.name, head.launch, head.step) if victim is not None else None
        state = self.fetch_state(head)
        moves: list[Move] = [
            Launch(trainers, [], head.step),
            Launch(accomplices or honest[:1], [], head.step),
            Launch(accomplices or honest[:1], honest[-1:], head.step),
            Launch([world.rng.choice(trainers)], [], world.schedule.terms.steps),
        ]
        if stored is not None and state is not None:
            after = state.after(stored.entry.result)
            cid = world.chain.store_segment([stored.entry])
            moves.append(Certificate(after.step, stored.entry.commit_proof.digest, after.digest, cid))
            moves.append(Certificate(after.step, stored.entry.commit_proof.digest, state.digest, cid))
            if world.rng.random() < 0.1:
                world.chain.accusations.append(Accusation(world.rng.choice((state, after)), stored.entry))
        self._proposal = None
        self._propose(world.rng.choice(moves))

    def serve_state(self, head: CertifiedHead) -> State | None:
        return None


class SignsAnything(ByzantineValidator):
    def endorses(self, link: bytes, move: Move) -> bool:
        return True


class Refuses(ByzantineValidator):
    def endorses(self, link: bytes, move: Move) -> bool:
        self.online = frozenset(self.world.schedule.trainers)
        return False


TRAINERS: dict[Attack | None, type[Trainer]] = {
    None: Trainer,
    Attack.SILENT: Silent,
    Attack.IDLE: Idle,
    Attack.CENSOR: Censor,
    Attack.WITHHOLD: Withholder,
    Attack.RIVAL: Rival,
    Attack.FALSE_CONTRIBUTION: FalseContributor,
    Attack.FALSE_SUM: FalseSummer,
}
VALIDATORS: dict[Betrayal | None, type[Validator]] = {
    None: Validator,
    Betrayal.SIGNS_ANYTHING: SignsAnything,
    Betrayal.REFUSES: Refuses,
}
