"""What a deployment's token says about itself. It may be any ERC-20, so its answers are a stranger's."""

from eth_abi.abi import decode
from eth_abi.exceptions import DecodingError

from hydra_node.chain.abi.codec import encode_call
from hydra_node.chain.abi.reverts import revert_data
from hydra_node.chain.amounts import SYMBOL, Currency
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcError
from hydra_node.errors import HydraError

MAX_DECIMALS = 36
UNNAMED = "tokens"
"""Stands in for a symbol that is missing, unsafe to show, or that of the coin which pays for gas."""
_GAS_UNITS = ("eth", "ether", "gwei", "wei")
_WORD_BYTES = 32
_MAX_TEXT_BYTES = 1024


def read_currency(rpc: Rpc, token: str) -> Currency:
    """Return the symbol and decimals of the token at an address. Raises HydraError, RpcError."""
    word = _ask(rpc, token, "decimals")[:_WORD_BYTES]
    decimals = int.from_bytes(word)
    if len(word) < _WORD_BYTES or decimals > MAX_DECIMALS:
        raise HydraError(
            f"the token at {token} does not report usable decimals",
            expected=f"an ERC-20 whose decimals() is at most {MAX_DECIMALS}",
            remedy="check that the address belongs to this chain",
        )
    symbol = read_text(rpc, token, "symbol")
    if not SYMBOL.fullmatch(symbol) or symbol.lower() in _GAS_UNITS:
        symbol = UNNAMED
    return Currency(symbol, decimals)


def read_text(rpc: Rpc, token: str, function: str) -> str:
    """Return the token's unchecked "name" or "symbol", or "" if it has none. ERC-20 makes both optional."""
    answer = _ask(rpc, token, function)[:_MAX_TEXT_BYTES]
    try:
        if len(answer) == _WORD_BYTES:  # early tokens return a bytes32
            return answer.rstrip(b"\0").decode()
        return str(decode(["string"], answer)[0])
    except (DecodingError, OverflowError, UnicodeDecodeError):
        return ""


def _ask(rpc: Rpc, token: str, function: str) -> bytes:
    """Return a getter's raw answer, which is empty if it reverts."""
    call = {"to": token, "data": "0x" + encode_call("HydraToken", function, ()).hex()}
    try:
        return bytes.fromhex(rpc.request("eth_call", call, "latest").removeprefix("0x"))
    except RpcError as error:
        if revert_data(error) is None:
            raise
        return b""
