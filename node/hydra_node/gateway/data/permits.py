"""EIP-2612 permits, with which the gateway forwards pay for data to a payout address. Not every token has them."""

from typing import Any

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.amounts import MAX_AMOUNT
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.erc20 import read_text
from hydra_node.chain.rpc.errors import RpcError
from hydra_node.chain.wallet.keystore import Wallet

Domain = dict[str, str | int]
_VERSIONS = ("1", "2")  # of OpenZeppelin's tokens, and of USDC
_FIELDS = {"owner": "address", "spender": "address", "value": "uint256", "nonce": "uint256", "deadline": "uint256"}


def find_domain(client: ChainClient) -> Domain | None:
    """Return the EIP-712 domain under which the token accepts permits, or None. Only simulates transactions."""
    token = client.token.address
    name = read_text(client.rpc, token, "name")
    candidates: list[Domain] = [
        {"name": name, "version": version, "chainId": client.deployment.chain_id, "verifyingContract": token}
        for version in _VERSIONS
    ]
    accepted = [domain for domain in candidates if _accepts(client, domain)]
    # A token whose fallback function takes any call, as WETH's does, seems to accept them all.
    return accepted[0] if len(accepted) == 1 else None


def permit_message(domain: Domain, owner: str, spender: str) -> dict[str, Any]:
    """Return the message with which a new account lets `spender` move its tokens."""
    return {
        "types": {"Permit": [{"name": name, "type": kind} for name, kind in _FIELDS.items()]},
        "primaryType": "Permit",
        "domain": domain,
        "message": {"owner": owner, "spender": spender, "value": MAX_AMOUNT, "nonce": 0, "deadline": MAX_AMOUNT},
    }


def permit_arguments(owner: str, spender: str, signature: bytes) -> tuple[str, str, int, int, int, bytes, bytes]:
    """Return the arguments of the token's `permit` for a signed `permit_message`."""
    r, s, v = signature[:32], signature[32:64], signature[64]
    return owner, spender, MAX_AMOUNT, MAX_AMOUNT, v, r, s


def _accepts(client: ChainClient, domain: Domain) -> bool:
    owner = Wallet.create()
    signature = owner.sign_typed_data(permit_message(domain, owner.address, client.address))
    try:
        client.token.view("permit", *permit_arguments(owner.address, client.address, signature))
    except RevertedError:
        return False
    except RpcError as error:
        if error.matches(("opcode", "jump")):  # how old contracts fail, which nodes do not call a revert
            return False
        raise
    return True
