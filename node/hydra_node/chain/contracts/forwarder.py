"""Move the tokens of an account that has no ether, at another account's expense, through the contract `Forwarder`.

The owner signs two messages: the token's EIP-2612 permit for the forwarder, and a move that names the recipient.

The forwarder is not in `plan.json` or in a deployment file, since a contract that was added there would make every
existing network that of another release. Whoever first needs it has the deployment's factory create it. Its CREATE2
address commits to its code and to the token, so it does not matter who that was.
"""

from dataclasses import astuple, dataclass
from typing import Any

from hydra_node.chain.abi.artifacts import load
from hydra_node.chain.abi.codec import encode_call
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.erc20 import read_permit_domain
from hydra_node.chain.contracts.generated import Forwarder
from hydra_node.chain.contracts.plan import create2_address
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.tx.transactions import ContractCall
from hydra_node.chain.wallet.signatures import typed_data

MOVE_GAS = 250_000
"""The gas limit of a move, including its permit, at `state_prices.BASE_PRICES`."""


@dataclass(frozen=True, slots=True)
class TokenMove:
    """A transfer of `amount` wei from `owner` to `recipient`, which may be made until the chain time `deadline`."""

    owner: str
    recipient: str
    amount: int
    deadline: int


class Forwarding:
    """The messages and transactions with which the wallet of `client` moves tokens for their owners. Methods block.

    Get one from `find_forwarding`.

    Attributes:
        address: The forwarder's address, also before it is created.
    """

    def __init__(self, client: ChainClient, factory: str, permit_domain: dict[str, str | int]) -> None:
        code = _creation_code(client.token.address)
        self.address = create2_address(factory, code)
        self._client = client
        self._creation = ContractCall("creation of Forwarder", factory, encode_call("Factory", "create", (code,)))
        self._contract = Forwarder(client.rpc, self.address)
        self._permit_domain = permit_domain

    def exists(self) -> bool:
        """Return whether the forwarder has been created."""
        return bool(self._client.rpc.request("eth_getCode", self.address, "latest") != "0x")

    def create(self) -> None:
        """Create the forwarder unless it exists, and wait until that is mined."""
        if not self.exists():
            self._client.send(self._creation)

    def nonce(self, owner: str) -> int:
        """Return how many moves the account `owner` has made."""
        return self._contract.nonces(owner) if self.exists() else 0

    def move_message(self, move: TokenMove, nonce: int) -> dict[str, Any]:
        """Return the EIP-712 message with which an owner lets this wallet, and no other, make its move `nonce`."""
        chain_id = self._client.deployment.chain_id
        domain = {"name": "Hydra forwarder", "version": "1", "chainId": chain_id, "verifyingContract": self.address}
        fields = [
            ("owner", "address", move.owner),
            ("recipient", "address", move.recipient),
            ("amount", "uint256", move.amount),
            ("gateway", "address", self._client.address),
            ("nonce", "uint256", nonce),
            ("deadline", "uint256", move.deadline),
        ]
        return typed_data(domain, "Move", fields)

    def permit_message(self, move: TokenMove) -> dict[str, Any]:
        """Return the EIP-712 message with which an owner lets the forwarder spend the amount of a move."""
        fields = [
            ("owner", "address", move.owner),
            ("spender", "address", self.address),
            ("value", "uint256", move.amount),
            ("nonce", "uint256", self._client.token.nonces(move.owner)),
            ("deadline", "uint256", move.deadline),
        ]
        return typed_data(self._permit_domain, "Permit", fields)

    def call(self, move: TokenMove, signature: bytes, permit: bytes) -> ContractCall:
        """Encode a move with the owner's 65-byte signatures of `move_message` and `permit_message`."""
        r, s, v = permit[:32], permit[32:64], permit[64]
        return self._contract.call("move", astuple(move), signature, v, r, s, gas=MOVE_GAS)


def find_forwarding(client: ChainClient) -> Forwarding | None:
    """Return the means to move a network's token for its owners. Blocking.

    The result is None if the token has no EIP-2612 permits, or the deployment file names no factory.
    """
    origin = client.deployment.origin
    domain = read_permit_domain(client.rpc, client.token.address)
    return Forwarding(client, origin.factory, domain) if origin and domain else None


def loses_funds_at(deployment: Deployment, address: str) -> bool:
    """Return whether tokens or ether that are plainly sent to `address` could never be spent again.

    That holds for the zero address and for every contract of the network, including a forwarder that is yet to be made.
    """
    if deployment.loses_tokens_at(address):
        return True
    if deployment.origin is None:
        return False
    forwarder = create2_address(deployment.origin.factory, _creation_code(deployment.address("HydraToken")))
    return address.lower() == forwarder.lower()


def _creation_code(token: str) -> bytes:
    return bytes.fromhex(load(Forwarder.NAME).bytecode[2:] + token[2:].rjust(64, "0"))
