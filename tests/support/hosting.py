"""Hosted networks for tests. They use free ports, and leave no entry for the next boot."""

import contextlib
import os
import re
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import requests

from hydra_node import Client, Config, HostedNetwork
from hydra_node.devnet.chains import free_port
from hydra_node.hosting.folder import HostFolder
from hydra_node.system import supervisor
from tests.support.paths import ROOT

ANY_PAGE = "https://hydra.example.org/#class=" + 32 * "0"
"""The beginning of a link that a test makes up."""


def printed_link(output: str) -> str:
    """Return the link in the output of `host start`, with the quotes that it has there."""
    return re.findall(r"volunteer start (\S+/computer=\S+)", output)[0]


def printed_page_link(output: str) -> str:
    """Return the link of the first QR code in the output of `host start`."""
    return re.findall(r"admits no computer:\s+(\S+)", output)[0]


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

    def page_link(self) -> str:
        """Return the link with which phones join: that of the invitation with the most free places."""
        return max(self.network.status().invitations, key=lambda each: each.places_left).page_link

    def member(self, home: Path, name: str, may_sponsor: bool = False) -> Client:
        """Join with an invitation of one use, and have the organizer confirm the computer."""
        client = Client(Config(home=home))
        client.join(self.network.invite(uses=1).link, name=name)
        self.network.confirm(client.address)
        if may_sponsor:
            self.network.allow(client.address)
        return client

    @contextlib.contextmanager
    def phone(self, name: str) -> Iterator[tuple[requests.Session, str]]:
        """Join the page as a person. Yield a session that shows the person's link, and the page's address."""
        page, _, code = self.page_link().partition("#class=")
        with requests.Session() as session:
            joined = session.post(f"{page}people", json={"code": code, "name": name, "consent": True})
            joined.raise_for_status()
            session.headers["Authorization"] = f"Bearer {joined.json()['secret']}"
            yield session, page


@contextlib.contextmanager
def hosted(home: Path, address: str = "127.0.0.1", **options: object) -> Iterator[Hosted]:
    """Host a network in `home`, and stop it and the owner's node afterwards."""
    owner = Client(Config(home=home))
    network = HostedNetwork(owner)
    try:
        network.start(address=address, port=free_port(), page_port=free_port(), at_boot=False, **options)
        yield Hosted(network, owner)
    finally:
        try:
            owner.volunteer.stop()
        finally:
            network.stop()


def proxy_command(folder: Path, name: str, page_port: int) -> list[str]:
    """Write the hosting guide's Caddyfile for `name` into `folder`, and return Caddy's command, or skip the test."""
    if not shutil.which("caddy"):
        pytest.skip("Caddy is not installed; on Debian: sudo apt-get install -y caddy")
    guide = (ROOT / "docs/how-to/host.md").read_text(encoding="utf-8")
    (site,) = re.findall(r"```caddyfile\n(.*?)```", guide, re.DOTALL)
    # A test must not take port 80, ask a public authority, or add Caddy's own to the system's.
    settings = ["admin off", "auto_https disable_redirects", "local_certs", "skip_install_trust"]
    # A client names no server if it calls an IP address, and behind a router Caddy cannot see that address.
    settings.append(f"default_sni {name.partition(':')[0]}")
    own_site = site.replace("8480", str(page_port)).replace("hydra.example.org", name)
    (folder / "Caddyfile").write_text("\n".join(["{", *settings, "}", own_site]))
    return ["caddy", "run", "--config", str(folder / "Caddyfile")]


@contextlib.contextmanager
def documented_proxy(folder: Path, name: str, page_port: int) -> Iterator[supervisor.Child]:
    """Run the hosting guide's Caddyfile at `name`, or skip the test. Its authority is a root.crt in `folder`."""
    command = proxy_command(folder, name, page_port)
    environment = {"PATH": os.defpath, "HOME": str(folder)}
    caddy = supervisor.start("Caddy", command, folder / "caddy.log", environment=environment)
    try:
        yield caddy
    finally:
        caddy.stop()
