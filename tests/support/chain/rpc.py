"""A hook for observing, failing or faking JSON-RPC requests."""

from typing import Any

from hydra_node.chain.rpc.client import Rpc


class InterceptedRpc(Rpc):
    """An `Rpc` that routes web3.py's requests through `request` too, so that an override sees all of them."""

    def __init__(self, url: str = "http://127.0.0.1:1", **options: Any) -> None:
        super().__init__(url, **options)
        provider: Any = self.w3.provider
        self._forward = provider.make_request
        provider.make_request = lambda method, params: {
            "jsonrpc": "2.0",
            "id": 0,
            "result": self.request(method, *params),
        }

    def request(self, method: str, *params: Any) -> Any:
        return self._forward(method, params)["result"]
