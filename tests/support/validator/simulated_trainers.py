"""Trainers with production members, workloads, journals and keys, on a simulated network and clock."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import numpy as np

from hydra_node.collective.member import Member
from hydra_node.collective.options import Options
from hydra_node.collective.protocol import events as ev
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.events import Action, Event
from hydra_node.collective.protocol.keys import DOMAIN, IdentityKeys
from hydra_node.collective.protocol.log import Entry
from hydra_node.collective.runtime.result_buffer import reduce_shard
from hydra_node.collective.tensor.codec import CODECS
from hydra_node.collective.tensor.piece import measure
from hydra_node.p2p.identity import Identity, verify
from hydra_node.testing.adversaries.gradients import SLOW_SECONDS, Adversary
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.program import Program
from hydra_node.training.engine.workload import TrainingWorkload, WorkerOptions
from hydra_node.training.journal.journal import Journal, SegmentDocument, read_segment
from tests.support.validator.training_round import SegmentFiles, files_of

COMPUTE_SECONDS, LATENCY_SECONDS = 0.1, 0.001


class VirtualTimeAdversary(Adversary):
    """An adversary whose delays elapse in virtual time."""

    def pause(self, step: int) -> float:
        return 0.0

    def delay(self, step: int) -> float:
        return SLOW_SECONDS if super().pause(step) else 0.0


@cache
def _verify(peer: str, message: bytes, signature: bytes) -> bool:
    return verify(peer, message, signature, domain=DOMAIN)


class SharedKeys(IdentityKeys):
    """Checks each signature once for all members."""

    def verify(self, peer: str, message: bytes, signature: bytes) -> bool:
        return _verify(peer, message, signature)


@dataclass(slots=True)
class Trainer:
    member: Member
    workload: TrainingWorkload
    journal: Journal
    adversary: Adversary | None
    wakes: float = float("inf")
    busy_until: float = 0.0


def _lineage(member: Member) -> Sequence[Entry]:
    return () if member.log is None else tuple(member.log.lineage)


async def run_action(workload: TrainingWorkload, action: Action) -> Event:
    """Run a workload action like the production driver."""
    match action:
        case ev.RequestPlan(step, members, telemetry):
            return ev.Planned(step, workload.plan(step, members, telemetry))
        case ev.RequestContribution(step, ranges):
            if workload.training.step != step:
                return ev.Tick()
            done = await workload.contribute(step, ranges)
            return ev.Contributed(step, ranges, done, measure(done.vector, len(done.vector)))
        case ev.Apply(committed):
            return ev.Applied(committed.step, await workload.apply(committed), workload.constraints)
        case ev.RequestSnapshot():
            return ev.SnapshotTaken(*await workload.state())
        case ev.Restore(step, state):
            return ev.Restored(step, await workload.restore(step, state), workload.constraints)
    raise AssertionError(f"{action} is not a workload action")


class VirtualSwarm:
    """A simulated swarm, used as a context manager. `banned` stands in for the on-chain ban list."""

    def __init__(
        self,
        program: Program,
        data: Samples,
        swarm: bytes,
        identities: list[Identity],
        folder: Path,
        cheats: Mapping[str, Adversary],
    ) -> None:
        self.banned: set[str] = set()
        self.trainers: dict[str, Trainer] = {}
        self._now = 0.0
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._exit = ExitStack()
        self._loop = self._exit.enter_context(asyncio.Runner())
        spec = program.spec
        options = Options(min_members=len(identities), clip_slack=spec.clip, codec=spec.codec)
        for identity in identities:
            peer = str(identity.peer_id)
            adversary = cheats.get(peer)
            journal = self._exit.enter_context(Journal(folder / peer))
            worker_options = WorkerOptions(adversary=adversary)
            workload = self._exit.enter_context(
                TrainingWorkload(program, data, peer, options=worker_options, journal=journal)
            )
            kind = adversary.member_class() if adversary is not None else Member
            member = kind(
                peer,
                1,
                swarm,
                SharedKeys(identity),
                options,
                is_banned=self.banned.__contains__,
                until=spec.steps,
                constraints=workload.constraints,
            )
            workload.lineage = partial(_lineage, member)
            self.trainers[peer] = Trainer(member, workload, journal, adversary)
        for peer in self.trainers:
            self._feed(peer, ev.Discovered(tuple(other for other in self.trainers if other != peer)))

    def __enter__(self) -> VirtualSwarm:
        return self

    def __exit__(self, *_: object) -> None:
        self._exit.close()

    def train(self, until: int) -> None:
        """Run until all unbanned trainers have applied the steps before `until`."""
        while any(t.workload.training.step < until for peer, t in self.trainers.items() if peer not in self.banned):
            self._now, _, action = heapq.heappop(self._queue)
            action()

    def segments(self, first: int, last: int) -> Iterator[tuple[SegmentDocument, SegmentFiles]]:
        """Yield each unbanned trainer's segment for steps first..last."""
        for peer, trainer in self.trainers.items():
            files = files_of(trainer.journal.entries(first, last))
            if files.results and peer not in self.banned:
                sent = ("contributions",) if files.contributions else ()
                posted = trainer.journal.segment(
                    first, last, job="7", peer=peer, results=("results",), contributions=sent
                )
                yield read_segment(posted.document, posted.digest), files

    def _feed(self, peer: str, event: Event) -> None:
        trainer = self.trainers[peer]
        if peer in self.banned and not trainer.member.in_view:
            return
        for action in trainer.member.handle(event, self._now):
            self._perform(peer, trainer, action)
        if (wake := trainer.member.wake_at) != trainer.wakes:
            trainer.wakes = wake
            self._at(max(wake, self._now + LATENCY_SECONDS), lambda: self._wake(peer, wake))

    def _wake(self, peer: str, due: float) -> None:
        if self.trainers[peer].wakes == due:
            self.trainers[peer].wakes = float("inf")
            self._feed(peer, ev.Tick())

    def _perform(self, peer: str, trainer: Trainer, action: Action) -> None:
        match action:
            case ev.Send(to, message):
                if (codec := trainer.workload.spec.codec) != "fp32" and isinstance(message, msg.VectorMessage):
                    body, payload = msg.encode(message, CODECS[codec])
                    message = msg.decode(body, b"".join(payload), CODECS[codec])
                self._at(self._now + LATENCY_SECONDS, lambda: self._feed(to, ev.Received(peer, message)))
                return
            case ev.Sum():
                total = reduce_shard(action, np.empty(action.length, "<f4"), CODECS[trainer.workload.spec.codec])
                self._at(self._now + LATENCY_SECONDS, lambda: self._feed(peer, ev.Summed(action, total)))
                return
            case ev.RequestContribution(step):
                adversary = trainer.adversary
                seconds = COMPUTE_SECONDS + (
                    adversary.delay(step) if isinstance(adversary, VirtualTimeAdversary) else 0.0
                )
            case _:
                seconds = 0.0
        trainer.busy_until = max(trainer.busy_until, self._now) + seconds
        self._at(trainer.busy_until, lambda: self._feed(peer, self._loop.run(run_action(trainer.workload, action))))

    def _at(self, when: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._queue, (when, next(self._order), action))
