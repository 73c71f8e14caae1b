"""Retry JSON-RPC requests, fail over between endpoints, and refuse answers from lagging nodes.

Only a well-formed result or a definite error ends a request. After anything else, it moves to the next endpoint or is
retried; see `RetryPolicy`. The timeout starts short and grows quickly: a lost request is retried soon, but a slow node
is not flooded with duplicates. With several endpoints, each must pass a health check (chain ID and latest block) before
its first use and after every failure.

A signed transaction that may have arrived is never retried here, because Ganache executes a duplicate that arrives
while the original is being mined. `Sender` first checks whether the node has it.

Reads never go back in time, although each may reach another node and any node may lag. The connection remembers the
highest block that it has seen: as the latest block, in a receipt or in the event store. A lower latest block is not
accepted as an answer. A read of the "latest" state names that block by number, so a node that lacks it must fail.

Times are in seconds.
"""

import logging
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.chain.rpc import hosted_url
from hydra_node.chain.rpc.errors import REVERTED, NoResponseError, RpcError, RpcUnavailableError, WrongChainError
from hydra_node.chain.rpc.host_connection import HostEndpoint
from hydra_node.chain.rpc.retry import CHECK_THE_NODE, WAIT_FOR_THE_HOST, RetryPolicy
from hydra_node.chain.rpc.schema import RESULTS, STATE_READS, to_int
from hydra_node.chain.rpc.transport import RpcEndpoint

log = logging.getLogger(__name__)


INITIAL_COOLDOWN = 1.0
MAX_COOLDOWN = 60.0
MAX_BLOCKS_BEHIND = 8


@dataclass(frozen=True, slots=True)
class ChainInfo:
    """What an endpoint reports in a health check: its chain ID, `genesis` hash, and latest block number, `head`."""

    chain_id: int
    genesis: str
    head: int


@dataclass(frozen=True, slots=True)
class EndpointState:
    """The health of one JSON-RPC endpoint, by which requests fail over to another.

    Attributes:
        failures: The number of consecutive failures.
        cooldown_until: The monotonic time until which other endpoints are preferred.
        healthy: Whether the endpoint has passed a health check since its last failure.
        ban_reason: Why the endpoint is never used again, or None.
    """

    failures: int = 0
    cooldown_until: float = 0.0
    healthy: bool = False
    ban_reason: str | None = None


@dataclass(frozen=True, slots=True)
class EndpointPool:
    """The health of all JSON-RPC endpoints of a chain, from which the next one to use is chosen.

    The pool is immutable: each `record_` method returns an updated copy.

    Attributes:
        states: The health of each endpoint, in order of preference.
        chain_id: The chain that all endpoints must serve. If it is None, the first healthy endpoint fixes it.
        genesis: The genesis hash that all endpoints must have, which the first healthy endpoint fixes.
        highest: The highest block number that any endpoint has reported.
    """

    states: tuple[EndpointState, ...]
    chain_id: int | None
    genesis: str | None = None
    highest: int = 0

    @classmethod
    def create(cls, count: int, chain_id: int | None) -> EndpointPool:
        """Return a pool of `count` endpoints that have not been tried yet."""
        return cls((EndpointState(),) * count, chain_id)

    def select(self, now: float) -> int | None:
        """Return the index of the endpoint to try at the monotonic time `now`, or None if all endpoints are banned.

        That is the first one that has not failed recently, or else the one whose cooldown ends first.
        """
        allowed = [index for index, endpoint in enumerate(self.states) if endpoint.ban_reason is None]
        ready = [index for index in allowed if not self.in_cooldown(index, now)]
        if ready:
            return ready[0]
        return min(allowed, key=lambda index: self.states[index].cooldown_until, default=None)

    def in_cooldown(self, index: int, now: float) -> bool:
        """Return whether the endpoint `index` has failed so recently that others are preferred at the time `now`."""
        return now < self.states[index].cooldown_until

    def record_health_check(self, index: int, reported: ChainInfo) -> EndpointPool:
        """Return the pool with an endpoint marked as healthy, as lagging, or as banned for serving another chain."""
        endpoint = self.states[index]
        if reported.chain_id != (self.chain_id or reported.chain_id):
            reason = f"serves chain {reported.chain_id}, not {self.chain_id}"
            return self._with(index, replace(endpoint, healthy=False, ban_reason=reason))
        if reported.genesis != (self.genesis or reported.genesis):
            reason = f"serves another chain {reported.chain_id}, with a different genesis block"
            return self._with(index, replace(endpoint, healthy=False, ban_reason=reason))
        if self.highest - reported.head > MAX_BLOCKS_BEHIND:
            return self._with(index, replace(endpoint, healthy=False))
        healthy = self._with(index, replace(endpoint, healthy=True))
        highest = max(self.highest, reported.head)
        return replace(healthy, chain_id=reported.chain_id, genesis=reported.genesis, highest=highest)

    def record_success(self, index: int, head: int = 0) -> EndpointPool:
        """Return the pool with an endpoint's failures forgotten. `head` is the latest block number, if known."""
        working = self._with(index, replace(self.states[index], failures=0, cooldown_until=0.0))
        return replace(working, highest=max(self.highest, head))

    def record_failure(self, index: int, now: float) -> EndpointPool:
        """Return the pool with a failed endpoint in a cooldown, which doubles with each consecutive failure.

        The endpoint must also pass a new health check before it is used again.
        """
        endpoint = self.states[index]
        cooldown = min(INITIAL_COOLDOWN * 2.0 ** min(endpoint.failures, 16), MAX_COOLDOWN)
        updated = replace(endpoint, failures=endpoint.failures + 1, cooldown_until=now + cooldown, healthy=False)
        return self._with(index, updated)

    def _with(self, index: int, endpoint: EndpointState) -> EndpointPool:
        return replace(self, states=(*self.states[:index], endpoint, *self.states[index + 1 :]))


Ask = Callable[[str, Sequence[Any]], Any]
"""A function that sends one JSON-RPC request, given its method and parameters, and returns the result without retrying.
"""

CONFIRMATIONS = 2
"""How many more times a JSON-RPC request is sent after a negative answer, such as an unknown block or an empty account.

Such an answer does not show which block the node had reached, so it may come from a node that lags behind the chain.
"""
_EMPTY_VIEW = {"to": "0x" + "00" * 20, "data": "0x"}
_UNKNOWN_ACCOUNT = ("0x", "0x0")
_WORD = 32
_MAX_UNCONFIRMED_BLOCKS = 16
# Creation code that calls a view and returns (block.timestamp, success, output). It only ever runs in `eth_call`.
_DATED_VIEW = (
    "0x63{size:08x}8038036000"  # the call's data are the last `size` bytes of the code:
    "39"  # copy them to memory
    "6000600063{size:08x}6000600073{address}5af1"  # CALL the contract with them
    "602052"  # word 1 = success
    "42600052"  # word 0 = TIMESTAMP; on Arbitrum, NUMBER is that of another chain
    "3d600060403e"  # from word 2: the output
    "3d6040016000f3"  # return all of it
    "{data}"
)


class MonotonicReads:
    """Rejects answers from nodes that are behind the highest block seen so far, so that reads never go back in time.

    One URL may be served by many nodes, any of which may lag. The class is thread-safe.
    """

    def __init__(self) -> None:
        self._highest = 0
        self._lock = threading.Lock()

    def observe(self, block: int) -> None:
        """Record that the chain has reached the block number `block`, so that answers from before it are rejected."""
        with self._lock:
            self._highest = max(self._highest, block)

    def request(self, ask: Ask, method: str, params: Sequence[Any]) -> Any:
        """Send one JSON-RPC request through `ask`, and make sure that the answer does not come from a lagging node.

        Raises:
            NoResponseError: The node lags. The errors of `ask` propagate too.
        """
        if method == "eth_blockNumber":
            return self._head(ask)["number"]
        if method == "eth_getBlockByNumber":
            return self._head(ask, full=params[1]) if params[0] == "latest" else self._block(ask, params)
        if method == "eth_getBlockByHash":
            return _block_by_hash(ask, params)
        if method not in STATE_READS or params[-1] != "latest":
            return ask(method, params)
        return _read_state(ask, method, params[0], self._head(ask))

    def _head(self, ask: Ask, *, full: bool = False) -> Any:
        known = self._highest  # read first: another thread may see a newer block while this answer travels
        head = ask("eth_getBlockByNumber", ["latest", full])
        number = to_int(head["number"])
        if number < known:
            raise NoResponseError(f"a node is at block {number}, behind block {known}")
        # After a false latest block, such as that of another chain, every true one would seem to lag.
        if number > known + _MAX_UNCONFIRMED_BLOCKS:
            confirmed = ask("eth_getBlockByHash", [head["hash"], False])
            if not confirmed or confirmed.get("number") != head["number"]:
                raise NoResponseError(f"only one node knows block {number}")
        self.observe(number)
        return head

    def _block(self, ask: Ask, params: Sequence[Any]) -> Any:
        must_exist = params[0].startswith("0x") and to_int(params[0]) <= self._highest
        block = ask("eth_getBlockByNumber", params)
        if must_exist and not (block and block.get("hash")):
            raise NoResponseError(f"a node lacks block {to_int(params[0])}")
        return block


def _block_by_hash(ask: Ask, params: Sequence[Any]) -> Any:
    """Look up a block. Its hash came from some node, so lag is a likelier cause of its absence than a reorg."""
    answers = (ask("eth_getBlockByHash", params) for _ in range(1 + CONFIRMATIONS))
    return next(filter(None, answers), None)


def _read_state(ask: Ask, method: str, subject: Any, head: Any) -> Any:
    if method == "eth_call" and subject.keys() == _EMPTY_VIEW.keys():
        return _view(ask, subject, head)
    # With "latest", a lagging node would answer from its own older state. Given a number that it lacks, it must fail.
    pinned = [subject, head["number"]]
    for _ in range(CONFIRMATIONS):
        try:
            answer = ask(method, pinned)
            if method == "eth_call" or answer not in _UNKNOWN_ACCOUNT:
                return answer
        except RpcError as error:
            if not error.is_verdict:
                raise
        _view(ask, _EMPTY_VIEW, head)  # only a view shows the time of its state
    return ask(method, pinned)


def _view(ask: Ask, call: dict[str, str], head: Any) -> str:
    """Call a view at the latest block `head`, and check which state it ran on, in case a cache ignored the number."""
    data = call["data"].removeprefix("0x")
    code = _DATED_VIEW.format(size=len(data) // 2, address=call["to"].removeprefix("0x").lower(), data=data)
    try:
        answer = bytes.fromhex(ask("eth_call", [{"data": code}, head["number"]])[2:])
    except RpcError as error:  # this code does not revert, even if the view does
        raise NoResponseError(error.what) from None
    earliest = to_int(head["timestamp"]) if to_int(head["number"]) else 0  # Anvil's genesis state has no time
    if len(answer) < 2 * _WORD or int.from_bytes(answer[:_WORD]) < earliest:
        raise NoResponseError("a node answered from an earlier state")
    output = f"0x{answer[2 * _WORD :].hex()}"
    if not any(answer[_WORD : 2 * _WORD]):
        raise RpcError("eth_call", {"code": REVERTED, "message": "execution reverted", "data": output})
    return output


INITIAL_TIMEOUT = 2.0
SEND = "eth_sendRawTransaction"
_TIMEOUT_FACTOR = 4.0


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
    def may_be_refused(self) -> bool:
        """Whether a healthy endpoint may refuse it, so that the caller must be ready for any error."""
        is_optional = self.method not in RESULTS or self.method == "eth_maxPriorityFeePerGas"
        may_be_pruned = self.method in STATE_READS and self.params[-1] not in ("latest", "pending")
        return is_optional or may_be_pruned or not self.is_repeatable


class FailoverProvider:
    """A thread-safe JSON-RPC client that retries each request, and switches to another endpoint when one fails.

    See `Rpc` for the arguments and errors.
    """

    def __init__(self, url: str, chain_id: int | None, retry_timeout: float, timeout: float) -> None:
        urls = dict.fromkeys(part.strip() for part in url.split(",") if part.strip()) or [url]
        self._http: list[RpcEndpoint]
        if access := hosted_url.access_in(url):
            self._http = [HostEndpoint(access)]
        else:
            from hydra_node.chain.rpc.http_connection import HttpEndpoint  # imports requests

            self._http = [HttpEndpoint(each) for each in urls]
        self.name = ", ".join(endpoint.name for endpoint in self._http)
        self.outages = RetryPolicy(self.name, retry_timeout, WAIT_FOR_THE_HOST if access else CHECK_THE_NODE)
        self.freshness = MonotonicReads()
        self.chain_id = chain_id
        self.is_public = False
        self._timeout = timeout
        self._lock = threading.Lock()
        self._endpoints = EndpointPool.create(len(urls), chain_id)

    def make_request(self, method: str, params: Any) -> Any:
        """Send a JSON-RPC request, retrying and failing over until an endpoint answers, and return the result.

        Raises:
            RpcError: A node gave a definite error. Its revert data is kept intact.
            RpcUnavailableError: No endpoint answered in time.
        """
        request = _Request(method, params, INITIAL_TIMEOUT)
        # Ganache takes seconds to execute a contract, and a duplicate request would double that.
        runs_code = method in ("eth_call", "eth_estimateGas")
        if runs_code or not request.is_repeatable:
            request.timeout *= _TIMEOUT_FACTOR
        return self.outages.retry(partial(self._try_endpoints, request))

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
            # The caller must decide what to do: `Sender` asks whether the node has the transaction, and `EventLog`
            # shortens the range.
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
            # A development chain has one node, and a lower latest block means that it was rolled back.
            if self.chain_id is None or (self.chain_id in LOCAL_CHAINS and not self.is_public):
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
