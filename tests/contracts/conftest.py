"""One deployment, by the same plan and script as everywhere; every test starts from it anew."""

from __future__ import annotations

import gc
import sys
import time
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from brownie import chain, web3
from eth_account import Account
from eth_utils import keccak
from requests import Session
from web3 import HTTPProvider
from web3.exceptions import TransactionNotFound
from world import HYDRA, PARAMETERS, TRAINER, VALIDATOR, World

from scripts.deploy import deploy

RECEIPT_SECONDS = 5.0
REQUEST_SECONDS = 120.0


@pytest.fixture(scope="session")
def world(quick_requests, receipts_in_time, accounts):
    """Deployed contracts; everybody has 5,000 HYDRA; three validators and three trainers stake 100 each."""
    world = World(deploy(accounts[0], PARAMETERS), accounts)
    world.supply(world.sponsor, world.stranger, *world.contributors, *world.validators, *world.trainers)
    world.stake_all(VALIDATOR, world.validators)
    world.stake_all(TRAINER, world.trainers)
    return world


@pytest.fixture(scope="module")
def swarm(world):
    """A running job and its five trainers, whose keys are known."""
    keys = [Account.from_key(keccak(f"trainer {i}".encode())) for i in range(5)]
    job_id = world.open_training()
    for key in keys:
        person = world.accounts.add(key.key)
        world.treasury.transfer(person, "1 ether")
        world.supply(person)
        world.stakes.stake(TRAINER, 100 * HYDRA, {"from": person})
        world.join(job_id, person)
    return job_id, keys


@pytest.fixture(scope="session", autouse=True)
def quick_requests():
    """Half of the tests' time, else: asking for the chain's id and the price of gas before each transaction, looking
    for a proxy before each request, reading the source of all callers before each snapshot, and going through all
    objects there are after each test."""
    session = Session()
    session.trust_env = False
    web3.provider = HTTPProvider(
        web3.provider.endpoint_uri,
        {"timeout": REQUEST_SECONDS},
        session=session,
        cache_allowed_requests=True,
        cacheable_requests={"eth_chainId"},
    )
    for middleware in ("validation", "gas_price_strategy"):
        web3.middleware_onion.remove(middleware)
    gc.freeze()
    with patch("brownie.network.rpc.inspect", SimpleNamespace(stack=caller)):
        yield


def caller():
    """As much of `inspect.stack()` as brownie looks at: who called the function that asks."""
    return None, SimpleNamespace(frame=sys._getframe(2))


@pytest.fixture(scope="session", autouse=True)
def receipts_in_time():
    """Anvil shows a nonce as used a moment before the receipt; brownie takes that for a lost transaction."""
    ask = web3.eth.get_transaction_receipt

    def patiently(tx_hash):
        deadline = time.monotonic() + RECEIPT_SECONDS
        while True:
            try:
                return ask(tx_hash)
            except TransactionNotFound:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.01)

    with patch.object(web3.eth, "get_transaction_receipt", patiently):
        yield


@pytest.fixture(scope="module")
def module_isolation(world):
    """Undo each module's transactions; brownie's fixture of this name would undo the deployment, too."""
    beginning = chain._take_snapshot()
    yield
    chain._revert(beginning)


@pytest.fixture(autouse=True)
def isolation(fn_isolation):
    """Undo each test's transactions. The newest block may then be minutes old, and tests reckon from its time."""
    chain.mine()
