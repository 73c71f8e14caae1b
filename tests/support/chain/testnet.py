"""A network under the testnet profile, on an Anvil whose time passes quickly and skips idle waits."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path

from examples.demo.cluster import Cluster, Node, _create_wallet
from examples.demo.time_warp import TimeWarp
from hydra_node.chain.bindings import events
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.deploy import Funds, Parameters, deploy, fund
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcError
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.devnet.chains import ChainSpec, attach, launch
from tests.support.chain.drand import PUBLIC_KEY, drand_relay
from tests.support.chain.fault_proxy import FaultProxy, Plan
from tests.support.chain.stablecoin import USDC, deploy_stablecoin

CHAIN_ID = 421614
BLOCK_SECONDS = 0.2
"""Real time between blocks. Each is at least one second of chain time."""
REORG_RATE = 0.02
CEILINGS = {"max_memory_bytes": 4 * 10**9, "max_disk_bytes": 2 * 10**9}
"""Below the profile's, so that validators start on any machine that runs the tests."""
FUNDS = Funds(ether=10**18, tokens=10_000 * USDC)


class PublicCluster(Cluster):
    """A cluster that pays in a six-decimal token and draws with drand. Only its own `client` bypasses the proxy."""

    proxy: FaultProxy

    async def _watch_memory(self) -> None:
        """Measure nothing, which saves processor time."""

    def _deploy(self, _chain: str, rpc_url: str, names: Sequence[str]) -> None:
        rpc = Rpc(rpc_url)
        sender = Sender(rpc, Wallet.from_key(attach(rpc_url).deployer_key()), self.folder / "deployer")
        parameters = Parameters("testnet", token=deploy_stablecoin(sender), drand_key=PUBLIC_KEY, **CEILINGS)
        deployment = deploy(rpc, sender, self.folder / "deployment.json", parameters)
        self.client = ChainClient(rpc, deployment)
        self.addresses = {name: _create_wallet(self.folder / name) for name in names}
        fund(sender, deployment, dict.fromkeys(self.addresses.values(), FUNDS))


@contextlib.asynccontextmanager
async def public_cluster(
    folder: Path, plan: Plan, trainers: Sequence[Node], validators: Sequence[Node], contributors: Sequence[str]
) -> AsyncIterator[PublicCluster]:
    """Start the chain, the proxy with the faults of `plan`, a drand relay and a bootstrap peer."""
    with (
        launch(ChainSpec("anvil", block_time=0, chain_id=CHAIN_ID), folder / "chain.log") as chain,
        FaultProxy(chain.rpc_url, plan) as proxy,
        drand_relay() as drand,
    ):
        starting = PublicCluster.start(folder, trainers, validators, others=contributors, chain=chain.rpc_url)
        async with starting as cluster, asyncio.TaskGroup() as group:
            cluster.proxy = proxy
            cluster.env |= {"HYDRA_RPC": proxy.url, "HYDRA_DRAND": drand}
            mining = group.create_task(_mine(cluster, len(contributors)))
            yield cluster
            mining.cancel()


async def _mine(cluster: PublicCluster, contributors: int) -> None:
    client, chance = cluster.client, cluster.proxy.plan.random

    def mine_block() -> None:
        if client.history.find(events.Staked) and chance.random() < REORG_RATE:
            _reorganize(client.rpc, chance.randint(1, 3))
            cluster.proxy.seen["reorg"] += 1
        head = client.rpc.request("eth_getBlockByNumber", "latest", False)
        if head["transactions"] or int(head["number"], 16) % 10 == 0:
            client.history.refresh()
        now = int(head["timestamp"], 16)
        timestamp = min((end for end in _idle_until(client, contributors) if end > now), default=now + 1)
        client.rpc.request("evm_mine", timestamp)

    await asyncio.to_thread(client.rpc.request, "evm_setAutomine", False)
    while True:
        await asyncio.gather(asyncio.to_thread(mine_block), asyncio.sleep(BLOCK_SECONDS))


def _reorganize(rpc: Rpc, depth: int) -> None:
    """Replace the latest blocks. As on a real chain, their transactions return to the pool and are mined again."""
    head = rpc.w3.eth.block_number
    blocks = [rpc.request("eth_getBlockByNumber", hex(head - back), False) for back in reversed(range(depth))]
    signed = [[rpc.request("eth_getRawTransactionByHash", each) for each in block["transactions"]] for block in blocks]
    rpc.request("anvil_rollback", depth)
    for block, transactions in zip(blocks, signed, strict=True):
        for transaction in transactions:
            with contextlib.suppress(RpcError):  # its sender was first
                rpc.request("eth_sendRawTransaction", transaction)
        rpc.request("evm_mine", int(block["timestamp"], 16) + 1)


def _idle_until(client: ChainClient, contributors: int) -> Iterator[int]:
    """Yield the ends of the periods in which honest participants have nothing left to do."""
    assert client.deployment.origin is not None
    maturity = int(client.deployment.origin.parameters["maturity_seconds"])
    if not client.history.find(events.JobOpened):
        yield from (event.timestamp + maturity for event in client.history.find(events.Staked))
    yield from TimeWarp(client, contributors).skippable_deadlines()
    yield from (event.appeal_end for event in client.history.find(events.ResultProposed))
