"""Read the symbol, decimals and permits of a network's token. It may be any ERC-20, so its answers are untrusted."""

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
"""The word that is shown after an amount if the token's own symbol cannot be used.

That is the case if the symbol is missing, is unsafe to print, or imitates the coin that pays for gas, such as "ETH".
"""
_GAS_UNITS = ("eth", "ether", "gwei", "wei")
_PERMIT_VERSIONS = ("1", "2")  # of OpenZeppelin's tokens, and of USDC
_WORD_BYTES = 32
_MAX_TEXT_BYTES = 1024


def read_currency(rpc: Rpc, token: str) -> Currency:
    """Read the symbol and decimals of the ERC-20 contract at the address `token`. An unsafe symbol becomes "tokens".

    Raises:
        HydraError: The token reports no usable decimals, or the request failed.
    """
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
    """Call the "name" or "symbol" `function` of an ERC-20 token, and return the untrusted text, or "" if absent."""
    answer = _ask(rpc, token, function)[:_MAX_TEXT_BYTES]
    try:
        if len(answer) == _WORD_BYTES:  # early tokens return a bytes32
            return answer.rstrip(b"\0").decode()
        return str(decode(["string"], answer)[0])
    except DecodingError, OverflowError, UnicodeDecodeError:
        return ""


def read_permit_domain(rpc: Rpc, token: str) -> dict[str, str | int] | None:
    """Return the EIP-712 domain of the permits (EIP-2612) of the ERC-20 at `token`, or None if it has none."""
    from hydra_node.chain.wallet.signatures import domain_separator

    separator, name = _ask(rpc, token, "DOMAIN_SEPARATOR"), read_text(rpc, token, "name")
    candidates: list[dict[str, str | int]] = [
        {"name": name, "version": version, "chainId": rpc.chain_id, "verifyingContract": token}
        for version in _PERMIT_VERSIONS
    ]
    return next((each for each in candidates if domain_separator(each) == separator), None)


def _ask(rpc: Rpc, token: str, function: str) -> bytes:
    """Return a getter's raw answer, which is empty if it reverts."""
    call = {"to": token, "data": "0x" + encode_call("HydraToken", function, ()).hex()}
    try:
        return bytes.fromhex(rpc.request("eth_call", call, "latest").removeprefix("0x"))
    except RpcError as error:
        # An old contract fails with an invalid opcode or jump, which nodes do not call a revert.
        if revert_data(error) is None and not error.matches(("opcode", "jump")):
            raise
        return b""
