"""`eth_sendTransaction` for unlocked accounts, as in Ganache and Anvil. For contract tests only.

Reverts are reported in Ganache's error format, which test frameworks parse for the reason.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from eth_account import Account

from hydra_node.devnet.embedded.accounts import DevAccount
from hydra_node.devnet.embedded.encoding import FAILED, RpcError, data, parse_address, parse_object, parse_quantity
from hydra_node.devnet.embedded.evm import SealedBlock
from hydra_node.devnet.embedded.producer import BlockProducer

MINED_SECONDS = 30.0
_FEES = ("gasPrice", "maxFeePerGas", "maxPriorityFeePerGas")


class UnlockedAccounts:
    """Signs and sends transactions from the developer accounts, on a chain with instant mining."""

    def __init__(
        self, producer: BlockProducer, methods: Mapping[str, Callable[..., Any]], accounts: Sequence[DevAccount]
    ) -> None:
        self._producer = producer
        self._methods = methods
        self._keys = {bytes.fromhex(account.address[2:]): account.key for account in accounts}

    async def send(self, call: Any) -> str:
        """Sign and send a transaction, and wait until it is mined. Raises RpcError if it reverts."""
        fields = parse_object(call, "call")
        key = self._keys.get(parse_address(fields.get("from"), "from"))
        if key is None:
            raise RpcError(FAILED, f"unknown account {fields['from']}")
        raw = await asyncio.to_thread(self._sign, fields, key)
        tx_hash: str = await self._methods["eth_sendRawTransaction"](raw)
        block, index = await self._mined(bytes.fromhex(tx_hash[2:]))
        if index in block.failures:
            reason = data(block.failures[index])
            failure = {"error": "revert", "program_counter": 0, "return": reason, "reason": reason}
            raise RpcError(FAILED, "VM Exception while processing transaction: revert", {tx_hash: failure})
        return tx_hash

    async def _mined(self, tx_hash: bytes) -> tuple[SealedBlock, int]:
        async with asyncio.timeout(MINED_SECONDS):
            while True:
                # Take the event before the lookup, so that a block mined in between is not missed.
                built = self._producer.built
                found = await asyncio.to_thread(self._producer.chain.find, tx_hash)
                if found is not None:
                    return found
                await built.wait()

    def _sign(self, fields: Mapping[str, Any], key: bytes) -> str:
        sender = fields["from"]
        transaction: dict[str, Any] = {
            "chainId": int(self._methods["eth_chainId"](), 16),
            "nonce": fields.get("nonce") or self._methods["eth_getTransactionCount"](sender, "pending"),
            "gas": fields.get("gas") or self._methods["eth_estimateGas"](dict(fields)),
            "value": fields.get("value") or "0x0",
            "data": fields.get("input", fields.get("data")) or "0x",
        }
        if fields.get("to"):
            transaction["to"] = fields["to"]
        fees = {name: fields[name] for name in _FEES if fields.get(name)}
        transaction.update(fees or {"gasPrice": self._methods["eth_gasPrice"]()})
        for name in ("nonce", "gas", "value"):
            transaction[name] = parse_quantity(transaction[name], name)
        return f"0x{Account.from_key(key).sign_transaction(transaction).raw_transaction.hex()}"
