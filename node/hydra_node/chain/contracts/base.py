"""The base class of the generated contract bindings."""

from collections.abc import Callable
from typing import Any, ClassVar

from eth_abi.exceptions import DecodingError
from eth_utils.abi import collapse_if_tuple
from eth_utils.address import to_checksum_address

from hydra_node.chain.abi.artifacts import load
from hydra_node.chain.abi.codec import encode_call, from_abi, offline_web3
from hydra_node.chain.abi.reverts import decode_revert, explain_reverts, revert_data
from hydra_node.chain.amounts import BASE_UNITS, Currency
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcError
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.tx.transactions import ContractCall, Receipt
from hydra_node.errors import HydraError


def require_sender(sender: Sender | None, action: str) -> Sender:
    """Return the sender, or raise HydraError on behalf of a read-only client."""
    if sender is None:
        raise HydraError(f"{action} needs a wallet", remedy="select one with --wallet")
    return sender


class Contract:
    """A deployed contract. `scripts.generate_bindings` generates one subclass per contract."""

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
        """Encode a call by function name, for `Sender.send`."""
        title = f"{self.NAME}.{function}"
        self._require_callable(title)
        return ContractCall(title, self.address, encode_call(self.NAME, function, args), gas=gas)

    def resume(self, key: str) -> Receipt | None:
        """Wait for the transaction that was sent to this contract with an idempotency key, if any."""
        return self._sender.resume(self._scoped(key)) if self._sender else None

    def next_key(self, series: str) -> str:
        """Wait for the earlier calls of a series, and return the key for the next one. See `Sender.next_key`."""
        sender = require_sender(self._sender, self.NAME)
        return sender.next_key(self._scoped(series)).removeprefix(self._scoped(""))

    def _scoped(self, key: str) -> str:
        # IDs restart in every deployment, and an account may use several.
        return f"{self.address}/{key}"

    def view(self, name: str, *args: Any) -> Any:
        """Return the result of a view function at the latest block. Raises `RevertedError`."""
        title = f"{self.NAME}.{name}"
        self._require_callable(title)
        outputs = load(self.NAME).function(name)["outputs"]
        call = {"to": to_checksum_address(self.address), "data": f"0x{encode_call(self.NAME, name, args).hex()}"}
        try:
            # Not through web3.py's contracts, which take seconds for each megabyte that a host answers.
            data = bytes.fromhex(self._rpc.request("eth_call", call, "latest")[2:])
            result = offline_web3().codec.decode([collapse_if_tuple(each) for each in outputs], data)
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
        return from_abi(outputs[0], result[0]) if len(outputs) == 1 else tuple(map(from_abi, outputs, result))

    def send(self, name: str, *args: Any, key: str | None = None) -> Receipt:
        """Send a transaction, at most once per idempotency `key`, and wait until it is mined. See `Sender.send`."""
        sender = require_sender(self._sender, f"{self.NAME}.{name}")
        scoped_key = None if key is None else self._scoped(key)
        with explain_reverts(self._currency):
            return sender.send(self.call(name, *args), key=scoped_key)
