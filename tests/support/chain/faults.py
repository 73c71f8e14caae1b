"""What endpoints do to requests; see docs/explanation/chain.md#faulty-endpoints.

A fault is a function from an `Exchange` to a `Reply`. To add one to `make rehearsal`, list it in `HOSTED_FAULTS`.
"""

import json
import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import rlp  # type: ignore[import-untyped]  # it ships no types
from eth_hash.auto import keccak

SEND = "eth_sendRawTransaction"
STATE_READS = ("eth_call", "eth_estimateGas", "eth_getBalance", "eth_getCode", "eth_getTransactionCount")
MAX_LOG_BLOCKS = 10
STATE_BLOCKS = 128
MAX_GAS = 2**24

Json = dict[str, Any]


@dataclass(frozen=True)
class Reply:
    """An HTTP response. A JSON `body` gets the request's ID unless it has one, and None hangs up."""

    body: Json | bytes | None
    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)
    seconds_per_byte: float = 0.0


@dataclass(frozen=True)
class Exchange:
    """A request, and `ask(method, *params)`, which returns the chain's `{"result": ...}` or `{"error": ...}`."""

    method: str
    params: list[Any]
    ask: Callable[..., Json]
    random: random.Random
    cache: dict[str, Json]

    def answer(self) -> Json:
        return self.ask(self.method, *self.params)

    def head(self) -> int:
        return int(self.ask("eth_blockNumber")["result"], 16)


Fault = Callable[[Exchange], Reply]


def error(message: str, code: int = -32000, status: int = 200) -> Reply:
    return Reply({"error": {"code": code, "message": message}}, status)


def forward(exchange: Exchange) -> Reply:
    return Reply(exchange.answer())


def instead(*replies: Reply) -> Fault:
    """Send one of the replies without asking the chain."""
    return lambda exchange: exchange.random.choice(replies)


def afterwards(*replies: Reply) -> Fault:
    """Let the request take effect, then send one of the replies."""

    def fault(exchange: Exchange) -> Reply:
        exchange.answer()
        return exchange.random.choice(replies)

    return fault


def delayed(seconds: float, exchange: Exchange) -> Reply:
    time.sleep(seconds)
    return forward(exchange)


def twice(exchange: Exchange) -> Reply:
    exchange.answer()
    return forward(exchange)


def truncated(exchange: Exchange) -> Reply:
    body = json.dumps(exchange.answer()).encode()
    return Reply(body[: len(body) // 2])


def cached(exchange: Exchange) -> Reply:
    """Repeat the first response to an identical request."""
    if exchange.method == SEND:
        return forward(exchange)
    return Reply(exchange.cache.setdefault(json.dumps([exchange.method, exchange.params]), exchange.answer()))


def replica(head: int, exchange: Exchange) -> Reply:
    """Answer as a node that has the chain only up to block `head`, and has heard of no pending transaction."""
    method, params = exchange.method, exchange.params
    if method == "eth_blockNumber":
        return Reply({"result": hex(head)})
    if method in STATE_READS and params[1].startswith("0x") and int(params[1], 16) > head:
        return error("header not found")
    answer = exchange.ask(method, *(hex(head) if each in ("latest", "pending") else each for each in params))
    found = answer.get("result")
    if isinstance(found, list):
        return Reply({"result": [log for log in found if int(log["blockNumber"], 16) <= head]})
    if isinstance(found, dict):
        block = found.get("number") or found.get("blockNumber")
        if block is None or int(block, 16) > head:
            return Reply({"result": None})
    return Reply(answer)


def lagging(exchange: Exchange) -> Reply:
    return replica(max(0, exchange.head() - exchange.random.choice([1, 2, 5, 100])), exchange)


def wrong_block(exchange: Exchange) -> Reply:
    """Read an earlier state than the one that was asked for, like a careless cache."""
    if exchange.method not in STATE_READS:
        return forward(exchange)
    return Reply(exchange.ask(exchange.method, exchange.params[0], hex(max(0, exchange.head() - 5))))


def foreign_head(exchange: Exchange) -> Reply:
    """Report the head of a longer chain, like a load balancer with a node in the wrong pool."""
    answer = exchange.answer()
    if exchange.method == "eth_getBlockByNumber" and exchange.params[0] == "latest":
        answer["result"] |= {"number": hex(20_000_000), "hash": "0x" + "ab" * 32}
    return Reply(answer)


def swallowed(exchange: Exchange) -> Reply:
    """Accept a transaction and drop it, or leave the last log out of an answer."""
    if exchange.method == SEND:
        return Reply({"result": "0x" + keccak(bytes.fromhex(exchange.params[0][2:])).hex()})
    answer = exchange.answer()
    return Reply({"result": answer["result"][:-1]} if isinstance(answer.get("result"), list) else answer)


def hosted_limits(exchange: Exchange, l1_gas: int) -> Reply | None:
    """Behave like a pruned rollup node on a free plan. Return None for a request that this does not affect."""
    match exchange.method, exchange.params:
        case "eth_getLogs", [{"fromBlock": first, "toBlock": last}] if int(last, 16) - int(first, 16) >= MAX_LOG_BLOCKS:
            return error("the range is too long for this plan", -32600, exchange.random.choice([200, 400, 413]))
        case "eth_getBlockByNumber", ["0x0" | "earliest", _]:
            return error("pruned history unavailable", 4444)
        case "eth_maxPriorityFeePerGas", _:
            return Reply({"result": "0x0"})
        case "eth_sendRawTransaction", [signed] if signed.startswith("0x02"):
            gas = int.from_bytes(rlp.decode(bytes.fromhex(signed[4:]))[4])
            if not l1_gas < gas <= MAX_GAS:
                return error("intrinsic gas too low" if gas <= l1_gas else "transaction gas limit too high")
        case method, [_, block] if method in STATE_READS and block.startswith("0x"):
            if int(block, 16) < exchange.head() - STATE_BLOCKS:
                return error("missing trie node")
    return None


def with_l1_gas(method: str, answer: Json, l1_gas: int) -> Json:
    """Add the cost of a transaction's data to a gas estimate, as Arbitrum does."""
    if method == "eth_estimateGas" and "result" in answer:
        return {"result": hex(int(answer["result"], 16) + l1_gas)}
    return answer


NETWORK_FAULTS: dict[str, Fault] = {
    "lost request": instead(Reply(None)),
    "lost reply": afterwards(Reply(None)),
    "delay": partial(delayed, 0.15),
    "twice": twice,
    "429": instead(Reply(b"busy", 429)),
    "500": instead(Reply(b"busy", 500)),
    "truncated": truncated,
    "stale": cached,
}
SLOW_FAULTS: dict[str, Fault] = {
    "hang": partial(delayed, 3.0),
    "trickle": lambda exchange: replace(forward(exchange), seconds_per_byte=0.05),
    "retry after": instead(Reply(b"", 429, {"Retry-After": "1"})),
}
"""Each costs seconds, so they are drawn less often."""
HOSTED_FAULTS: dict[str, Fault] = {
    **NETWORK_FAULTS,
    **SLOW_FAULTS,
    "lag": lagging,
    "wrong block": wrong_block,
    "foreign head": foreign_head,
    "empty": afterwards(Reply({"result": []}), Reply({"result": "0x"})),
    "swallowed": swallowed,
    "html": afterwards(*(Reply(b"<html>Sorry</html>", status) for status in (200, 401, 403, 404, 408, 502, 520, 524))),
    "rate limit": instead(error("limit exceeded", -32005), error("no credits", 15, 402), error("slow", -32007, 403)),
    "node error": afterwards(error("internal error", -32603), error("transaction indexing is in progress")),
    "wrong id": afterwards(Reply({"id": 0, "result": "0x00"})),
    "null": afterwards(Reply({"result": None})),
    "ill-typed": afterwards(*(Reply({"result": result}) for result in ("ok", 7, True, {"hash": 1}, [1]))),
    "no result": afterwards(Reply({}), Reply(b""), Reply(b"[]"), Reply({"error": "sorry"})),
    "bad gzip": afterwards(Reply(b"plain", headers={"Content-Encoding": "gzip"})),
    "dns": instead(Reply(b"", 307, {"Location": "http://endpoint.invalid/"})),
    "tls": instead(Reply(b"", 307, {"Location": "https://{host}/"})),  # the proxy does not speak it
}
