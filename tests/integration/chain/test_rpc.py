"""`Rpc` against real HTTP servers that are down, overloaded, slow or not JSON-RPC."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING

import pytest
from eth_abi.abi import encode

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.contracts.generated import HydraToken
from hydra_node.chain.rpc import retry
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.chain.rpc.errors import (
    NoResponseError,
    RpcError,
    RpcUnavailableError,
    WrongChainError,
)
from hydra_node.chain.rpc.http_connection import HttpEndpoint
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.devnet.chains import LocalChain

GOOD = {"jsonrpc": "2.0", "id": 0, "result": "0x539"}
ACCOUNT = "0x2c7536E3605D9C16a7a3D7b1898e529396a65c23"
HASH = "0x" + "12" * 32
BLOCK = {"number": "0x1", "hash": HASH, "timestamp": "0x7"}
Answer = tuple[int, bytes]


def answer(content: object, status: int = 200) -> Answer:
    return status, json.dumps(content).encode()


@contextmanager
def server(answers: list[Answer]) -> Iterator[tuple[str, list[str]]]:
    """Serve the responses in order, repeating the last. Yield the URL and the list of requested methods."""
    asked: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            asked.append(request["method"])
            status, content = answers[min(len(asked), len(answers)) - 1]
            content = content.replace(b'"id": 0', b'"id": %d' % request["id"])
            self.send_response(status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, *args: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as http:
        thread = threading.Thread(target=http.serve_forever, args=(0.01,), daemon=True)
        thread.start()
        try:
            yield f"http://127.0.0.1:{http.server_port}/secret-access-key", asked
        finally:
            http.shutdown()
            thread.join()


def test_unreachable_endpoint_gives_a_one_line_error(unused_port: int) -> None:
    with pytest.raises(RpcUnavailableError) as caught:
        Rpc(f"http://127.0.0.1:{unused_port}", retry_timeout=0.3).request("eth_blockNumber")
    text = str(caught.value)
    assert f"the chain at http://127.0.0.1:{unused_port} did not respond within 0.3 s" in text
    assert "refused" in text
    assert "\n" not in text
    assert caught.value.__cause__ is None


@pytest.mark.parametrize(
    "busy",
    [
        (429, b"slow down"),
        (503, b""),
        (200, b'{"jsonrpc": "2.0", "res'),
        (500, b"<html>"),
        (524, b""),
        answer({**GOOD, "id": "another", "result": "0x1"}),
        answer({"error": {"code": 12345, "message": "never seen before"}}, 418),
        (200, b'{"error": {"code": -32005, "message": "d\xe9bit"}}'),
        (200, b'{"error": {"message": "\xc3'),
        *(answer({**GOOD, "result": result}) for result in (None, "0x", "ok", [], {})),
        answer({"jsonrpc": "2.0", "id": 0, "error": {"code": -32005, "message": "limit exceeded"}}),
        answer({"jsonrpc": "2.0", "id": 0, "error": {"code": 429, "message": "too many requests"}}),
    ],
)
def test_transient_failure_is_retried(busy: Answer) -> None:
    with server([busy, busy, answer(GOOD)]) as (url, asked):
        assert Rpc(url).chain_id == 1337
    assert asked == ["eth_chainId"] * 3


def test_retries_until_the_endpoint_starts(unused_port: int) -> None:
    results: list[int] = []
    asking = threading.Thread(
        target=lambda: results.append(Rpc(f"http://127.0.0.1:{unused_port}", retry_timeout=30).chain_id)
    )
    asking.start()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            content = json.dumps({**GOOD, "id": request["id"]}).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, *args: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", unused_port), Handler) as http:
        serving = threading.Thread(target=http.serve_forever, args=(0.01,), daemon=True)
        serving.start()
        asking.join(30)
        http.shutdown()
    assert results == [1337]


def test_retries_stop_at_the_deadline() -> None:
    with (
        server([(503, b"")]) as (url, asked),
        pytest.raises(RpcUnavailableError, match=r"within 0\.5 s \(HTTP status 503\)"),
    ):
        Rpc(url, retry_timeout=0.5).request("eth_blockNumber")
    assert len(asked) > 1


def test_hanging_endpoint_times_out(unused_port: int) -> None:
    import socket

    with socket.create_server(("127.0.0.1", unused_port)), pytest.raises(RpcUnavailableError, match="timeout"):
        Rpc(f"http://127.0.0.1:{unused_port}", retry_timeout=0.5, timeout=0.2).request("eth_blockNumber")


@pytest.mark.parametrize(
    "other",
    [
        (404, b"not here"),
        (200, b"<html>hello</html>"),
        (200, b"[1, 2]"),
        (200, b'{"hello": "world"}'),
        (200, b"\xff\xfe"),
    ],
)
def test_non_rpc_server_is_named(other: Answer) -> None:
    with server([other]) as (url, _), pytest.raises(RpcUnavailableError, match=r"status 404|not JSON-RPC") as caught:
        Rpc(url, retry_timeout=0).request("eth_blockNumber")
    assert "\n" not in str(caught.value)


def test_api_key_is_redacted() -> None:
    with server([(404, b"")]) as (url, _), pytest.raises(RpcUnavailableError) as caught:
        Rpc(url, retry_timeout=0).request("eth_blockNumber")
    assert "secret-access-key" not in str(caught.value)
    assert "secret-access-key" not in repr(Rpc(url))


@pytest.mark.parametrize("url", ["", "127.0.0.1:8545", "ws://127.0.0.1:8545", "file:///etc/passwd", "http://"])
def test_invalid_url_is_rejected(url: str) -> None:
    with pytest.raises(HydraError, match="invalid RPC URL"):
        Rpc(url)


def test_dns_failure_is_an_outage() -> None:
    with pytest.raises(RpcUnavailableError, match=r"cannot resolve host 'chain\.invalid'"):
        Rpc("http://chain.invalid:8545", retry_timeout=0).request("eth_blockNumber")


def test_error_response_raises_rpc_error() -> None:
    refusal = {"jsonrpc": "2.0", "id": 0, "error": {"code": -32601, "message": "no\nsuch method"}}
    with server([answer(refusal)]) as (url, asked), pytest.raises(RpcError, match="no such method") as caught:
        Rpc(url).request("eth_magic")
    assert (caught.value.code, caught.value.method, len(asked)) == (-32601, "eth_magic", 1)


def test_wrong_chain_id_is_rejected(chain: LocalChain) -> None:
    assert Rpc(chain.rpc_url).chain_id > 0
    with pytest.raises(WrongChainError, match="expected chain 5"):
        _ = Rpc(chain.rpc_url, chain_id=5).chain_id
    with pytest.raises(WrongChainError):
        Rpc(chain.rpc_url).check_chain(5)


def test_blocks_are_dated_as_by_web3(chain: LocalChain) -> None:
    rpc = Rpc(chain.rpc_url)
    first = rpc.w3.eth.get_block(0)
    assert rpc.number_and_timestamp(0) == (0, first["timestamp"])
    latest, timestamp = rpc.number_and_timestamp()
    assert timestamp == rpc.w3.eth.get_block(latest)["timestamp"]
    with pytest.raises(RpcUnavailableError, match="does not have block"):
        rpc.number_and_timestamp(latest + 10**6)


def test_credentials_are_not_logged_at_debug_level(caplog: pytest.LogCaptureFixture) -> None:
    with server([(503, b""), answer(GOOD)]) as (url, _), caplog.at_level("DEBUG"):
        assert Rpc(url.replace("//", "//user:secret@")).w3.eth.chain_id == 1337
    assert "eth_chainId" in caplog.text
    assert "secret" not in caplog.text


def test_web3_does_not_retry_a_send() -> None:
    with server([(503, b"")]) as (url, asked), pytest.raises(RpcUnavailableError):
        Rpc(url).w3.eth.send_raw_transaction(b"signed")
    assert asked == ["eth_sendRawTransaction"]


def test_view_call_is_one_request() -> None:
    with server([answer({**GOOD, "result": f"0x{5:064x}"})]) as (url, asked):
        assert HydraToken(Rpc(url), ACCOUNT).view("balanceOf", ACCOUNT) == 5
    assert asked == ["eth_call"]


def test_offchain_lookup_is_an_ordinary_revert() -> None:
    lookup = encode(
        ["address", "string[]", "bytes", "bytes4", "bytes"], [ACCOUNT, ["https://a.invalid"], b"", b"", b""]
    )
    error = {"code": 3, "message": "execution reverted", "data": f"0x556f1830{lookup.hex()}"}
    with server([answer({"error": error})]) as (url, asked), pytest.raises(RevertedError, match="0x556f1830"):
        HydraToken(Rpc(url), ACCOUNT).view("totalSupply")
    assert asked == ["eth_call"]


def test_proof_of_authority_block_is_accepted() -> None:
    with server([answer({**GOOD, "result": {**BLOCK, "extraData": "0x" + "ab" * 97}})]) as (url, _):
        assert chain_time(Rpc(url)) == 7


def test_nonstandard_fields_that_hydra_does_not_read_are_ignored() -> None:
    block = {**BLOCK, "uncles": None, "miner": "0x0", "difficulty": "0x", "nonce": HASH, "baseFeePerGas": None}
    receipt = dict.fromkeys(("blockNumber", "transactionIndex", "status", "gasUsed"), "0x1")
    odd = {"blockHash": HASH, "transactionHash": HASH, "logs": [], "contractAddress": "", "type": "legacy"}
    with server([answer({**GOOD, "result": result}) for result in (block, receipt | odd)]) as (url, _):
        assert chain_time(Rpc(url)) == 7
        assert Rpc(url).w3.eth.get_transaction_receipt(HASH)["status"] == 1


@pytest.mark.parametrize("block", [None, {"hash": HASH}, {**BLOCK, "timestamp": "soon"}])
def test_malformed_head_block_is_retried(block: object) -> None:
    with server([answer({**GOOD, "result": result}) for result in (block, BLOCK)]) as (url, _):
        assert chain_time(Rpc(url)) == 7


def test_send_with_a_malformed_result_is_not_repeated() -> None:
    with server([answer({**GOOD, "result": "ok"})]) as (url, asked), pytest.raises(RpcUnavailableError):
        Rpc(url).w3.eth.send_raw_transaction(b"signed")
    assert asked == ["eth_sendRawTransaction"]


@pytest.mark.parametrize("method", ["eth_call", "eth_estimateGas"])
def test_a_slow_execution_is_not_requested_twice(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts: list[float] = []

    def needs_five_seconds(_endpoint: HttpEndpoint, _method: str, _params: object, timeout: float) -> str:
        attempts.append(timeout)
        if timeout < 5:
            raise NoResponseError("timeout", timed_out=True)
        return "0x01"

    monkeypatch.setattr(HttpEndpoint, "attempt", needs_five_seconds)
    assert Rpc("http://127.0.0.1:1").request(method, {}, "latest") == "0x01"
    assert len(attempts) == 1


def test_an_outage_is_reported_only_if_a_retry_fails_too(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(retry, "QUIET_SECONDS", 0.0)
    for failures, is_reported in ((1, False), (2, True)):
        with server([(503, b"")] * failures + [answer(GOOD)]) as (url, _):
            Rpc(url).request("eth_chainId")
        assert ("is unavailable" in caplog.text) == is_reported
