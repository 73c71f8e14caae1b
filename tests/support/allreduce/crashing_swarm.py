"""Member processes that run All-Reduce steps back to back, while one is killed, suspended or partitioned."""

import argparse
import asyncio
import contextlib
import json
import random
import signal
import sys
import time
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from harness.identities import seeded_identity
from harness.networks import Switch
from harness.processes import emit
from hydra_node.allreduce.core.policy import TRUSTED_PEERS
from hydra_node.allreduce.core.record import Ranges
from hydra_node.allreduce.core.workload import UNCONSTRAINED, CommittedStep, Contribution
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.runtime.driver import Collective
from hydra_node.batching.telemetry import Telemetry
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.system import allocator

ELEMENTS_PER_MB = 250_000
TIMEOUT = 120.0


class ConstantWorkload:
    """A workload that contributes a constant vector. Its only state is the step number."""

    constraints = UNCONSTRAINED

    def __init__(self, rank: int, size: int) -> None:
        self.step = 0
        self.vector = np.random.default_rng(rank).standard_normal(size, dtype=np.float32)

    def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
        first = 1000 * step
        return {peer: ((first + place, first + place + 1),) for place, peer in enumerate(members)}

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        emit(event="computed", step=step)
        samples = sum(stop - start for start, stop in ranges)
        return Contribution(self.vector, samples, Telemetry(samples, 0.0))

    async def apply(self, committed: CommittedStep) -> bytes:
        self.step = committed.step + 1
        record = committed.record
        emit(
            event="applied",
            step=committed.step,
            at=time.monotonic(),
            digest=record.result_digest.hex(),
            leader=record.members[0],
            contributors=len(record.contributors),
        )
        return self._digest()

    async def state(self) -> tuple[int, bytes]:
        return self.step, b""

    async def restore(self, step: int, state: memoryview) -> bytes:
        self.step = step
        return self._digest()

    def _digest(self) -> bytes:
        return self.step.to_bytes(32, "big")


async def run_member(rank: int, peers: int, megabytes: int, host: str, entry: str) -> None:
    """Run one member. Rank 0 only serves as the bootstrap peer."""
    identity = seeded_identity(bytes([rank + 1]) * 32)
    async with PeerNode.start(identity, host, bootstrap=[] if entry == "-" else [PeerAddress.parse(entry)]) as node:
        emit(event="up", address=str(node.address), peer=node.peer_id)
        if entry == "-":
            await asyncio.Event().wait()
        workload = ConstantWorkload(rank, megabytes * ELEMENTS_PER_MB)
        await Collective(
            node, identity, b"recovery", workload, CollectiveOptions(min_members=peers), policy=TRUSTED_PEERS
        ).run(10**9)


@dataclass
class Member:
    """A member's process and its events. `newest` holds the latest event of each kind."""

    rank: int
    process: asyncio.subprocess.Process
    peer: str = ""
    newest: dict[str, dict[str, Any]] = field(default_factory=dict)
    applied: dict[int, dict[str, Any]] = field(default_factory=dict)
    computed: list[int] = field(default_factory=list)

    async def listen(self, changed: asyncio.Condition) -> None:
        assert self.process.stdout is not None
        while line := await self.process.stdout.readline():
            reported = json.loads(line)
            self.newest[reported["event"]] = reported
            if reported["event"] == "applied":
                self.applied[reported["step"]] = reported
            elif reported["event"] == "computed":
                self.computed.append(reported["step"])
            async with changed:
                changed.notify_all()

    @property
    def last(self) -> dict[str, Any]:
        """The event of the latest applied step."""
        return self.applied[max(self.applied)] if self.applied else {"contributors": 0, "at": 0.0, "step": -1}


class Swarm:
    """A set of member processes, created by `swarm`. Partitions require a `network`.

    Each member runs the module `program` with `options`, its rank, its host and the bootstrap address as arguments.
    """

    def __init__(self, program: str, peers: int, network: Switch | None, options: Mapping[str, object]) -> None:
        self.program = program
        self.peers = peers
        self.options = {"peers": peers, **options}
        self.members: list[Member] = []
        self.network = network
        self.entry = "-"
        self.changed = asyncio.Condition()
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self, rank: int) -> Member:
        within = self.network.within(rank) if self.network is not None else []
        host = self.network.address(rank) if self.network is not None else "127.0.0.1"
        options = {"member": rank, "host": host, "entry": self.entry, **self.options}
        arguments = [f"--{name}={value}" for name, value in options.items()]
        command = (*within, sys.executable, "-m", self.program, *arguments)
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        assert process.stdout is not None
        reported = json.loads(await process.stdout.readline())
        member = Member(rank, process, reported["peer"], {"up": reported})
        if self.entry == "-":
            self.entry = reported["address"]
        self.members.append(member)
        self._tasks.append(asyncio.create_task(member.listen(self.changed)))
        return member

    async def until(self, predicate: Any) -> None:
        """Wait until `predicate()` is true. Raises TimeoutError."""
        async with asyncio.timeout(TIMEOUT), self.changed:
            await self.changed.wait_for(predicate)

    def all_contribute(self, reached: int = -1) -> bool:
        """Return whether every member's latest step is after `reached` and includes all contributions."""
        newest = [member.last for member in self.members[1:]]
        return all(reported["contributors"] == self.peers and reported["step"] > reached for reported in newest)

    async def trial(self, fault: str, leads: bool, rng: random.Random) -> None:
        """Inject one fault at a random time, check the survivors, and wait until the victim contributes again."""
        await self.until(self.all_contribute)
        leader = self.members[1].last["leader"]
        victim = rng.choice([member for member in self.members[1:] if (member.peer == leader) is leads])
        survivors = [member for member in self.members[1:] if member is not victim]
        seen = survivors[0].last["step"]
        await self.until(lambda: survivors[0].last["step"] > seen)
        steps = survivors[0].applied
        usual = steps[seen + 1]["at"] - steps[seen]["at"]
        await asyncio.sleep(rng.uniform(0, usual))
        fault_time = time.monotonic()
        self._inject_fault(victim, fault)
        await self.until(lambda: all(member.last["at"] > fault_time for member in survivors))
        self.check(survivors)
        # This step may include the victim's work from before the fault. Only a later one proves that it has rejoined.
        reached = max(member.last["step"] for member in self.members[1:])
        await self._restore(victim, fault)
        await self.until(lambda: self.all_contribute(reached))

    def check(self, survivors: list[Member]) -> None:
        """Abort unless the survivors applied identical results and computed each gradient once."""
        for step in set.intersection(*(set(member.applied) for member in survivors)):
            if len({member.applied[step]["digest"] for member in survivors}) != 1:
                raise SystemExit(f"survivors applied different results for step {step}")
        if any(len(member.computed) != len(set(member.computed)) for member in survivors):
            raise SystemExit("a survivor computed a gradient twice")

    def _inject_fault(self, victim: Member, fault: str) -> None:
        if fault == "cut":
            assert self.network is not None
            self.network.partition(victim.rank)
        else:
            victim.process.send_signal({"kill": signal.SIGKILL, "stop": signal.SIGSTOP}[fault])

    async def _restore(self, victim: Member, fault: str) -> None:
        if fault == "kill":
            await victim.process.wait()
            self.members.remove(victim)
            await self.start(victim.rank)
        elif fault == "stop":
            victim.process.send_signal(signal.SIGCONT)
        elif self.network is not None:
            self.network.heal(victim.rank)

    async def close(self) -> None:
        for member in self.members:
            with contextlib.suppress(ProcessLookupError):
                member.process.kill()
            await member.process.wait()
        await asyncio.gather(*self._tasks)


@contextlib.asynccontextmanager
async def swarm(
    peers: int, *, program: str = __name__, network: Switch | None = None, **options: object
) -> AsyncIterator[Swarm]:
    """Start a swarm, and kill its processes on exit."""
    running = Swarm(program, peers, network, options)
    try:
        await running.start(0)
        await asyncio.gather(*(running.start(rank) for rank in range(1, peers + 1)))
        yield running
    finally:
        await running.close()


def main() -> None:
    """Run one member, as `Swarm.start` asks."""
    parser = argparse.ArgumentParser()
    for name in ("--member", "--peers", "--mb"):
        parser.add_argument(name, type=int, required=True)
    for name in ("--entry", "--host"):
        parser.add_argument(name, required=True)
    arguments = parser.parse_args()
    allocator.retain_freed_memory()
    asyncio.run(run_member(arguments.member, arguments.peers, arguments.mb, arguments.host, arguments.entry))


if __name__ == "__main__":
    main()
