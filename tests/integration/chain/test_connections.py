"""A daemon has hundreds of threads, and providers limit connections."""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import psutil

from hydra_node.chain.rpc.http_connection import HttpEndpoint
from tests.support.chain.fault_proxy import FaultProxy, Plan
from tests.support.chain.faults import Reply, instead


def test_idle_threads_share_a_connection() -> None:
    with FaultProxy("", Plan(rule=instead(Reply({"result": "0x1"})))) as proxy, contextlib.ExitStack() as threads:
        endpoint = HttpEndpoint(proxy.url)
        for _ in range(10):
            thread = threads.enter_context(ThreadPoolExecutor(1))
            thread.submit(endpoint.attempt, "eth_chainId", [], 60).result()
        ports = [each.raddr.port for each in psutil.Process().net_connections("tcp") if each.raddr]
        assert ports.count(urlsplit(proxy.url).port) == 1
