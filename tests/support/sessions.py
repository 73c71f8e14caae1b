"""Clients and nodes for tests that already have a chain connection, or need none."""

from pathlib import Path
from typing import Any

from hydra_node.client.client import Client
from hydra_node.events import Listener, print_event
from hydra_node.session.config import Config
from hydra_node.session.node import WalletNode


def client_on(chain: Any, home: Path, on_event: Listener = print_event) -> Client:
    """Return a client whose wallet and network are those of `chain`."""
    client = Client(Config(home=home), on_event=on_event)
    client.session.signer = chain
    return client


def node_in(home: Path, **settings: Any) -> WalletNode:
    return WalletNode(Client(Config(home=home, **settings)).session)
