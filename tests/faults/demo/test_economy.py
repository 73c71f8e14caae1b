"""Chaos test of the demo with extra participants: all accounts must balance to the wei.

`make chaos SEED=n MINUTES=m` runs it repeatedly with seeded faults: killed and paused processes; dropped, duplicated
and corrupted RPC requests; reorgs; bit flips in stored blocks; full disks; network partitions; chain time ahead of all
clocks; and minutes of clock skew on half of the machines. Participants that exit early are restarted.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from benchmarks.networks import NamespacesUnavailableError, Switch
from hydra_node.chain.contracts.deploy import Parameters
from hydra_node.chain.rpc.client import Rpc
from hydra_node.demo import runner as demos
from hydra_node.demo import workspace
from hydra_node.demo.participants import HYDRA, PARTICIPANTS, SPONSOR, Participants, Role
from hydra_node.demo.participants import TERMS as DEMO_TERMS
from hydra_node.demo.runner import Demo, DemoOptions, Network
from hydra_node.devnet.supervisor import Participant, Supervisor
from hydra_node.storage.blockstore.store import BlockStore
from tests.support.chain.fault_proxy import FaultProxy, Plan
from tests.support.seeds import SEED

MINUTES = float(os.environ.get("HYDRA_MINUTES", "0"))
CHAOS_PARTICIPANTS = Participants(
    contributors=(*PARTICIPANTS.contributors, Role("honest-c", "contributor", 10 * HYDRA)),
    trainers=(*PARTICIPANTS.trainers, *(Role(name, "trainer", 200 * HYDRA) for name in ("fifth", "sixth"))),
)
FAULT_TARGETS = [role.name for role in CHAOS_PARTICIPANTS.everyone if role != SPONSOR]
TIMEOUT_SCALE = 10.0
MAX_SKEW_SECONDS = 300
"""Nodes tolerate twice this skew, see docs/explanation/p2p.md."""
LONG = 600
TERMS = replace(
    DEMO_TERMS,
    commit_seconds=LONG,
    reveal_seconds=LONG,
    post_seconds=15,
)
"""Long enough for repeated restarts. `TimeWarp` ends the windows early."""
PARAMETERS = Parameters(appeal_seconds=2, grace_seconds=30)
"""A copied commitment can complete a quorum, so the grace period must outlast a partition or a restart."""
BLOCK_SECONDS = 1
INTERRUPTED = 130
RPC_FAULTS = 0.01
"""The fraction of requests that get a fault."""
REQUIRED_CHECKS = (
    *(f"contributor {role.name}" for role in CHAOS_PARTICIPANTS.contributors),
    "accounts balance",
    "equals its verified samples times the rate",
    "committed once",
    "never restarted",
    "bit-identical",
    "no honest trainer was accused",
    "all published rewards were claimed",
)
"""The checks that must pass under any fault."""

pytestmark = [pytest.mark.timeout(60 * MINUTES + 1200), pytest.mark.stress]


class ChaosSupervisor(Supervisor):
    """Gives each participant its own machine. Half have a clock skew of up to `MAX_SKEW_SECONDS`.

    Without a `network` they all share loopback and cannot be partitioned.
    """

    def __init__(self, log_dir: Path, network: Switch | None) -> None:
        super().__init__(log_dir, timeout_scale=TIMEOUT_SCALE)
        self.network = network

    async def start(self, name: str, command: Sequence[str], env: Mapping[str, str] | None = None) -> Participant:
        rng = random.Random(f"{SEED} {name}")
        if command[1] == "-m" and name in FAULT_TARGETS and rng.random() < 0.5:
            skew = str(rng.randint(-MAX_SKEW_SECONDS, MAX_SKEW_SECONDS))
            command = [command[0], "-m", "tests.support.clock_skew", skew, *command[2:]]
        if self.network is not None:
            host = machine(name)
            command = [*(self.network.within(host) if host else ()), *command]
            env = {**(env or {}), "HYDRA_LISTEN": f"{self.network.address(host)}:0"}
        return await super().start(name, command, env)


def machine(name: str) -> int:
    """Return a participant's host. Processes exempt from faults run on host 0."""
    return FAULT_TARGETS.index(name) + 1 if name in FAULT_TARGETS else 0


@dataclass
class ChaosDemo(Demo):
    """A demo with fault injection, whose participants reach the chain through a faulty proxy."""

    switch: Switch | None = None
    proxy: FaultProxy = field(init=False)
    chain: Rpc = field(init=False)
    injected: Counter[str] = field(default_factory=Counter)
    tasks: list[asyncio.Task[None]] = field(default_factory=list)

    async def _network(self) -> Network:
        network = await super()._network()
        self.chain = Rpc(network.rpc_url)
        host = "127.0.0.1" if self.switch is None else self.switch.address(0)
        self.proxy = FaultProxy(network.rpc_url, Plan(self.options.seed, RPC_FAULTS), host)
        self.proxy.__enter__()
        network.rpc_url = self.proxy.url
        self.tasks.append(asyncio.create_task(self._inject_faults()))
        return network

    async def _start(self, role: Role, module: str, *arguments: str) -> Participant:
        participant = await super()._start(role, module, *arguments)
        if role != SPONSOR:
            self.tasks.append(asyncio.create_task(self.supervisor.keep_alive(role.name, is_done)))
        return participant

    async def _kill_and_restart(self, role: Role) -> None:
        """Do nothing: fault injection already kills participants."""

    async def _claims(self) -> None:
        """Stop the faults and claim by command, since a participant restarted after its job waits for the next one."""
        await self.stop_faults()
        roles = self._enabled((*self._participants.contributors, *self._participants.trainers))
        await self.supervisor.stop(*(role.name for role in roles if role.name in self.supervisor.participants))
        claims = [await self._claim(role) for role in roles]
        await asyncio.gather(*(self._wait_or_stop(claim) for claim in claims))
        await super()._claims()

    async def _claim(self, role: Role) -> Participant:
        command = [sys.executable, "-m", demos.NODE, "claim", *self._network_arguments(), *self._wallet(role), "--json"]
        return await self.supervisor.start(f"{role.name}-claim", command)

    async def stop_faults(self) -> None:
        """Stop injecting faults and restarting participants."""
        for task in self.tasks:
            task.cancel()
        for result in await asyncio.gather(*self.tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result

    async def _inject_faults(self) -> None:
        rng = random.Random(self.options.seed)
        faults = ("kill", "stop", "reorg", "corrupt", "fill", *(() if self.switch is None else ("partition",)))
        while True:
            await asyncio.sleep(rng.uniform(0.5, 4))
            running = [p for name, p in self.supervisor.participants.items() if name in FAULT_TARGETS and p.running]
            if running:
                what = rng.choice(faults)
                await self._inject(what, rng.choice(running), rng)
                self.injected[what] += 1

    async def _inject(self, what: str, participant: Participant, rng: random.Random) -> None:
        assert participant.process is not None
        store = self.options.workspace / participant.name / "data" / "store"
        if what == "kill":
            await self.supervisor.kill(participant.name)
        elif what == "stop":
            await self.supervisor.kill(participant.name, signal.SIGSTOP)
            try:
                await asyncio.sleep(rng.uniform(0.5, 4))
            finally:
                await self.supervisor.kill(participant.name, signal.SIGCONT)
        elif what == "partition":
            assert self.switch is not None
            self.switch.partition(machine(participant.name))
            try:
                await asyncio.sleep(rng.uniform(2, 15))
            finally:
                self.switch.heal(machine(participant.name))
        elif what == "reorg":
            await asyncio.to_thread(reorg_head, self.chain)
        elif what == "corrupt":
            blocks = [path for path in store.glob("blocks/*/*") if path.stat().st_size]
            if blocks:
                flip_bit(rng.choice(blocks), rng)
        elif store.exists():
            BlockStore(store).set_quota(0)
            try:
                await asyncio.sleep(rng.uniform(0.5, 2))
            finally:
                BlockStore(store).set_quota(None)


def is_done(participant: Participant) -> bool:
    """Return whether the participant finished, was interrupted or was banned."""
    return participant.exit_status in {0, INTERRUPTED} or participant.last("banned") is not None


def reorg_head(chain: Rpc) -> None:
    """Reorg the head into a block with the same transactions. Dropped transactions are only resent with a nonzero
    finality depth, which local chains do not have: see faults/chain."""
    chain.request("evm_setIntervalMining", 0)
    try:
        newest = chain.request("eth_getBlockByNumber", "latest", False)
        held = [chain.request("eth_getRawTransactionByHash", each) for each in newest["transactions"]]
        chain.request("anvil_reorg", 1, [[raw, 0] for raw in held])
    finally:
        chain.request("evm_setIntervalMining", BLOCK_SECONDS)


def flip_bit(block: Path, rng: random.Random) -> None:
    """Flip one bit, like a failing disk."""
    data = bytearray(block.read_bytes())
    data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
    block.chmod(0o600)
    block.write_bytes(data)


async def run_once(seed: int, folder: Path, switch: Switch | None) -> None:
    """Run the demo once and assert the required checks."""
    options = DemoOptions(chain="anvil", seed=seed, out=folder / f"report-{seed}.json", participants=CHAOS_PARTICIPANTS)
    machines = ChaosSupervisor(options.workspace / "logs", switch)
    demo = ChaosDemo(options, machines, lambda stage: print(f"  {stage}", flush=True), switch=switch)
    with workspace.locked(options.out):
        try:
            report: dict[str, Any] = await demo.run()
        finally:
            await demo.stop_faults()
    demo.proxy.__exit__()
    print(f"seed {seed}: {dict(demo.injected)}, requests {demo.proxy.seen}")
    checks = [check for check in report["checks"] if any(name in check["name"] for name in REQUIRED_CHECKS)]
    assert len(checks) == len(REQUIRED_CHECKS)
    for check in report["checks"]:
        print("  ", "passed" if check["passed"] else "FAILED", check["name"], check["detail"])
    broken = [check for check in checks if not check["passed"]]
    assert not broken, f"seed {seed}, {options.workspace}: {broken}, {demo.failures}"


@contextlib.contextmanager
def network() -> Iterator[Switch | None]:
    """Create one host per fault target, plus host 0 for this thread and everything else."""
    with contextlib.ExitStack() as stack:
        try:
            switch = stack.enter_context(Switch(len(FAULT_TARGETS) + 1))
            stack.enter_context(switch.joined(0))
        except NamespacesUnavailableError as error:
            print(f"  partitions are disabled: {error}")
            switch = None
        yield switch


async def test_tokens_and_samples_are_conserved_under_faults(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demos, "TERMS", TERMS)
    monkeypatch.setattr(demos, "PARAMETERS", PARAMETERS)
    end, seed = time.monotonic() + 60 * MINUTES, SEED
    with network() as switch:
        while True:
            await run_once(seed, tmp_path, switch)
            seed += 1
            if time.monotonic() > end:
                break
