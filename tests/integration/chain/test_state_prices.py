"""Gas limits follow what a chain charges for new state, as under EIP-8037."""

import asyncio
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from aiohttp import web
from eth import constants
from eth.vm.forks.london import storage

from hydra_node.chain.abi.codec import encode_call
from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.amounts import ETHER
from hydra_node.chain.contracts.deploy import check_parameters, deploy
from hydra_node.chain.contracts.plan import Parameters
from hydra_node.chain.embedded import jsonrpc
from hydra_node.chain.embedded.api import EthApi
from hydra_node.chain.embedded.evm import EvmChain
from hydra_node.chain.embedded.producer import EagerProducer
from hydra_node.chain.embedded.store import ChainDatabase
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx import state_prices
from hydra_node.chain.tx.fees import DEFAULT_MAX_FEE
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import ContractCall, FeeCapError
from hydra_node.chain.wallet.keystore import Wallet

OWNER = Wallet.from_key(bytes([1]) * 32)
BYTE_GAS = 1530


@pytest.fixture
def rpc() -> Iterator[Rpc]:
    """Connect to a chain that counts as public, and that runs in this process, so that its prices can be changed."""
    balances = {bytes.fromhex(OWNER.address[2:]): 10**24}
    chain = EvmChain.open(ChainDatabase.open(None), 1337, int(time.time()), balances, shares_timestamps=True)
    producer, loop = EagerProducer(chain, 0), asyncio.new_event_loop()
    runner = web.AppRunner(jsonrpc.application(EthApi(producer).methods()))
    loop.run_until_complete(runner.setup())
    loop.run_until_complete(web.TCPSite(runner, "127.0.0.1", 0).start())
    threads = [threading.Thread(target=each, daemon=True) for each in (loop.run_forever, producer.run)]
    for thread in threads:
        thread.start()
    rpc = Rpc(f"http://127.0.0.1:{runner.addresses[0][1]}")
    rpc.treat_as_public()
    yield rpc
    asyncio.run_coroutine_threadsafe(runner.cleanup(), loop).result()
    loop.call_soon_threadsafe(loop.stop)
    producer.stop()
    for thread in threads:
        thread.join()
    loop.close()


@pytest.fixture
def dear_state(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let py-evm charge what EIP-8037 does for code, and for a slot what it does for 64 bytes of code."""
    sstore = storage.sstore_eip3529
    usual = sstore.args
    monkeypatch.setattr(constants, "GAS_CODEDEPOSIT", BYTE_GAS)
    sstore.__setstate__((sstore.func, (usual[0]._replace(sstore_set_gas=64 * BYTE_GAS),), {}, None))
    yield
    sstore.__setstate__((sstore.func, usual, {}, None))


def test_the_earlier_prices_change_no_limit(rpc: Rpc) -> None:
    prices = state_prices.measure(rpc)
    assert (prices.code_byte, prices.scale(450_000)) == (200, 450_000)
    assert state_prices.fit(rpc, 2**25) == 2**24


@pytest.mark.slow
@pytest.mark.usefixtures("dear_state")
def test_a_network_is_deployed_and_a_cap_rises_with_the_prices(rpc: Rpc, tmp_path: Path) -> None:
    prices = state_prices.measure(rpc)
    assert (prices.code_byte, prices.slot) == pytest.approx((BYTE_GAS, 64 * BYTE_GAS), rel=0.05)
    check_parameters(rpc, OWNER.address, Parameters())
    # The user's own cap on fees holds. Without one, the deployment goes on where it has stopped.
    with pytest.raises(FeeCapError) as refusal:
        deploy(rpc, Sender(rpc, OWNER, tmp_path, max_fee=DEFAULT_MAX_FEE), tmp_path / "deployment.json")
    assert ETHER.parse(refusal.value.remedy.split('"')[1]) > DEFAULT_MAX_FEE
    sender = Sender(rpc, OWNER, tmp_path)
    token = deploy(rpc, sender, tmp_path / "deployment.json").address("HydraToken")
    assert sum("creation of Factory" in each.call.title for each in sender.outbox.entries()) == 1

    # An allowance takes one new slot, for which 60,000 gas suffice at the earlier prices, and 20,000 do not.
    approval = ContractCall("approval", token, encode_call("HydraToken", "approve", (token, 1)), gas=60_000)
    with pytest.raises(RevertedError, match=r"needs more than 9\d,\d{3} gas"):
        sender.send(replace(approval, gas=20_000), is_capped=True)
    sender.send(approval, is_capped=True)
    assert 100_000 < sender.outbox.entries()[-1].call.gas < prices.scale(60_000)
