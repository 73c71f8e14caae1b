"""A trainer and a validator may run for months, so neither may keep anything of a job that has ended."""

import contextlib
import os
import sys
from pathlib import Path

import pytest

from hydra_node import Client, Config
from hydra_node.session.node import WalletNode
from hydra_node.system import supervisor
from tests.support.commands import PASSWORD
from tests.support.growth import WATCHER, Watched, check_growth

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2400)]
COMMANDS = {
    "validator": ("hydra_validator", "run", "--stake", "900"),
    "trainer": ("hydra_node", "stake-and-train", "--follow", "--stake", "900", "--on-battery"),
}


def test_nodes_do_not_grow_from_job_to_job(home: Path, tmp_path: Path) -> None:
    sponsor = Client(Config(home=home), password=PASSWORD)
    network = sponsor.devnet.status()
    nodes = []
    with contextlib.ExitStack() as running:
        running.callback(sponsor.volunteer.stop)
        for role, command in COMMANDS.items():
            config = Config(
                home=tmp_path / role, rpc=network.rpc, deployment=network.deployment, bootstrap=[str(network.peer)]
            )
            client = Client(config, password=PASSWORD)
            sponsor.devnet.fund(client.create_wallet(), 1000)
            node = Watched(f"the {role}", config.home, WalletNode(client.session).folder, tmp_path / f"watched-{role}")
            arguments = [sys.executable, str(WATCHER), str(node.mailbox), *command, "--yes"]
            environment = os.environ | config.environment() | {"HYDRA_PASSWORD": PASSWORD}
            child = supervisor.start(
                node.name, arguments, tmp_path / f"{role}.log", environment=environment, outlives=False
            )
            running.callback(child.stop)
            nodes.append(node)
        check_growth(sponsor, nodes, tmp_path)
