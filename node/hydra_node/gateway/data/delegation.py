"""Find out beforehand whether the registry will take a signature of an account that has delegated to code (EIP-7702).

For an account with code, the registry does not recover the key, but asks that code (ERC-1271). A wallet's "smart
account" may have no such function, or may want another form of signature.
"""

from collections.abc import Mapping
from typing import Any

from eth_abi.abi import encode

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rpc.errors import RpcError
from hydra_node.chain.wallet.signatures import typed_data_hash
from hydra_node.gateway.data.uploads import RelayRefusedError

_IS_VALID_SIGNATURE = "0x1626ba7e"  # the function's selector, which is also its answer for a valid signature


def require_accepted(client: ChainClient, account: str, message: Mapping[str, Any], signature: bytes) -> None:
    """Raise RelayRefusedError if `account` has code that refuses its key's signature of an EIP-712 message. Blocking.

    Raises:
        RpcError: The chain could not be asked.
    """
    rpc = client.rpc
    if rpc.request("eth_getCode", account, "latest") == "0x":
        return
    query = _IS_VALID_SIGNATURE + encode(["bytes32", "bytes"], [typed_data_hash(message), signature]).hex()
    try:
        answer = rpc.request("eth_call", {"from": client.submissions.address, "to": account, "data": query}, "latest")
    except RpcError as error:
        if not error.is_verdict:
            raise
        answer = ""
    if not answer.startswith(_IS_VALID_SIGNATURE + "00" * 28):
        raise RelayRefusedError(
            "this account is a smart account (EIP-7702) whose code does not accept its own key's signature",
            remedy="switch it back to a standard account in your wallet, and try again",
        )
