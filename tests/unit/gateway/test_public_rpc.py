"""A gateway names only an endpoint that wallets take."""

import pytest

from hydra_node.errors import HydraError
from hydra_node.gateway.service import GatewayOptions


@pytest.mark.parametrize("url", ["https://rpc.example.org/a", "http://localhost:8545", "http://127.0.0.1:8545/"])
def test_https_and_localhost_are_taken(url: str) -> None:
    assert GatewayOptions(public_rpc=url).public_rpc == url


@pytest.mark.parametrize("url", ["http://rpc.example.org", "http://localhost.example.org", "http://192.0.2.1", "a.org"])
def test_any_other_endpoint_is_refused_at_the_start(url: str) -> None:
    with pytest.raises(HydraError, match="only by HTTPS"):
        GatewayOptions(public_rpc=url)
