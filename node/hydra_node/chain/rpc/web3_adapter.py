"""Run web3.py over Hydra's own connection, to estimate and send transactions and to read receipts and blocks."""

from collections.abc import Callable
from functools import partial
from typing import Any, cast

import hydra_node.chain.preload

from web3 import Web3
from web3.eth import Eth
from web3.method import Method
from web3.middleware import FormattingMiddlewareBuilder
from web3.providers import JSONBaseProvider
from web3.types import BlockData, BlockIdentifier, RPCEndpoint, RPCResponse

from hydra_node.chain.rpc.provider import FailoverProvider
from hydra_node.chain.rpc.schema import RESULTS, parse_result

_HASH_DIGITS = 64


def create_web3(provider: FailoverProvider) -> Web3:
    """Return a `Web3` for a `provider`, without ENS or the default middleware, which add requests."""
    formatters = {method: partial(parse_result, method, ()) for method in RESULTS}
    middleware = FormattingMiddlewareBuilder.build(result_formatters=formatters)
    w3 = Web3(_Provider(provider), middleware=[middleware], ens=cast(Any, None))
    w3.eth = _ThreadSafeEth(w3)
    return w3


class _Provider(JSONBaseProvider):
    global_ccip_read_enabled = False  # a contract must not make this process fetch URLs (EIP-3668)

    def __init__(self, provider: FailoverProvider) -> None:
        super().__init__()
        self._provider = provider

    def make_request(self, method: str, params: Any) -> RPCResponse:
        return {"jsonrpc": "2.0", "id": 0, "result": self._provider.make_request(method, params)}


class _ThreadSafeEth(Eth):
    """Names the RPC method of `get_block` itself.

    web3.py stores its choice between the two methods on an object that all threads share, so one thread could send a
    hash with another's method. Its filters, and its lookups of uncles and transactions by block, have the same race.
    Hydra uses none of them.
    """

    _by_hash: Method[Callable[..., BlockData]] = Method(RPCEndpoint("eth_getBlockByHash"))
    _by_number: Method[Callable[..., BlockData]] = Method(RPCEndpoint("eth_getBlockByNumber"))

    def get_block(self, block_identifier: BlockIdentifier, full_transactions: bool = False) -> BlockData:
        is_written_hash = isinstance(block_identifier, str) and len(block_identifier.removeprefix("0x")) == _HASH_DIGITS
        if is_written_hash or isinstance(block_identifier, bytes):
            return self._by_hash(block_identifier, full_transactions)
        return self._by_number(block_identifier, full_transactions)
