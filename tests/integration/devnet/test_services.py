"""The devnet's bootstrap peer keeps a stable address."""

import socket
from pathlib import Path

import pytest

from hydra_node.devnet import services
from hydra_node.p2p.address import PeerAddress

pytestmark = pytest.mark.slow


def test_restart_reuses_the_address_unless_the_port_is_taken(tmp_path: Path) -> None:
    peer = services.BootstrapPeer(tmp_path)
    try:
        address = peer.up("127.0.0.1:0")
        assert peer.down()
        assert peer.up("127.0.0.1:0") == address
        assert peer.down()
        with socket.create_server(("127.0.0.1", PeerAddress.parse(address).port)):
            assert peer.up("127.0.0.1:0") != address
    finally:
        peer.down()
