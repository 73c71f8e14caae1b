"""One production trainer in a view whose other members send it arbitrary messages under their own keys."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple, Self, TypeVar

import numpy as np
from msgspec.structs import replace

from hydra_node.collective.member import Member
from hydra_node.collective.options import Options
from hydra_node.collective.protocol import certificate, record
from hydra_node.collective.protocol import events as ev
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.keys import IdentityKeys
from hydra_node.collective.protocol.log import Entry
from hydra_node.collective.protocol.record import Commitment, Record, StepRecord
from hydra_node.collective.protocol.ruling import Ruling
from hydra_node.collective.tensor import vectors
from hydra_node.collective.tensor.codec import CODECS
from hydra_node.collective.tensor.piece import measure
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.state import InvalidStateError, TrainState
from hydra_node.training.engine.workload import TrainingWorkload
from hydra_node.training.journal.journal import Journal, JournalEntry, JournalView, read_segment
from hydra_node.training.tasks.registry import load_task
from tests.support.validator.audit_rounds import DAY, Audits
from tests.support.validator.simulated_trainers import run_action
from tests.support.validator.training_round import Posted, Swarm, Vector, files_of, identities, samples, spec

M = TypeVar("M", bound=msg.Message)
LOCAL_BATCH = 4


class Position(NamedTuple):
    """The end of a branch: its entries, and the serialized state after them."""

    log: tuple[Entry, ...]
    state: bytes


class HostileView:
    """The attackers, who have a majority, and their `victim`. Use it as a context manager.

    `position` is where the attackers continue; assigning an earlier value forks the log.
    """

    def __init__(self, folder: Path) -> None:
        self._exit, self._now = ExitStack(), 0.0
        job, data, members = spec(steps=100, round_steps=50), samples(), identities(3)
        self._swarm = Swarm(job, data, members)
        self._keys = {str(each.peer_id): IdentityKeys(each) for each in members[:2]}
        self.leader, _, self.victim = self._swarm.peers
        self._loop = self._exit.enter_context(asyncio.Runner())
        self._journal = self._exit.enter_context(Journal(folder / "journal"))
        self.workload = self._exit.enter_context(
            TrainingWorkload(load_task(job), data, self.victim, journal=self._journal)
        )
        ruling, keys = Ruling(anchor=frozenset(self._swarm.peers)), IdentityKeys(members[2])
        self.member = member = Member(
            self.victim, 1, self._swarm.swarm, keys, Options(), get_ruling=lambda: ruling,
            constraints=self.workload.constraints,
        )  # fmt: skip
        self.workload.lineage = lambda: tuple(member.log.lineage) if member.log else ()
        self._inbox: list[ev.Send] = []
        self._signed: list[tuple[Commitment, Vector]] = []
        self._made: list[Position] = []
        genesis = record.genesis(self._swarm.swarm, self._swarm.peers, (1, 1, 1), 0)
        start = TrainState.start(job, FlatModel(load_task(job)))
        self.position = Position((self._certified(genesis, 0, {}),), bytes(start.to_bytes()))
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
        plan = {"step": state.step, "participants": (self.victim,), "owners": (self.leader,), "ranges": ranges}
        self.send(msg.Plan(**fence, attempt=0, **plan))  # type: ignore[arg-type]
        self._signed += [(each.commitment, np.array(each.payload.values)) for _, each in self._take(msg.Shard)]

    def certify(self, *, with_vote: bool = True, omitting: bool = False, note: str = "") -> None:
        """Certify a step with the victim's latest gradient for it, if any, and ask for the victim's vote."""
        state, log, attempt = self._state(), self.position.log, len(self._swarm.peers)
        pending, batch = state.sampler_state.is_pending, self._swarm.job.global_batch
        usable = [each for each in self._signed if each[0].step == state.step and pending(each[0].ranges, batch)]
        included = [] if omitting else usable[-1:]
        signed = [commitment for commitment, _ in included]
        result = included[0][1] if included else np.zeros_like(state.parameters)
        made = StepRecord(
            swarm=self._swarm.swarm, height=len(log), view=1, attempt=0, step=state.step, members=self._swarm.peers,
            incarnations=(1, 1, 1), ranges={each.peer: each.ranges for each in signed}, size=len(result),
            contributors=tuple(each.peer for each in signed), samples=tuple(each.samples for each in signed),
            clip_factors=(1.0,) * len(signed), contribution_digests=tuple(each.digest for each in signed),
            contribution_signatures=tuple(each.signature for each in signed), rejected={self.leader: note},
            owners=(self.leader,), state_digest=state.digest(), previous_digest=record.digest(log[-1].record),
            result_digest=vectors.vector_digest(result),
        )  # fmt: skip
        if with_vote:
            fence = {**self._fence(), "attempt": attempt, "record": made}
            self.send(msg.Accept(**fence))  # type: ignore[arg-type]
            self.send(msg.Value(**fence, payload=measure(result, len(result))))  # type: ignore[arg-type]
        cast = [each for _, each in self._take(msg.Vote) if each.digest == record.digest(made)]
        votes = {self.victim: cast[0].signature} if cast else {}
        entry = replace(self._certified(made, attempt, votes), result=vectors.raw(result))
        state.apply(result, state.sampler_state.after(made.ranges, made.contributors, batch))
        self.position = Position((*log, entry), bytes(state.to_bytes()))
        self._made.append(self.position)

    def announce(self) -> None:
        """Send the victim the certified steps of the current branch."""
        log = self.position.log
        self.send(msg.Committed(height=len(log), payload=msg.pack_entries(log)))

    def offer_conflicting_snapshots(self) -> None:
        self.send(msg.Behind(height=len(self.position.log) + 1))
        for donor, _ in self._take(msg.StateRequest):
            self._offer(donor, 100)
            self._offer(donor, 101)
        self._take(msg.ChunkRequest)

    def serve_snapshot(self) -> None:
        """Answer the victim's request for a snapshot, if it has sent one."""
        data = memoryview(self.position.state)
        for donor, _ in self._take(msg.StateRequest):
            self._offer(donor, len(data))
        while requests := self._take(msg.ChunkRequest):
            for donor, each in requests:
                self.send(msg.Chunk(step=each.step, start=each.start, payload=(data[each.start : each.stop],)), donor)

    def settle(self, *, with_rivals: bool = False) -> Audits:
        """Post the victim's journal and the current branch, or all branches, and settle the job."""
        audits, last = Audits.of(self._swarm), self._journal.last
        audits.attested_only = True
        if files_of(entries := list(self._journal.entries(0, last))).results:
            posted = self._journal.segment(
                0, last, job="7", peer=self.victim, results=("r",), contributions=self._cids()
            )
            audits.post(Posted(read_segment(posted.document, posted.digest), files_of(entries)))
        genesis = self.position.log[0]
        self._swarm.views = [JournalView(1, record.encode(genesis.record), certificate.encode(genesis.certificate))]
        for position in self._made if with_rivals else [self.position]:
            if steps := [_unclaimed(entry) for entry in position.log[1:]]:
                audits.post(self._swarm.posted(self.leader, steps, 0, steps[-1].step))
        audits.attest().settle(200)
        audits.settle(40 * DAY)
        return audits

    def _cids(self) -> tuple[str, ...]:
        return ("c",) if any(entry.contribution for entry in self._journal.entries(0, self._journal.last)) else ()

    def _state(self) -> TrainState:
        return TrainState.from_bytes(self._swarm.job, bytearray(self.position.state))

    def _fence(self) -> dict[str, int]:
        return {"height": len(self.position.log), "view": 1}

    def _status(self, genesis: bytes, height: int) -> msg.Status:
        return msg.Status(incarnation=1, genesis=genesis, height=height, view=1)

    def _certified(self, made: Record, attempt: int, votes: dict[str, bytes]) -> Entry:
        digest = record.digest(made)
        ballot = certificate.ballot(made.swarm, made.view, made.height, attempt, digest)
        votes = votes | {peer: keys.sign(ballot) for peer, keys in self._keys.items()}
        return Entry(made, certificate.Certificate(digest, made.height, made.view, attempt, votes))

    def _offer(self, donor: str, size: int) -> None:
        genesis, *steps = self.position.log
        proof = [genesis, *(Entry(each.record, each.certificate) for each in steps[-1:])]
        self.send(msg.StateOffer(step=len(steps), size=size, payload=msg.pack_entries(proof)), donor)

    def _take(self, kind: type[M]) -> list[tuple[str, M]]:
        taken: list[tuple[str, M]] = [(each.to, each.message) for each in self._inbox if isinstance(each.message, kind)]
        self._inbox = [each for each in self._inbox if not isinstance(each.message, kind)]
        return taken

    def _feed(self, event: ev.Event) -> None:
        events = deque([event])
        while events:
            self._now += 0.001
            for action in self.member.handle(events.popleft(), self._now):
                if isinstance(action, ev.Send):
                    self._inbox.append(action)
                    continue
                try:
                    events.append(self._loop.run(run_action(self.workload, action)))
                except InvalidStateError:
                    events.append(ev.RestoreFailed())


def _unclaimed(entry: Entry) -> JournalEntry:
    raw, proof = record.encode(entry.record), certificate.encode(entry.certificate)
    return JournalEntry(entry.record.step, raw, proof, memoryview(b""), entry.result, b"", b"")
