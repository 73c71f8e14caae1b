"""The devnet's bootstrap peer keeps a stable address."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from hydra_node.devnet import bootstrap_peer
from hydra_node.p2p.address import PeerAddress

pytestmark = pytest.mark.slow


def test_restart_reuses_the_address_unless_the_port_is_taken(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HYDRA_LISTEN", raising=False)
    try:
        address = bootstrap_peer.up(tmp_path)
        assert bootstrap_peer.down(tmp_path)
        assert bootstrap_peer.up(tmp_path) == address
        assert bootstrap_peer.down(tmp_path)
        with socket.create_server(("127.0.0.1", PeerAddress.parse(address).port)):
            assert bootstrap_peer.up(tmp_path) != address
    finally:
        bootstrap_peer.down(tmp_path)
