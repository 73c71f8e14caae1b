"""Threads share one connection, and web3.py shares its method objects among all connections."""

from typing import Any

import pytest
from web3.method import Method

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.provider import FailoverProvider


def test_interleaved_block_requests_keep_their_own_method(monkeypatch: pytest.MonkeyPatch) -> None:
    rpc = Rpc("http://127.0.0.1:1")
    requests = []
    waiting: list[Any] = [bytes(32)]
    read_name = vars(Method)["method_selector_fn"].fget

    def switch_threads(method: Any) -> Any:
        """Run another request just before web3.py reads the name of this one's method."""
        if waiting:
            rpc.find_block(waiting.pop())
        return read_name(method)

    def record(_: FailoverProvider, method: str, params: Any) -> None:
        requests.append((method, params[0]))

    monkeypatch.setattr(Method, "method_selector_fn", property(switch_threads))
    monkeypatch.setattr(FailoverProvider, "make_request", record)
    assert rpc.find_block(7) is None
    assert requests == [("eth_getBlockByHash", "0x" + "00" * 32), ("eth_getBlockByNumber", "0x7")]
