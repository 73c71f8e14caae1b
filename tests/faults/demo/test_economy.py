"""The demo's economy, and more people in it, while everything that can go wrong does: the books balance to the wei.

`make chaos SEED=n MINUTES=m` plays it again and again. Each run draws its faults from its seed: participants are killed
or stand still; the chain's endpoint loses, repeats and garbles requests; blocks of the chain are replaced; bits of
stored blocks flip; a disk is full for a while; a machine is cut off from all others and the chain; the chain's clock
runs ahead of everybody's, and every second machine's clock is minutes wrong. Whoever ends before its time is started
again, as by a service manager.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from benchmarks.networks import NoNetworksError, Switch
from hydra_node.chain.rpc.client import Rpc
from hydra_node.demo import runner as demos
from hydra_node.demo import workspace
from hydra_node.demo.participants import CAST, HYDRA, SPONSOR, Cast, Role
from hydra_node.demo.participants import TERMS as DEMO_TERMS
from hydra_node.demo.runner import Demo, DemoOptions, Network
from hydra_node.devnet.supervisor import Participant, Supervisor
from hydra_node.storage.blockstore.store import BlockStore
from tests.support.chain.fault_proxy import FaultProxy, Plan

SEED = int(os.environ.get("HYDRA_SEED", "1"))
MINUTES = float(os.environ.get("HYDRA_MINUTES", "0"))
CROWD = Cast(
    contributors=(*CAST.contributors, Role("honest-c", "contributor", 10 * HYDRA)),
    trainers=(*CAST.trainers, *(Role(name, "trainer", 200 * HYDRA) for name in ("fifth", "sixth"))),
)
PEOPLE = [role.name for role in CROWD.everyone if role != SPONSOR]
PATIENCE = 10.0
WRONG_SECONDS = 300
"""Nodes allow for twice that, see docs/explanation/p2p.md."""
LONG = 600
TERMS = replace(
    DEMO_TERMS,
    commit_seconds=LONG,
    reveal_seconds=LONG,
    score_commit_seconds=LONG,
    score_reveal_seconds=LONG,
    post_seconds=15,
)
"""Time enough to come back, again and again; the demo's hourglass ends the windows sooner."""
BLOCK_SECONDS = 1
INTERRUPTED = 130
RPC_FAULTS = 0.01
"""The part of all requests that something happens to."""
PROMISES = (
    *(f"contributor {role.name}" for role in CROWD.contributors),
    "books balance",
    "equals its verified samples times the rate",
    "committed once",
    "never restarted",
    "bit-identical",
    "no honest trainer was accused",
    "everyone has claimed",
)
"""What no fault may break."""

pytestmark = [
    pytest.mark.timeout(60 * MINUTES + 1200),
    pytest.mark.skipif("HYDRA_MINUTES" not in os.environ, reason="a run of its own: make chaos"),
]


class Machines(Supervisor):
    """One for each participant. Every second has a clock that is up to `WRONG_SECONDS` ahead or behind.

    Their network can be cut, if there is one: without it all share this machine's loopback.
    """

    def __init__(self, log_dir: Path, network: Switch | None) -> None:
        super().__init__(log_dir, patience=PATIENCE)
        self.network = network

    async def start(self, name: str, command: Sequence[str], env: Mapping[str, str] | None = None) -> Participant:
        chance = random.Random(f"{SEED} {name}")
        if command[1] == "-m" and name in PEOPLE and chance.random() < 0.5:
            wrong = str(chance.randint(-WRONG_SECONDS, WRONG_SECONDS))
            command = [command[0], "-m", "tests.support.clock_skew", wrong, *command[2:]]
        if self.network is not None:
            host = machine(name)
            command = [*(self.network.within(host) if host else ()), *command]
            env = {**(env or {}), "HYDRA_LISTEN": f"{self.network.address(host)}:0"}
        return await super().start(name, command, env)


def machine(name: str) -> int:
    """The host that a participant is on; whoever nothing happens to is on the first."""
    return PEOPLE.index(name) + 1 if name in PEOPLE else 0


@dataclass
class StormyDemo(Demo):
    """A demo whose participants reach the chain through a bad line."""

    switch: Switch | None = None
    proxy: FaultProxy = field(init=False)
    chain: Rpc = field(init=False)
    did: Counter[str] = field(default_factory=Counter)
    tasks: list[asyncio.Task[None]] = field(default_factory=list)

    async def _network(self) -> Network:
        network = await super()._network()
        self.chain = Rpc(network.rpc_url)
        host = "127.0.0.1" if self.switch is None else self.switch.address(0)
        self.proxy = FaultProxy(network.rpc_url, Plan(self.options.seed, RPC_FAULTS), host)
        self.proxy.__enter__()
        network.rpc_url = self.proxy.url
        self.tasks.append(asyncio.create_task(self._storm()))
        return network

    async def _start(self, role: Role, module: str, *arguments: str) -> Participant:
        participant = await super()._start(role, module, *arguments)
        if role != SPONSOR:
            self.tasks.append(asyncio.create_task(self.supervisor.persist(role.name, is_through)))
        return participant

    async def _kill_and_restart(self, role: Role) -> None:
        """The storm does that to everybody."""

    async def _claims(self) -> None:
        """After the storm, and by command: who comes back to a job that has ended waits for the next one."""
        await self.calm()
        people = self._wanted_of((*self._cast.contributors, *self._cast.trainers))
        await self.supervisor.stop(*(role.name for role in people if role.name in self.supervisor.participants))
        claims = [await self._claim(role) for role in people]
        await asyncio.gather(*(self._ended(claim) for claim in claims))
        await super()._claims()

    async def calm(self) -> None:
        """Nothing more happens to anybody, and who ends is not started again."""
        for task in self.tasks:
            task.cancel()
        for result in await asyncio.gather(*self.tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result

    async def _storm(self) -> None:
        chance = random.Random(self.options.seed)
        faults = ("kill", "stop", "reorganise", "spoil", "fill", *(() if self.switch is None else ("cut off",)))
        while True:
            await asyncio.sleep(chance.uniform(0.5, 4))
            running = [p for name, p in self.supervisor.participants.items() if name in PEOPLE and p.running]
            if running:
                what = chance.choice(faults)
                await self._do(what, chance.choice(running), chance)
                self.did[what] += 1

    async def _do(self, what: str, participant: Participant, chance: random.Random) -> None:
        assert participant.process is not None
        store = self.options.workspace / participant.name / "data" / "store"
        if what == "kill":
            await self.supervisor.kill(participant.name)
        elif what == "stop":
            await self.supervisor.kill(participant.name, signal.SIGSTOP)
            try:
                await asyncio.sleep(chance.uniform(0.5, 4))
            finally:
                await self.supervisor.kill(participant.name, signal.SIGCONT)
        elif what == "cut off":
            assert self.switch is not None
            self.switch.cut(machine(participant.name))
            try:
                await asyncio.sleep(chance.uniform(2, 15))
            finally:
                self.switch.mend(machine(participant.name))
        elif what == "reorganise":
            await asyncio.to_thread(replace_newest_block, self.chain)
        elif what == "spoil":
            blocks = [path for path in store.glob("blocks/*/*") if path.stat().st_size]
            if blocks:
                spoil(chance.choice(blocks), chance)
        elif store.exists():
            BlockStore(store).limit(0)
            try:
                await asyncio.sleep(chance.uniform(0.5, 2))
            finally:
                BlockStore(store).limit(None)


def is_through(participant: Participant) -> bool:
    """Whether it has done everything, was asked to end, or may do nothing more."""
    return participant.exit_status in {0, INTERRUPTED} or participant.last("banned") is not None


def replace_newest_block(chain: Rpc) -> None:
    """Another block wins that holds the same transactions. What a replaced block took with it is sent again only where
    blocks are final after some depth, which they are at once on the chains of one machine: see faults/chain."""
    chain.request("evm_setIntervalMining", 0)
    try:
        newest = chain.request("eth_getBlockByNumber", "latest", False)
        held = [chain.request("eth_getRawTransactionByHash", each) for each in newest["transactions"]]
        chain.request("anvil_reorg", 1, [[raw, 0] for raw in held])
    finally:
        chain.request("evm_setIntervalMining", BLOCK_SECONDS)


def spoil(block: Path, chance: random.Random) -> None:
    """Changes one bit, as a dying disk does."""
    data = bytearray(block.read_bytes())
    data[chance.randrange(len(data))] ^= 1 << chance.randrange(8)
    block.chmod(0o600)
    block.write_bytes(data)


async def play(seed: int, folder: Path, switch: Switch | None) -> None:
    """One run; raises AssertionError with the promises that were broken."""
    options = DemoOptions(chain="anvil", seed=seed, out=folder / f"report-{seed}.json", cast=CROWD)
    machines = Machines(options.workspace / "logs", switch)
    demo = StormyDemo(options, machines, lambda stage: print(f"  {stage}", flush=True), switch=switch)
    with workspace.held(options.out):
        try:
            report: dict[str, Any] = await demo.run()
        finally:
            await demo.calm()
    demo.proxy.__exit__()
    print(f"seed {seed}: {dict(demo.did)}, requests {demo.proxy.seen}")
    checks = [check for check in report["checks"] if any(promise in check["name"] for promise in PROMISES)]
    assert len(checks) == len(PROMISES)
    for check in report["checks"]:
        print("  ", "kept  " if check["passed"] else "BROKEN", check["name"], check["detail"])
    broken = [check for check in checks if not check["passed"]]
    assert not broken, f"seed {seed}, {options.workspace}: {broken}, {demo.failures}"


@contextlib.contextmanager
def network() -> Iterator[Switch | None]:
    """A host for each of the people and one for all else, where this thread is meanwhile."""
    with contextlib.ExitStack() as stack:
        try:
            switch = stack.enter_context(Switch(len(PEOPLE) + 1))
            stack.enter_context(switch.joined(0))
        except NoNetworksError as error:
            print(f"  nobody will be cut off: {error}")
            switch = None
        yield switch


async def test_no_wei_and_no_sample_is_lost_whatever_happens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demos, "TERMS", TERMS)
    end, seed = time.monotonic() + 60 * MINUTES, SEED
    with network() as switch:
        while True:
            await play(seed, tmp_path, switch)
            seed += 1
            if time.monotonic() > end:
                break
