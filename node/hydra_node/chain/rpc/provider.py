"""A web3.py provider that retries requests and fails over between HTTP endpoints.

Only a well-formed result or a definite error ends a request. After anything else, it moves to the next endpoint or is
retried; see `Outages`. The timeout starts short and grows quickly: a lost request is retried soon, but a slow node is
not flooded with duplicates. With several endpoints, each must pass a health check (chain ID and head block) before
first use and after every failure.

A signed transaction that may have arrived is never retried here, because Ganache executes a duplicate that arrives
while the original is being mined. `Sender` first checks whether the node has it.
"""

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast

from eth_abi.codec import ABICodec
from eth_abi.decoding import StringDecoder
from eth_abi.registry import registry
from web3 import Web3
from web3.eth import Eth
from web3.method import Method
from web3.middleware import FormattingMiddlewareBuilder
from web3.providers import BaseProvider, JSONBaseProvider
from web3.types import BlockData, BlockIdentifier, RPCEndpoint, RPCResponse

from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.chain.rpc.endpoints import ChainInfo, EndpointPool
from hydra_node.chain.rpc.errors import NoResponseError, RpcError, RpcUnavailableError, WrongChainError
from hydra_node.chain.rpc.freshness import Freshness
from hydra_node.chain.rpc.outages import Outages
from hydra_node.chain.rpc.schema import RESULTS, STATE_READS, parse_result, to_int
from hydra_node.chain.rpc.transport import HttpEndpoint

INITIAL_TIMEOUT = 2.0
SEND = "eth_sendRawTransaction"
_TIMEOUT_FACTOR = 4.0
_HASH_DIGITS = 64

log = logging.getLogger(__name__)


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


def create_web3(provider: BaseProvider | None = None) -> Web3:
    """Return a `Web3` without ENS or the default middleware, which add requests. It is offline without a provider."""
    formatters = {method: partial(parse_result, method, ()) for method in RESULTS}
    middleware = FormattingMiddlewareBuilder.build(result_formatters=formatters)
    w3 = Web3(provider or BaseProvider(), middleware=[middleware], ens=cast(Any, None))
    w3.eth = _ThreadSafeEth(w3)
    # Solidity does not validate UTF-8, so with strict decoding anyone could emit a log that stops every reader.
    lenient = cast(Any, registry).copy()
    lenient.unregister_decoder("string")
    lenient.register_decoder("string", cast(Any, StringDecoder)(handle_string_errors="backslashreplace"))
    w3.codec = ABICodec(lenient)
    return w3


@dataclass(slots=True)
class _Request:
    """A request, the seconds that its next attempt may take, and its latest failure at each endpoint."""

    method: str
    params: Any
    timeout: float
    failures: dict[str, NoResponseError] = field(default_factory=dict)

    @property
    def is_repeatable(self) -> bool:
        """Whether it is sent again after it may have arrived. A range of logs is shortened by the caller instead."""
        if self.method == "eth_getLogs":
            return bool(self.params[0].get("fromBlock") == self.params[0].get("toBlock"))
        return self.method != SEND

    @property
    def runs_code(self) -> bool:
        """Whether the node executes a contract for it. Ganache takes seconds, and a duplicate would double that."""
        return self.method in ("eth_call", "eth_estimateGas")

    @property
    def may_be_refused(self) -> bool:
        """Whether a healthy endpoint may refuse it, so that the caller must be ready for any error."""
        is_optional = self.method not in RESULTS or self.method == "eth_maxPriorityFeePerGas"
        may_be_pruned = self.method in STATE_READS and self.params[-1] not in ("latest", "pending")
        return is_optional or may_be_pruned or not self.is_repeatable


class FailoverProvider(JSONBaseProvider):
    """A thread-safe provider over one or more endpoints. See `Rpc` for the arguments and errors."""

    global_ccip_read_enabled = False  # a contract must not make this process fetch URLs (EIP-3668)

    def __init__(self, url: str, chain_id: int | None, retry_timeout: float, timeout: float) -> None:
        super().__init__()
        urls = dict.fromkeys(part.strip() for part in url.split(",") if part.strip()) or [url]
        self._http = [HttpEndpoint(each) for each in urls]
        self.name = ", ".join(endpoint.name for endpoint in self._http)
        self.outages = Outages(self.name, retry_timeout)
        self.freshness = Freshness()
        self.chain_id = chain_id
        self.is_hosted = False
        self._timeout = timeout
        self._lock = threading.Lock()
        self._endpoints = EndpointPool.create(len(urls), chain_id)

    def make_request(self, method: str, params: Any) -> RPCResponse:
        """Return the first answer. A definite error raises `RpcError`, which keeps the node's revert data intact."""
        request = _Request(method, params, INITIAL_TIMEOUT)
        if request.runs_code or not request.is_repeatable:
            request.timeout *= _TIMEOUT_FACTOR
        return {"jsonrpc": "2.0", "id": 0, "result": self.outages.retry(partial(self._try_endpoints, request))}

    def _try_endpoints(self, request: _Request) -> Any:
        """Try the preferred endpoint, then those that are not in cooldown. Raises `NoResponseError`."""
        for _ in self._http:
            index = self._select()
            try:
                return self._attempt(index, request)
            except NoResponseError as error:
                failure = request.failures[self._http[index].name] = error
            with self._lock:
                self._endpoints = self._endpoints.record_failure(index, time.monotonic())
            if failure.arrived and not request.is_repeatable:
                raise RpcUnavailableError(f"{self._http[index].name} did not answer {request.method} ({failure})")
            if failure.timed_out:
                request.timeout = min(_TIMEOUT_FACTOR * request.timeout, self._timeout)
            if self._endpoints.in_cooldown(self._select(), time.monotonic()):
                break
        if len(self._http) == 1:
            raise failure
        raise NoResponseError("; ".join(f"{name}: {error}" for name, error in request.failures.items()))

    def _attempt(self, index: int, request: _Request) -> Any:
        state = self._endpoints.states[index]
        if len(self._http) > 1 and not state.healthy:
            check_timeout = INITIAL_TIMEOUT * _TIMEOUT_FACTOR ** min(state.failures, 16)
            self._check_health(index, min(check_timeout, self._timeout))
        ask = partial(self._http[index].attempt, timeout=min(request.timeout, self._timeout))
        try:
            # A development chain has one node, and a lower head means that it was rolled back.
            if self.chain_id is None or (self.chain_id in LOCAL_CHAINS and not self.is_hosted):
                result = ask(request.method, request.params)
            else:
                result = self.freshness.request(ask, request.method, request.params)
        except RpcError as error:
            if error.is_verdict or request.may_be_refused:
                raise
            raise NoResponseError(error.what) from None
        head = to_int(result) if request.method == "eth_blockNumber" else 0
        with self._lock:
            self._endpoints = self._endpoints.record_success(index, head)
        return result

    def _check_health(self, index: int, timeout: float) -> None:
        endpoint = self._http[index]
        ask = partial(endpoint.attempt, timeout=timeout)
        try:
            chain_id = to_int(ask("eth_chainId", ()))
            # Development chains share their IDs. Other nodes may have pruned the genesis block.
            genesis = ask("eth_getBlockByNumber", ("0x0", False)) if chain_id in LOCAL_CHAINS else None
            reported = ChainInfo(chain_id, (genesis or {}).get("hash", ""), to_int(ask("eth_blockNumber", ())))
        except (NoResponseError, RpcError) as error:
            raise NoResponseError(str(error), arrived=False) from None
        with self._lock:
            self._endpoints = self._endpoints.record_health_check(index, reported)
            state = self._endpoints.states[index]
        if state.ban_reason:
            log.warning("%s is not used: it %s", endpoint.name, state.ban_reason)
        if not state.healthy:
            raise NoResponseError(f"it {state.ban_reason or 'is too many blocks behind'}", arrived=False)

    def _select(self) -> int:
        index = self._endpoints.select(time.monotonic())
        if index is None:
            first = f"{self._http[0].name} {self._endpoints.states[0].ban_reason}"
            raise WrongChainError(f"every endpoint serves the wrong chain ({first})", remedy="use another URL")
        return index
