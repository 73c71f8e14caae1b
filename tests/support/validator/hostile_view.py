"""One production trainer in a view whose other members send it arbitrary messages under their own keys."""

import asyncio
from collections import deque
from contextlib import ExitStack
from typing import Any, NamedTuple, Self

import numpy as np
from msgspec.structs import replace

from hydra_node.allreduce.core import commit_proof, record
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.commit_proof import IdentityKeys
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.policy import Roster
from hydra_node.allreduce.core.record import Commitment, MembershipView, Record, StepRecord, ViewRecord
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.reduction import sum_messages
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.codec import CODECS, hash_slice
from hydra_node.allreduce.tensor.vectors import Vector
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.state import InvalidStateError, TrainState
from hydra_node.compute.engine.workload import TrainingWorkload
from hydra_node.protocol.jobs.segments import SignedStep, check_signed
from hydra_node.runner.replay import ReplayVerdict, replay
from tests.support.validator.scripted_swarm import DATA, MEMBERS, PEERS, SWARM, program
from tests.support.validator.simulated_trainers import run_action

LOCAL_BATCH = 4
EMPTY = np.zeros(0, np.float32)


class Position(NamedTuple):
    """The end of a branch: its entries, and the serialized state after them."""

    log: tuple[Entry, ...]
    state: bytes

    @property
    def view(self) -> MembershipView:
        return next(each.record.next for each in reversed(self.log) if isinstance(each.record, ViewRecord))


class HostileView:
    """The attackers, who have a majority, and their `victim`. Use it as a context manager.

    `position` is where the attackers continue; assigning an earlier value forks the log. They vote in `attempt`.
    """

    def __init__(self) -> None:
        self._exit, self._now = ExitStack(), 0.0
        self._program = program(hidden=(5,), steps=100)
        self._keys = {str(each.peer_id): IdentityKeys(each) for each in MEMBERS[:2]}
        self.leader, _, self.victim = PEERS
        self._loop = self._exit.enter_context(asyncio.Runner())
        self.workload = self._exit.enter_context(TrainingWorkload(FlatModel.of(self._program), DATA, self.victim))
        self.workload.swarm = SWARM
        start = TrainState.initial(self._program)
        self.member = Member(
            Context(
                self.victim,
                1,
                SWARM,
                IdentityKeys(MEMBERS[2]),
                CollectiveOptions(),
                policy=Roster(PEERS),
                constraints=self.workload.constraints,
                state_digest=start.digest(),
            )
        )
        self._inbox: list[ev.Send] = []
        self._signed: list[tuple[Commitment, Vector]] = []
        self._states: dict[bytes, bytes] = {}  # all that the victim has had, by digest
        self.attempt = len(MEMBERS)
        genesis = record.genesis(SWARM, PEERS, (1, 1, 1), 0)
        self.position = Position((self._certified(genesis, 0, {}),), bytes(start.to_bytes()))
        self._feed(ev.Discovered(()))
        self.send(msg.Genesis(record=genesis))
        self.welcome()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._exit.close()

    def send(self, message: msg.Message, sender: str = "") -> None:
        body, payload = msg.encode(message, CODECS["fp32"])
        self._feed(ev.Received(sender or self.leader, msg.decode(body, bytearray(b"".join(payload)), CODECS["fp32"])))

    def welcome(self) -> None:
        self.send(msg.Welcome(entry=self.position.log[0]))

    def tick(self) -> None:
        """Let a second pass, with heartbeats of the attackers."""
        self._now += 1
        for peer in self._keys:
            self.send(self._status(record.digest(self.position.log[0].record), 1), peer)

    def lure_away(self) -> None:
        """Disconnect, advertise another swarm, and invite the victim to this one again."""
        for peer in self._keys:
            self._feed(ev.PeerDown(peer))
        self.send(self._status(b"another genesis", 2))
        self.welcome()

    def falsify(self) -> None:
        """Continue from a false state."""
        state = self._state()
        state.parameters[:] *= -3
        self.position = self.position._replace(state=bytes(state.to_bytes()))

    def request_gradient(self) -> None:
        state, fence = self._state(), self._fence()
        ranges = {self.victim: ((state.sampler_state.cursor, state.sampler_state.cursor + LOCAL_BATCH),)}
        plan: dict[str, Any] = {
            "step": state.step,
            "participants": (self.victim,),
            "owners": (self.leader,),
            "ranges": ranges,
        }
        self.send(msg.StepPlan(**fence, attempt=0, **plan))

    def certify(self, *, with_vote: bool = True, note: str = "") -> None:
        """Commit a step with the victim's latest gradient for it, if it is one of the attackers' state."""
        state, batch = self._state(), self._program.spec.global_batch
        usable = [each for each in self._signed if each[0].state == state.digest()]
        made, result = self._step_with(usable[-1:], state)
        state.apply(result, state.sampler_state.after(made.ranges, made.contributors, batch))
        self._append(replace(made, rejected={self.leader: note}), result, with_vote=with_vote)
        self.position = self.position._replace(state=bytes(state.to_bytes()))

    def accuse_everything(self) -> list[ReplayVerdict]:
        """Replay each contribution that the victim has signed, on the state that it names."""
        model, verdicts = FlatModel.of(self._program), []
        for commitment, vector in self._signed:
            state = TrainState.from_bytes(self._program, bytearray(self._states[commitment.state]))
            made, result = self._step_with([(commitment, vector)], state)
            made = replace(made, incarnations=(1, 1, commitment.incarnation))
            step = SignedStep.of(made, result)
            check_signed(step, {SWARM}, PEERS, model.size)
            verdicts.append(replay(model, DATA, state, step))
        return verdicts

    def _step_with(self, included: list[tuple[Commitment, Vector]], state: TrainState) -> tuple[StepRecord, Vector]:
        """Return a step with at most one contribution, whose sum the leader signs, and its result."""
        signed = [commitment for commitment, _ in included]
        result = included[0][1] if included else np.full_like(state.parameters, -0.0)
        made = StepRecord(
            **self._header() | {"step": state.step},
            members=PEERS,
            incarnations=self.position.view.incarnations,
            size=len(result),
            ranges={each.peer: each.ranges for each in signed},
            contributors=tuple(each.peer for each in signed),
            samples=tuple(each.samples for each in signed),
            clip_factors=(1.0,) * len(signed),
            contribution_digests=tuple(each.digest for each in signed),
            contribution_signatures=tuple(each.signature for each in signed),
            norms=tuple(each.norm for each in signed),
            attachments=tuple(each.attachment for each in signed),
            rejected={},
            owners=(self.leader,),
            state_digest=state.digest(),
            result_digest=vectors.vector_digest(result),
        )
        message = sum_messages(made, hash_slice(result, len(result)).digests)[self.leader]
        return replace(made, sum_signatures=(self._keys[self.leader].sign(message),)), result

    def change_view(self, incarnation: int = 1, *, note: str = "", with_vote: bool = True) -> None:
        """Certify a view that names this incarnation of the victim."""
        following = MembershipView(self.position.view.number + 1, PEERS, (1, 1, incarnation))
        self._append(ViewRecord(**self._header(), next=following, removed={"": note}), EMPTY, with_vote=with_vote)

    def _append(self, made: Record, result: Vector, *, with_vote: bool) -> None:
        fence = {**self._fence(), "attempt": self.attempt, "record": made}
        if with_vote:
            self.send(msg.Accept(**fence))
        if with_vote and isinstance(made, StepRecord):
            self.send(msg.StagedResult(**fence, payload=hash_slice(result, len(result))))
        cast = [each.signature for _, each in self._take(msg.RecordVote) if each.digest == record.digest(made)]
        entry = self._certified(made, self.attempt, {self.victim: cast[0]} if cast else {})
        self.position = self.position._replace(log=(*self.position.log, replace(entry, result=vectors.raw(result))))

    def _header(self) -> dict[str, Any]:
        position = {"step": self._state().step, "previous_digest": record.digest(self.position.log[-1].record)}
        return {"swarm": SWARM, "attempt": 0, **self._fence(), **position}

    def announce(self) -> None:
        """Send the victim the entries of the current branch from its height on."""
        log, height = self.position.log, self.member.log.height if self.member.log else 0
        self.send(msg.CommittedEntries(height=len(log), payload=msg.pack_entries(log[height:])))

    def work(self, steps: int = 1) -> None:
        """Behave correctly for some steps."""
        for _ in range(steps):
            self.request_gradient()
            self.certify()
            self.announce()

    def offer_conflicting_snapshots(self) -> None:
        self.send(msg.Behind(height=len(self.position.log) + 1))
        for donor, _ in self._take(msg.StateRequest):
            self._offer(donor, 100)
            self._offer(donor, 101)
        self._take(msg.ChunkRequest)

    def serve_snapshot(self, lineage: Position | None = None) -> None:
        """Answer the victim's request for a snapshot, if any. The proof may take its views from another `lineage`."""
        data = memoryview(self.position.state)
        for donor, _ in self._take(msg.StateRequest):
            self._offer(donor, len(data), lineage)
        while requests := self._take(msg.ChunkRequest):
            for donor, each in requests:
                self.send(msg.Chunk(step=each.step, start=each.start, payload=(data[each.start : each.stop],)), donor)

    def _state(self) -> TrainState:
        return TrainState.from_bytes(self._program, bytearray(self.position.state))

    def _fence(self) -> dict[str, Any]:
        return {"height": len(self.position.log), "view": self.position.view.number}

    def _status(self, genesis: bytes, height: int) -> msg.Status:
        return msg.Status(incarnation=1, genesis=genesis, height=height, view=1)

    def _certified(self, made: Record, attempt: int, votes: dict[str, bytes]) -> Entry:
        digest = record.digest(made)
        ballot = commit_proof.ballot(made.swarm, made.view, made.height, attempt, digest)
        votes = votes | {peer: keys.sign(ballot) for peer, keys in self._keys.items()}
        return Entry(made, commit_proof.CommitProof(digest, made.height, made.view, attempt, votes))

    def _offer(self, donor: str, size: int, lineage: Position | None = None) -> None:
        steps = [each for each in self.position.log if isinstance(each.record, StepRecord)]
        height = steps[-1].record.height if steps else 1
        views = [each for each in (lineage or self.position).log[:height] if isinstance(each.record, ViewRecord)]
        proof = [*views, *(Entry(each.record, each.commit_proof) for each in steps[-1:])]
        self.send(msg.StateOffer(step=len(steps), size=size, payload=msg.pack_entries(proof)), donor)

    def _take[M: msg.Message](self, kind: type[M]) -> list[tuple[str, M]]:
        taken: list[tuple[str, M]] = [(each.to, each.message) for each in self._inbox if isinstance(each.message, kind)]
        self._inbox = [each for each in self._inbox if not isinstance(each.message, kind)]
        return taken

    def _feed(self, event: ev.MemberEvent) -> None:
        events = deque([event])
        while events:
            self._now += 0.001
            for action in self.member.handle(events.popleft(), self._now):
                if isinstance(action, ev.Send):
                    self._inbox.append(action)
                    continue
                self._states[self.workload.training.digest()] = bytes(self.workload.training.to_bytes())
                try:
                    events.append(self._loop.run(run_action(self.workload, action)))
                except InvalidStateError:
                    events.append(ev.RestoreFailed())
        self._signed += [(each.commitment, np.array(each.payload.values)) for _, each in self._take(msg.Shard)]
