"""The base class of the generated contract classes, which encodes, sends and decodes their calls."""

from collections.abc import Callable
from typing import Any, ClassVar

from eth_abi.exceptions import DecodingError
from eth_utils.abi import collapse_if_tuple
from eth_utils.address import to_checksum_address

from hydra_node.chain.abi.artifacts import load
from hydra_node.chain.abi.codec import encode_call, from_abi, lenient_codec
from hydra_node.chain.abi.reverts import decode_revert, explain_reverts, revert_data
from hydra_node.chain.amounts import BASE_UNITS, Currency
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcError
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import ContractCall, Receipt
from hydra_node.errors import HydraError


def require_sender(sender: Sender | None, action: str) -> Sender:
    """Return `sender`, or if it is None, raise a HydraError that says that `action` needs a wallet."""
    if sender is None:
        raise HydraError(f"{action} needs a wallet", remedy="select one with --wallet")
    return sender


class Contract:
    """A deployed contract whose functions can be called by name. Generated subclasses add typed methods.

    Args:
        rpc: The connection to the chain.
        address: The contract's address.
        sender: The account that sends transactions. Without one, only views can be called.
        currency: Returns the currency in which errors show amounts.
        require_callable: Takes a name such as "JobEscrow.claim", and raises if that function must not be called.
    """

    NAME: ClassVar[str]

    def __init__(
        self,
        rpc: Rpc,
        address: str,
        sender: Sender | None = None,
        currency: Callable[[], Currency] = lambda: BASE_UNITS,
        require_callable: Callable[[str], None] = lambda _title: None,
    ) -> None:
        self.address = address
        self._rpc = rpc
        self._sender = sender
        self._currency = currency  # for the amounts in reverts
        self._require_callable = require_callable

    def call(self, function: str, *args: Any, gas: int | None = None) -> ContractCall:
        """Encode a call of the Solidity `function` with `args`, without sending it.

        Pass the result to `Sender.send`.
        """
        title = f"{self.NAME}.{function}"
        self._require_callable(title)
        return ContractCall(title, self.address, encode_call(self.NAME, function, args), gas=gas)

    def resume(self, key: str) -> Receipt | None:
        """Wait for the transaction sent to this contract with an idempotency `key`, or return None if none was."""
        return self._sender.resume(self._scoped(key)) if self._sender else None

    def next_key(self, series: str) -> str:
        """Wait for the pending calls of a named `series`, and return the idempotency key for the next call in it.

        See `Sender.next_key`.
        """
        sender = require_sender(self._sender, self.NAME)
        return sender.next_key(self._scoped(series)).removeprefix(self._scoped(""))

    def _scoped(self, key: str) -> str:
        # IDs restart in every deployment, and an account may use several.
        return f"{self.address}/{key}"

    def view(self, name: str, *args: Any) -> Any:
        """Call the read-only Solidity function `name` at the latest block, and return its decoded result.

        Raises:
            RevertedError: The function reverted.
            HydraError: There is no such contract at the address.
        """
        title = f"{self.NAME}.{name}"
        self._require_callable(title)
        outputs = load(self.NAME).function(name)["outputs"]
        call = {"to": to_checksum_address(self.address), "data": f"0x{encode_call(self.NAME, name, args).hex()}"}
        try:
            # Not through web3.py's contracts, which take seconds for each megabyte that a host answers.
            data = bytes.fromhex(self._rpc.request("eth_call", call, "latest")[2:])
            result = lenient_codec().decode([collapse_if_tuple(each) for each in outputs], data)
        except RpcError as error:
            reason = revert_data(error)
            if reason is None:
                raise
            reverted = decode_revert(title, reason, error.message)
            reverted.restate(self._currency())
            raise reverted from None
        except DecodingError:
            remedy = "check that the deployment file belongs to this chain"
            if self._rpc.request("eth_getCode", call["to"], "latest") != "0x":
                raise HydraError(f"cannot decode the return data of {title}", remedy=remedy) from None
            raise HydraError(f"there is no {self.NAME} at {self.address}", remedy=remedy) from None
        return (
            from_abi(outputs[0], result[0]) if len(outputs) == 1 else tuple(map(from_abi, outputs, result, strict=True))
        )

    def send(self, name: str, *args: Any, key: str | None = None) -> Receipt:
        """Call the Solidity function `name` in a transaction, and wait until it is mined.

        With an idempotency `key`, the call is executed at most once. See `Sender.send` for the errors.
        """
        sender = require_sender(self._sender, f"{self.NAME}.{name}")
        scoped_key = None if key is None else self._scoped(key)
        with explain_reverts(self._currency):
            return sender.send(self.call(name, *args), key=scoped_key)
