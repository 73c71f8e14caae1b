"""Trainers with production members, workloads and keys, on a simulated network and clock."""

import asyncio
import copy
import heapq
import itertools
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Self

from examples.demo.adversaries.gradients import SLOW_SECONDS
from examples.demo.adversaries.trainer import CheatingWorkload
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.commit_proof import DOMAIN, IdentityKeys
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.events import Action, MemberEvent
from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.policy import Roster
from hydra_node.allreduce.core.workload import CommittedStep
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.runtime.driver import reduce_shard
from hydra_node.allreduce.tensor.codec import CODECS, hash_slice
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.engine.workload import TrainingWorkload
from hydra_node.p2p.identity import Identity, verify
from tests.support.training.cheats import Cheat
from tests.support.validator.scripted_swarm import SWARM, Step

COMPUTE_SECONDS, LATENCY_SECONDS = 0.1, 0.001


class VirtualTimeAdversary(Cheat):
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
    """A simulated trainer, and the `steps` that it has applied."""

    member: Member
    workload: TrainingWorkload
    adversary: VirtualTimeAdversary | None
    steps: list[Step] = field(default_factory=list)
    wakes: float = float("inf")
    busy_until: float = 0.0

    def record(self, committed: CommittedStep) -> None:
        """Note a step that the workload is about to apply."""
        assert self.member.log is not None
        known = self.steps[-1].record.view if self.steps else 0
        views = self.member.log.view_entries[known : committed.record.view]
        entry = Entry(committed.record, committed.commit_proof, memoryview(bytes(committed.result)))
        self.steps.append(Step(views, entry, copy.deepcopy(self.workload.training)))


async def run_action(workload: TrainingWorkload, action: Action) -> MemberEvent:
    """Run a workload action like the production driver."""
    match action:
        case ev.RequestPlan(step, members, telemetry):
            return ev.Planned(step, workload.plan(step, members, telemetry))
        case ev.RequestContribution(step, ranges):
            if workload.training.step != step:
                return ev.Tick()
            done = await workload.contribute(step, ranges)
            measured = hash_slice(done.vector, len(done.vector))
            return ev.Contributed(step, ranges, done, measured, workload.training.digest())
        case ev.Apply(committed):
            return ev.Applied(committed.step, await workload.apply(committed), workload.constraints)
        case ev.RequestSnapshot():
            return ev.SnapshotTaken(*await workload.state())
        case ev.Restore(step, state):
            return ev.Restored(step, await workload.restore(step, state), workload.constraints)
    raise AssertionError(f"{action} is not a workload action")


class VirtualSwarm:
    """One simulated launch, which begins at `state` or at the initial weights. Use it as a context manager."""

    def __init__(
        self,
        program: Program,
        data: Samples,
        keys: Sequence[Identity],
        cheats: Mapping[str, VirtualTimeAdversary],
        state: TrainState | None = None,
    ) -> None:
        self.trainers: dict[str, Trainer] = {}
        self._now = 0.0
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._exit = ExitStack()
        self._loop = self._exit.enter_context(asyncio.Runner())
        spec, state = program.spec, state or TrainState.initial(program)
        self.roster = Roster(tuple(str(key.peer_id) for key in keys), state.step)
        for key in keys:
            peer = str(key.peer_id)
            adversary = cheats.get(peer)
            build = TrainingWorkload if adversary is None else partial(CheatingWorkload, adversary)
            workload = build(FlatModel.of(program), data, peer)
            self._exit.enter_context(workload)
            workload.swarm = SWARM
            digest = self._loop.run(workload.resume(copy.deepcopy(state)))
            kind = adversary.member_class() if adversary is not None else Member
            member = kind(
                Context(
                    peer,
                    1,
                    SWARM,
                    SharedKeys(key),
                    CollectiveOptions(clip_slack=spec.clip, max_norm=spec.max_grad_norm, codec=spec.codec),
                    until=spec.steps,
                    policy=self.roster,
                    constraints=workload.constraints,
                    state_digest=digest,
                )
            )
            self.trainers[peer] = Trainer(member, workload, adversary)
        for peer in self.trainers:
            self._feed(peer, ev.Discovered(tuple(other for other in self.trainers if other != peer)))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._exit.close()

    def next_step(self, observer: str) -> Step:
        """Run until the trainer `observer` has applied one more step, and return it."""
        steps = self.trainers[observer].steps
        known = len(steps)
        while len(steps) == known:
            self._now, _, action = heapq.heappop(self._queue)
            action()
        return steps[known]

    def _feed(self, peer: str, event: MemberEvent) -> None:
        trainer = self.trainers[peer]
        for action in trainer.member.handle(event, self._now):
            self._perform(peer, trainer, action)
        wake = trainer.member.wake_at
        if wake != trainer.wakes:
            trainer.wakes = wake
            self._at(max(wake, self._now + LATENCY_SECONDS), lambda: self._wake(peer, wake))

    def _wake(self, peer: str, due: float) -> None:
        if self.trainers[peer].wakes == due:
            self.trainers[peer].wakes = float("inf")
            self._feed(peer, ev.Tick())

    def _perform(self, peer: str, trainer: Trainer, action: Action) -> None:
        codec = CODECS[trainer.workload.spec.codec]
        seconds = 0.0
        match action:
            case ev.Send(to, message):
                if trainer.workload.spec.codec != "fp32" and isinstance(message, msg.VectorMessage):
                    body, payload = msg.encode(message, codec)
                    message = msg.decode(body, b"".join(payload), codec)
                self._at(self._now + LATENCY_SECONDS, lambda: self._feed(to, ev.Received(peer, message)))
                return
            case ev.Sum():
                total = reduce_shard(action, codec)
                self._at(self._now + LATENCY_SECONDS, lambda: self._feed(peer, ev.Summed(action, total)))
                return
            case ev.RequestContribution(step):
                seconds = COMPUTE_SECONDS + (trainer.adversary.delay(step) if trainer.adversary else 0.0)
        trainer.busy_until = max(trainer.busy_until, self._now) + seconds
        self._at(trainer.busy_until, lambda: self._work(peer, trainer, action))

    def _work(self, peer: str, trainer: Trainer, action: Action) -> None:
        if isinstance(action, ev.Apply):
            trainer.record(action.committed)
        self._feed(peer, self._loop.run(run_action(trainer.workload, action)))

    def _at(self, when: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._queue, (when, next(self._order), action))
