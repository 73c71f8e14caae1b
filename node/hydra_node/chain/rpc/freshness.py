"""Reads that never go back in time, although each request may reach another node and any node may lag.

The connection remembers the highest block that it has seen, as a head, in a receipt or in the event store. A lower
head is not an answer. A read of the "latest" state names the head by number, so a node that lacks it must fail.
"""

import threading
from collections.abc import Callable, Sequence
from typing import Any

from hydra_node.chain.rpc.errors import REVERTED, NoResponseError, RpcError
from hydra_node.chain.rpc.schema import STATE_READS, to_int

Ask = Callable[[str, Sequence[Any]], Any]
"""Sends a method with its parameters once, and returns the result."""

CONFIRMATIONS = 2
"""How often a negative answer is asked for again if it does not show how far its node had come."""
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


class Freshness:
    """The highest block seen, and the reads that respect it. Thread-safe."""

    def __init__(self) -> None:
        self._highest = 0
        self._lock = threading.Lock()

    def observe(self, block: int) -> None:
        with self._lock:
            self._highest = max(self._highest, block)

    def request(self, ask: Ask, method: str, params: Sequence[Any]) -> Any:
        """Make one attempt at a request. Raises `NoResponseError` if a node lags, and the errors of `ask`."""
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
        # After a false head, such as that of another chain, every true one would seem to lag.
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
    """Call a view at the head, and check which state it ran on, in case a cache has ignored the block number."""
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
