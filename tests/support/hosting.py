"""Hosted networks for tests. They use free ports, and leave no entry for the next boot."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from hydra_node import Client, Config, HostedNetwork
from hydra_node.devnet.chains import free_port
from hydra_node.hosting.folder import HostFolder
from tests.support.commands import PASSWORD


@dataclass(frozen=True)
class Hosted:
    """A running network, and the client of its owner."""

    network: HostedNetwork
    owner: Client

    @property
    def home(self) -> Path:
        return self.owner.config.home

    @property
    def folder(self) -> HostFolder:
        return HostFolder(self.home / "host")

    def member(self, home: Path, name: str) -> Client:
        """Join with an invitation of one use."""
        client = Client(Config(home=home), password=PASSWORD)
        client.join(self.network.invite(uses=1).link, name=name)
        return client


@contextlib.contextmanager
def hosted(home: Path, address: str = "127.0.0.1", **options: object) -> Iterator[Hosted]:
    """Host a network in `home`, and stop it and the owner's node afterwards."""
    owner = Client(Config(home=home), password=PASSWORD)
    network = HostedNetwork(owner)
    try:
        network.start(address=address, port=free_port(), page_port=free_port(), at_boot=False, **options)
        yield Hosted(network, owner)
    finally:
        try:
            owner.volunteer.stop()
        finally:
            network.stop()
