"""A member's connections to the chain of its host."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import MagicMock

import pytest

from hydra_node.chain.embedded.jsonrpc import SimulatedCall
from hydra_node.chain.rpc import greeting, host_connection
from hydra_node.chain.rpc.hosted_url import HostAccess
from hydra_node.devnet.chains import free_port
from hydra_node.hosting.endpoint import Caller, ChainEndpoint
from hydra_node.hosting.member_api import MAX_SIMULATIONS, MemberApi, MemberBudget
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode

BURST = 3


async def test_a_member_that_keeps_polling_closes_the_connections_of_a_burst(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_connection, "MAX_IDLE_SECONDS", 0.2)
    all_asking = asyncio.Barrier(BURST)

    async def meet() -> int:
        return await all_asking.wait()

    async def poll() -> int:
        return 0

    caller = Caller({"meet": meet, "poll": poll})
    endpoint = ChainEndpoint(lambda *_: None, lambda _: caller)
    identity, port = Identity.from_seed(bytes(32)), free_port()
    member = host_connection.HostEndpoint(HostAccess(identity.public_key, bytes(range(32)), (f"127.0.0.1:{port}",)))
    async with PeerNode.start(identity, "127.0.0.1", port) as host, contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(endpoint.close)
        host.transport.share_port(greeting.PROTOCOL, endpoint.authenticate)
        await asyncio.gather(*(asyncio.to_thread(member.attempt, "meet", [], 10) for _ in range(BURST)))
        assert len(caller.connections) == BURST

        async with asyncio.timeout(10):
            while sum(not serving.done() for serving in caller.connections) > 1:
                await asyncio.to_thread(member.attempt, "poll", [], 10)


def test_many_wallets_cannot_run_many_simulations_at_once() -> None:
    one_too_many = threading.Barrier(MAX_SIMULATIONS + 1, timeout=0.3)

    def simulate(*_: object) -> None:
        with pytest.raises(threading.BrokenBarrierError):
            one_too_many.wait()

    chain = MagicMock(estimate_gas=simulate)
    chain.methods().__getitem__.return_value = simulate
    call = SimulatedCall.decode({"to": "0x" + "11" * 20})

    def ask_as_new_wallet(method: str) -> None:
        MemberApi(chain, MagicMock(addresses={}), MagicMock(), MemberBudget()).methods()[method](call)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(ask_as_new_wallet, 4 * ["eth_call", "eth_estimateGas"]))
