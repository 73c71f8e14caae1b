"""A local chain with the contracts deployed, and helpers for sending on it."""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.deploy import Funds, deploy, fund
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.outbox import OutboxEntry
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import ContractCall
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.devnet.chains import LocalChain
from tests.support.chain.keys import DEPLOYER_KEY


@dataclass(frozen=True)
class Account:
    """A new account with its key, wallet and client."""

    key: bytes
    wallet: Wallet
    client: ChainClient


class Network:
    """The contracts on a chain, and the account that holds all tokens."""

    def __init__(self, chain: LocalChain, state_dir: Path) -> None:
        self.url = chain.rpc_url
        self.rpc = Rpc(chain.rpc_url)
        self._state_dir = state_dir
        self._funder = Sender(self.rpc, Wallet.from_key(DEPLOYER_KEY), state_dir)
        self.deployment = deploy(self.rpc, self._funder, state_dir / "deployment.json")
        self.treasury = ChainClient(self.rpc, self.deployment, self._funder, with_transfers=True)

    def account(self, *, gas: int = 10**18, tokens: int = 0) -> Account:
        """Create an account funded with ether and tokens, in wei."""
        key = secrets.token_bytes(32)
        wallet = Wallet.from_key(key)
        fund(self._funder, self.deployment, {wallet.address: Funds(gas, tokens)})
        sender = Sender(self.rpc, wallet, self._state_dir)
        return Account(key, wallet, ChainClient(self.rpc, self.deployment, sender, with_transfers=True))

    def client(self, *, gas: int = 10**18, tokens: int = 0) -> ChainClient:
        """Return a client for a new funded account."""
        return self.account(gas=gas, tokens=tokens).client


@contextmanager
def mining_stopped(network: Network) -> Iterator[None]:
    """Disable Anvil's automine for the duration of the block."""
    network.rpc.request("evm_setAutomine", False)
    try:
        yield
    finally:
        network.rpc.request("evm_setAutomine", True)


def gift(receiver: str, value: int = 7) -> ContractCall:
    return ContractCall("gift", receiver, b"", value=value, gas=21_000)


def submit(sender: Sender, call: ContractCall) -> OutboxEntry:
    """Broadcast a call and stop waiting, like an interrupted command. `sender.send(call)` resumes it."""
    with sender.batch() as batch:
        return sender.submit(batch, call)


def balance(network: Network, account: str) -> int:
    return int(network.rpc.request("eth_getBalance", account, "latest"), 16)
