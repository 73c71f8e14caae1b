"""What stands in for a public testnet: Anvil behind a hosted endpoint's faults, a token like USDC, and drand.

A block comes every second, and some are reorganized. Chain time skips only the periods in which everybody just waits.
"""

import asyncio
import contextlib
import random
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from hydra_node.chain.bindings import events
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.generated import HydraToken
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcError
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.devnet.chains import ChainSpec, launch
from hydra_validator.committee.votes import current_schedule
from tests.support.chain.drand import drand_relay
from tests.support.chain.fault_proxy import FaultProxy, Plan
from tests.support.chain.faults import HOSTED_FAULTS
from tests.support.chain.keys import DEPLOYER_KEY
from tests.support.chain.stablecoin import USDC, deploy_stablecoin

CHAIN_ID = 31338  # not that of a development chain, so that nodes wait for finality as they do in public
SUPPLY = 10_000 * USDC  # all that the friends have
FAULT_RATE = 0.1
OUTAGE_EVERY = 30.0
REORG_RATE = 0.02
REVIEW_SECONDS = 20  # of an appeal period, which pass before the rest is skipped


@dataclass
class PublicChain:
    """A running chain. `rpc` and `client` bypass the faults, and the latter is set once Hydra is deployed.

    `departed` is the address of a validator that will never vote again.
    """

    rpc: Rpc
    endpoint: FaultProxy
    drand: str
    token: HydraToken
    client: ChainClient | None = None
    departed: str = ""

    def give_ether(self, address: str) -> None:
        self.rpc.request("anvil_setBalance", address, hex(10**18))

    async def mine(self, seed: int) -> None:
        """Mine until canceled."""
        chance = random.Random(seed)
        await asyncio.to_thread(self.rpc.request, "evm_setAutomine", False)
        while True:
            await asyncio.gather(asyncio.to_thread(self._mine_block, chance), asyncio.sleep(1))

    def _mine_block(self, chance: random.Random) -> None:
        idle_ends: list[int] = []
        now: int = self.rpc.w3.eth.get_block("latest")["timestamp"]
        if self.client is not None:
            if chance.random() < REORG_RATE:
                with self.endpoint.paused():  # a real node never shows the states in between
                    self._reorganize(chance.randint(1, 3))
                now += 1
            self.client.history.refresh()
            idle_ends = [end for end in _idle_until(self.client, now, self.departed) if end > now]
        self.rpc.request("evm_mine", min(idle_ends, default=now + 1))

    def _reorganize(self, depth: int) -> None:
        """Replace the latest blocks. As on a real chain, their transactions return to the pool and are mined again."""
        request = self.rpc.request
        head = self.rpc.w3.eth.block_number
        blocks = [request("eth_getBlockByNumber", hex(head - back), False) for back in reversed(range(depth))]
        signed = [[request("eth_getRawTransactionByHash", each) for each in block["transactions"]] for block in blocks]
        request("anvil_rollback", depth)
        for block, transactions in zip(blocks, signed, strict=True):
            for transaction in transactions:
                with contextlib.suppress(RpcError):  # its sender was first
                    request("eth_sendRawTransaction", transaction)
            request("evm_mine", int(block["timestamp"], 16) + 1)
        self.endpoint.seen["reorg"] += 1


@contextlib.contextmanager
def public_chain(folder: Path, host: str, seed: int) -> Iterator[PublicChain]:
    """Serve the endpoint and the drand relay at the IP address `host`."""
    l1_gas = 150_000 if seed % 2 else 0  # Anvil does not use it up, so it would hide estimates that are too low
    plan = Plan(seed, FAULT_RATE, HOSTED_FAULTS, OUTAGE_EVERY, hosted=True, l1_gas=l1_gas)
    with (
        launch(ChainSpec("anvil", block_time=0, chain_id=CHAIN_ID), folder / "chain.log") as anvil,
        FaultProxy(anvil.rpc_url, plan, host) as endpoint,
        drand_relay(host=host) as drand,
    ):
        rpc = Rpc(anvil.rpc_url)
        faucet = Sender(rpc, Wallet.from_key(DEPLOYER_KEY), folder / "faucet")
        yield PublicChain(rpc, endpoint, drand, HydraToken(rpc, deploy_stablecoin(faucet), faucet))


def _idle_until(client: ChainClient, now: int, departed: str) -> Iterator[int]:
    """Yield the ends of the periods in which honest participants have nothing left to do."""
    assert client.deployment.origin is not None
    maturity = int(client.deployment.origin.parameters["maturity_seconds"])
    if not client.history.find(events.JobOpened):
        yield from (staked.timestamp + maturity for staked in client.history.find(events.Staked))
    for opened in client.history.find(events.VoteOpened):
        if not opened.vote.snapshot:  # a jury has other voters too
            yield from _phases_of_only_the_departed(client.history, opened, departed)
    for proposed in client.history.find(events.ResultProposed):
        if now >= proposed.timestamp + REVIEW_SECONDS:
            yield proposed.appeal_end


def _phases_of_only_the_departed(history: EventStore, opened: events.VoteOpened, departed: str) -> Iterator[int]:
    """Yield the ends of a vote's phases in which all other members have acted."""
    members = {each.validator for each in history.find(events.Accepted, job_id=opened.job_id)} - {departed}
    if members <= {each.validator for each in history.find(events.Reported, vote_id=opened.vote_id)}:
        yield current_schedule(history, opened).report_end
    if members <= {each.validator for each in history.find(events.BallotCommitted, vote_id=opened.vote_id)}:
        yield current_schedule(history, opened).commit_end
