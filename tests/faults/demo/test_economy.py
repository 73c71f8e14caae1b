"""Chaos test of the demo with extra participants: all accounts must balance to the wei.

`make chaos SEED=n MINUTES=m` runs it repeatedly with seeded faults: killed and paused processes; dropped, duplicated
and corrupted RPC requests; reorgs; bit flips in stored blocks; full disks; network partitions; chain time ahead of all
clocks; and minutes of clock skew on half of the machines. Participants that exit early are restarted.
"""

import asyncio
import contextlib
import os
import random
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from examples.demo import participants, report, story
from examples.demo.cluster import NODE, SPONSOR, Cluster, Node
from examples.demo.participants import PARTICIPANTS, Actor, Part, names
from examples.demo.screen import Screen
from examples.demo.supervision import Participant
from harness.networks import NamespacesUnavailableError, Switch
from hydra_node.chain.contracts.plan import Parameters
from hydra_node.chain.rpc.client import Rpc
from hydra_node.session import config
from tests.support.chain.fault_proxy import FaultProxy, Plan
from tests.support.paths import ROOT
from tests.support.seeds import SEED

MINUTES = float(os.environ.get("HYDRA_MINUTES", "0"))
ROLES = (*PARTICIPANTS, *(Actor(name, Part.TRAINER) for name in ("fourth", "fifth", "sixth")))
FAULT_TARGETS = [role.name for role in ROLES]
MAX_SKEW_SECONDS = 300
"""Nodes tolerate twice this skew, see docs/explanation/p2p.md."""
PARAMETERS = Parameters(appeal_seconds=2, grace_seconds=30)
"""A copied commitment can complete a quorum, so the grace period must outlast a partition or a restart."""
BLOCK_SECONDS = 1
INTERRUPTED = 130
RPC_FAULTS = 0.01
"""The fraction of requests that get a fault."""
REQUIRED_CHECKS = (
    *(f"contributor {name}" for name in names(Part.CONTRIBUTOR)),
    "of honest rows were accepted",
    "accounts balance",
    "equals its certified samples times the rate",
    "certified once",
    "never restarted",
    "bit-identical",
    "no honest trainer was accused",
    "all published rewards were claimed",
)
"""The checks that must pass under any fault."""

pytestmark = [pytest.mark.timeout(60 * MINUTES + 1200), pytest.mark.stress]


def machine(name: str) -> int:
    """Return a participant's host. Processes exempt from faults run on host 0."""
    return FAULT_TARGETS.index(name) + 1 if name in FAULT_TARGETS else 0


class ChaosCluster(Cluster):
    """Gives each participant its own machine, injects faults, and restarts participants that exit early.

    Half of the machines have a clock skew of up to `MAX_SKEW_SECONDS`. Without a `switch` they all share loopback and
    cannot be partitioned.
    """

    switch: Switch | None = None
    chain: Rpc

    async def spawn(self, node: Node, module: str, *arguments: str) -> None:
        rng = random.Random(f"{SEED} {node.name}")
        if node.name in FAULT_TARGETS and rng.random() < 0.5:
            skew = str(rng.randint(-MAX_SKEW_SECONDS, MAX_SKEW_SECONDS))
            module, arguments = "tests.support.clock_skew", (skew, module, *arguments)
            search_path = os.pathsep.join([str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])])
            node = replace(node, env={**node.env, "PYTHONPATH": search_path})
        if self.switch is not None:
            host = machine(node.name)
            env = {**node.env, "HYDRA_LISTEN": f"{self.switch.address(host)}:0"}
            node = replace(node, env=env, wrapper=self.switch.within(host) if host else ())
        await super().spawn(node, module, *arguments)

    @contextlib.asynccontextmanager
    async def faults(self, seed: int) -> AsyncIterator[None]:
        """Inject faults and restart participants within the context."""
        self.may_fail.update(FAULT_TARGETS)
        tasks = [asyncio.create_task(self._keep_alive(name)) for name in FAULT_TARGETS]
        tasks.append(asyncio.create_task(self._inject_faults(seed)))
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            for result in await asyncio.gather(*tasks, return_exceptions=True):
                if isinstance(result, Exception):
                    raise result

    async def claim(self) -> None:
        """Claim by command, since a participant restarted after its job waits for the next one."""
        earners = [*names(Part.CONTRIBUTOR), *names(Part.TRAINER)]
        await asyncio.gather(*(self[name].stop() for name in earners))
        for name in earners:
            await self.spawn(Node(name), NODE, "claim")
        await self.exits(*earners)

    async def _keep_alive(self, name: str) -> None:
        while True:
            await asyncio.sleep(0.1)
            if name in self.participants and not self[name].running:
                if is_done(self[name]):
                    return
                await self.kill_and_restart(name)

    async def _inject_faults(self, seed: int) -> None:
        rng, injected = random.Random(seed), Counter[str]()
        faults = ("kill", "stop", "reorg", "corrupt", "fill", *(() if self.switch is None else ("partition",)))
        try:
            while True:
                await asyncio.sleep(rng.uniform(0.5, 4))
                running = [p for name, p in self.participants.items() if name in FAULT_TARGETS and p.running]
                if running:
                    what = rng.choice(faults)
                    await self._inject(what, rng.choice(running), rng)
                    injected[what] += 1
        finally:
            print(f"seed {seed}: {dict(injected)}")

    async def _inject(self, what: str, participant: Participant, rng: random.Random) -> None:
        store = self.folder / participant.name / "store"
        if what == "kill":
            participant.send_signal(signal.SIGKILL)
        elif what == "stop":
            participant.send_signal(signal.SIGSTOP)
            try:
                await asyncio.sleep(rng.uniform(0.5, 4))
            finally:
                participant.send_signal(signal.SIGCONT)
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
            config.update({"disk_limit": "1e-9"}, store.parent)
            try:
                await asyncio.sleep(rng.uniform(0.5, 2))
            finally:
                config.update({"disk_limit": None}, store.parent)


def is_done(participant: Participant) -> bool:
    """Return whether the participant finished, was interrupted or was banned."""
    return participant.process.returncode in {0, INTERRUPTED} or participant.last("banned") is not None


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


async def run_demo(seed: int, folder: Path, switch: Switch | None) -> dict[str, Any]:
    """Run the demo's stages under faults, with a faulty proxy before the chain, and return the report."""
    screen = Screen(Console(force_terminal=False))
    trainers, validators = story.nodes(Part.TRAINER), story.nodes(Part.VALIDATOR)
    contributors = names(Part.CONTRIBUTOR)
    host = "127.0.0.1" if switch is None else switch.address(0)
    async with ChaosCluster.start(
        folder, trainers, validators, others=contributors, chain="anvil", listen=f"{host}:0", parameters=PARAMETERS
    ) as cluster:
        cluster.switch, cluster.chain = switch, Rpc(cluster.env["HYDRA_RPC"])
        with FaultProxy(cluster.env["HYDRA_RPC"], Plan(seed, RPC_FAULTS), host) as proxy:
            cluster.env["HYDRA_RPC"] = proxy.url
            async with cluster.faults(seed):
                await story.find_the_gap(cluster, seed, screen)
                await story.collect_data(cluster, screen)
                await cluster.exits(SPONSOR)
            await cluster.claim()
            print(f"requests {proxy.seen}")
            return await asyncio.to_thread(report.compute, cluster)


async def run_once(seed: int, folder: Path, switch: Switch | None) -> None:
    """Run the demo once and assert the required checks."""
    result = await run_demo(seed, folder, switch)
    checks = [check for check in result["checks"] if any(name in check["name"] for name in REQUIRED_CHECKS)]
    assert len(checks) == len(REQUIRED_CHECKS)
    for check in result["checks"]:
        print("  ", "passed" if check["passed"] else "FAILED", check["name"], check["detail"])
    broken = [check for check in checks if not check["passed"]]
    assert not broken, f"seed {seed}, {folder}: {broken}"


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
    monkeypatch.setattr(participants, "PARTICIPANTS", ROLES)
    end, seed = time.monotonic() + 60 * MINUTES, SEED
    with network() as switch:
        while True:
            await run_once(seed, tmp_path / f"seed-{seed}", switch)
            seed += 1
            if time.monotonic() > end:
                break
