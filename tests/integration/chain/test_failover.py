"""Failover between healthy and faulty endpoints, over real sockets."""

import json
import logging
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from hydra_node.chain.rpc import provider
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcError, RpcUnavailableError, WrongChainError
from hydra_node.chain.rpc.provider import SEND
from hydra_node.devnet.chains import LocalChain
from hydra_node.errors import HydraError


@dataclass
class Node:
    """A fake endpoint whose fields may be changed at any time."""

    chain_id: int = 1337
    genesis: str | None = "0x" + "aa" * 32
    head: int = 100
    status: int = 200
    hangs: bool = False
    seconds: float = 0.0
    name: str = ""
    asked: list[str] = field(default_factory=list)
    url: str = ""
    released: threading.Event = field(default_factory=threading.Event)

    def answer(self, method: str) -> object:
        return {
            "eth_chainId": hex(self.chain_id),
            "eth_blockNumber": hex(self.head),
            "eth_getBlockByNumber": self.genesis and {"hash": self.genesis, "number": "0x0", "timestamp": "0x0"},
        }.get(method, self.name)


@contextmanager
def serving(*nodes: Node) -> Iterator[str]:
    """Serve the nodes and yield their comma-separated URLs."""
    servers = [ThreadingHTTPServer(("127.0.0.1", 0), _handler(node)) for node in nodes]
    for node, server in zip(nodes, servers, strict=True):
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        node.url = f"http://127.0.0.1:{server.server_port}/secret-access-key"
    try:
        yield ",".join(node.url for node in nodes)
    finally:
        for node, server in zip(nodes, servers, strict=True):
            node.released.set()
            server.shutdown()
            server.server_close()


def _handler(node: Node) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            method = request["method"]
            node.asked.append(method)
            if node.hangs:
                node.released.wait()
                return
            node.released.wait(node.seconds)
            content = json.dumps({"jsonrpc": "2.0", "id": request["id"], "result": node.answer(method)}).encode()
            self.send_response(node.status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, *args: object) -> None:
            pass

    return Handler


@pytest.fixture
def short_cooldown(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the endpoint cooldown to 20 ms."""
    monkeypatch.setattr(provider, "INITIAL_COOLDOWN", 0.02)
    monkeypatch.setattr(provider, "MAX_COOLDOWN", 0.02)


@pytest.mark.parametrize("fault", ["down", "busy", "hanging", "not a chain"])
def test_fails_over_to_the_second_endpoint(fault: str, unused_port: int) -> None:
    first, second = Node(name="first"), Node(name="second")
    with serving(first, second):
        if fault == "down":
            first.url = f"http://127.0.0.1:{unused_port}"
        first.status = {"busy": 503, "not a chain": 404}.get(fault, 200)
        first.hangs = fault == "hanging"
        rpc = Rpc(f"{first.url},{second.url}", timeout=0.3)
        assert rpc.request("web3_clientVersion") == "second"


def test_the_first_is_used_while_it_works() -> None:
    first, second = Node(name="first"), Node(name="second")
    with serving(first, second) as urls:
        rpc = Rpc(urls)
        assert {rpc.request("web3_clientVersion") for _ in range(20)} == {"first"}
    assert not second.asked


def test_single_endpoint_has_no_health_check() -> None:
    only = Node(name="only")
    with serving(only) as url:
        assert Rpc(url).request("web3_clientVersion") == "only"
    assert only.asked == ["web3_clientVersion"]


def test_failure_names_the_proxy_but_not_its_password(monkeypatch: pytest.MonkeyPatch, unused_port: int) -> None:
    monkeypatch.setenv("http_proxy", f"http://me:secret@127.0.0.1:{unused_port}")
    monkeypatch.setenv("no_proxy", "localhost")
    with pytest.raises(RpcUnavailableError, match=f"via the proxy http://127.0.0.1:{unused_port}.*NO_PROXY=192.0.2.1"):
        Rpc("http://192.0.2.1:8545", retry_timeout=0.1).request("web3_clientVersion")


def test_loopback_bypasses_the_http_proxy(monkeypatch: pytest.MonkeyPatch, unused_port: int) -> None:
    for name in ("HTTP_PROXY", "http_proxy", "ALL_PROXY"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{unused_port}")
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.delenv("NO_PROXY", raising=False)
    with serving(Node(name="near")) as url:
        assert Rpc(url, retry_timeout=1).request("web3_clientVersion") == "near"


@pytest.mark.usefixtures("short_cooldown")
def test_recovered_endpoint_is_used_again() -> None:
    first, second = Node(name="first", status=503), Node(name="second")
    with serving(first, second) as urls:
        rpc = Rpc(urls)
        assert rpc.request("web3_clientVersion") == "second"
        first.status = 200
        for _ in range(1000):
            if rpc.request("web3_clientVersion") == "first":
                return
    raise AssertionError("the first endpoint was never used again")


@pytest.mark.usefixtures("short_cooldown")
def test_health_check_timeout_grows_for_a_slow_endpoint(unused_port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(provider, "INITIAL_TIMEOUT", 0.05)
    with serving(Node(name="slow", seconds=0.2)) as url:
        assert Rpc(f"http://127.0.0.1:{unused_port},{url}").request("web3_clientVersion") == "slow"


@pytest.mark.parametrize("strange", [Node(chain_id=5, name="strange"), Node(genesis="0x" + "bb" * 32, name="strange")])
@pytest.mark.usefixtures("short_cooldown")
def test_wrong_chain_endpoint_is_logged_and_banned(strange: Node, caplog: pytest.LogCaptureFixture) -> None:
    first = Node(name="first")
    with serving(first, strange) as urls, caplog.at_level(logging.WARNING):
        rpc = Rpc(urls, retry_timeout=0.5)
        assert rpc.chain_id == 1337
        first.status = 503
        for method in ("web3_clientVersion", SEND):
            with pytest.raises(RpcUnavailableError):
                rpc.request(method)
        first.status = 200
        assert rpc.request("web3_clientVersion") == "first"
    assert set(strange.asked) <= {"eth_chainId", "eth_getBlockByNumber", "eth_blockNumber"}
    assert "is not used: it serves" in caplog.text
    assert "secret" not in caplog.text


def test_all_endpoints_on_the_wrong_chain_raises() -> None:
    with (
        serving(Node(chain_id=5), Node(chain_id=6)) as urls,
        pytest.raises(WrongChainError, match="serves chain 5, not 7"),
    ):
        _ = Rpc(urls, chain_id=7).chain_id


def test_wrong_chain_primary_is_skipped() -> None:
    with serving(Node(chain_id=5), Node(chain_id=7)) as urls:
        assert Rpc(urls, chain_id=7).chain_id == 7


def test_public_endpoint_needs_no_genesis_block() -> None:
    with serving(Node(status=404), Node(chain_id=10, genesis=None, name="pruned")) as urls:
        assert Rpc(urls).request("web3_clientVersion") == "pruned"


def test_lagging_endpoint_is_skipped_until_synced() -> None:
    first, second = Node(name="first", head=200), Node(name="second", head=100)
    with serving(first, second) as urls:
        rpc = Rpc(urls, retry_timeout=0.5)
        assert int(rpc.request("eth_blockNumber"), 16) == 200
        first.status = 503
        with pytest.raises(RpcUnavailableError, match="too many blocks behind"):
            rpc.request("web3_clientVersion")
        second.head = 199
        assert rpc.request("web3_clientVersion") == "second"


def test_outage_error_lists_redacted_endpoints() -> None:
    nodes = Node(status=503), Node(status=500)
    with serving(*nodes) as urls, pytest.raises(RpcUnavailableError) as caught:
        Rpc(urls, retry_timeout=0.3).request("web3_clientVersion")
    text = str(caught.value)
    assert "HTTP status 503" in text
    assert "HTTP status 500" in text
    assert all(node.url.removesuffix("/secret-access-key") in text for node in nodes)
    assert "secret" not in text


def test_possibly_delivered_send_does_not_fail_over() -> None:
    first, second = Node(name="first"), Node(name="second")
    with serving(first, second) as urls:
        rpc = Rpc(urls, timeout=0.3)
        assert rpc.chain_id == 1337
        first.hangs = True
        with pytest.raises(RpcUnavailableError):
            rpc.request(SEND, "0x00")
    assert SEND not in second.asked


def test_undelivered_send_fails_over() -> None:
    first, second = Node(name="0x" + "11" * 32), Node(name="0x" + "22" * 32)
    with serving(first, second) as urls:
        rpc = Rpc(urls)
        assert rpc.chain_id == 1337
        first.status = 429
        assert rpc.request(SEND, "0x00") == second.name


def test_error_response_is_propagated(chain: LocalChain, unused_port: int) -> None:
    rpc = Rpc(f"http://127.0.0.1:{unused_port}, {chain.rpc_url}")
    assert rpc.chain_id == chain.chain_id
    with pytest.raises(RpcError):
        rpc.request("eth_magic")


@pytest.mark.parametrize(
    "urls", ["", ",", "http://127.0.0.1:1,ftp://127.0.0.1", "http://127.0.0.1:99999", "http://[::1", "http://"]
)
def test_invalid_url_in_a_list_is_rejected(urls: str) -> None:
    with pytest.raises(HydraError, match="invalid RPC URL"):
        Rpc(urls)


@pytest.mark.parametrize(
    "url",
    [
        "secret:word@127.0.0.1:8545",
        "ftp://secret:word@127.0.0.1/",
        "https://secret:word@127.0.0.1:99999",
        "http://[secret:word@::1",
        "https:/127.0.0.1/secret",
        "://127.0.0.1/secret",
        "127.0.0.1/secret",
        "127.0.0.1?secret",
        "http://secret@",
        "ws://127.0.0.1/#secret",
    ],
)
def test_invalid_url_is_redacted(url: str) -> None:
    with pytest.raises(HydraError, match="invalid RPC URL") as caught:
        Rpc(url)
    assert "secret" not in str(caught.value)
    assert "secret" not in repr(caught.value)


def test_duplicate_urls_are_merged(unused_port: int) -> None:
    url = f"http://127.0.0.1:{unused_port}"
    assert repr(Rpc(f"{url},{url}")) == repr(Rpc(url))


def test_blackhole_does_not_delay_every_request(chain: LocalChain) -> None:
    """The first endpoint accepts connections but never responds, so it is skipped during its cooldown."""
    with socket.create_server(("127.0.0.1", 0)) as hole:
        rpc = Rpc(f"http://127.0.0.1:{hole.getsockname()[1]},{chain.rpc_url}", timeout=0.3)
        hole.settimeout(0.0)
        answers = [rpc.request("eth_blockNumber") for _ in range(20)]
        assert len(answers) == 20
        tried = 0
        while True:
            try:
                connection, _ = hole.accept()
            except BlockingIOError:
                break
            connection.close()
            tried += 1
    assert tried < len(answers)
