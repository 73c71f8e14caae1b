"""One deployment with the public profile, to which the chain reverts after every test."""

import gc
import sys
import time
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from brownie import chain, web3
from requests import Session
from web3 import HTTPProvider
from web3.exceptions import TransactionNotFound
from world import PARAMETERS, World

from scripts.deploy import deploy

RECEIPT_SECONDS = 5.0
REQUEST_SECONDS = 120.0


@pytest.fixture(scope="session")
def finished(tmp_path_factory):
    """The deployment file of `world`."""
    return tmp_path_factory.mktemp("finished") / "deployment.json"


@pytest.fixture(scope="session")
def world(quick_requests, receipts_in_time, accounts, finished):
    return World(deploy(accounts[0], PARAMETERS, finished), accounts)


@pytest.fixture(scope="session", autouse=True)
def quick_requests():
    """Halve the run time by skipping redundant requests, proxy lookups, stack inspection and garbage collection."""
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
    """Return the part of `inspect.stack()` that brownie reads."""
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
    """Undo each test's transactions. The newest block may then be minutes old, and tests compute deadlines from it."""
    chain.mine()
