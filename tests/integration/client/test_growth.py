"""A trainer and a validator may run for months, so neither may keep anything of a job that has ended."""

import contextlib
import os
import sys
from pathlib import Path

import psutil
import pytest

import hydra_validator
from hydra_node import Client, Config
from hydra_node.session.node import WalletNode
from hydra_node.system import supervisor
from hydra_node.system.sandbox import process
from tests.support.commands import PASSWORD, save
from tests.support.growth import WATCHER, Watched, check_growth, tiny_job

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2400)]
COMMANDS = {
    "validator": ("hydra_validator", "run", "--stake", "900"),
    "trainer": ("hydra_node", "stake-and-train", "--follow", "--stake", "900"),
}


def test_a_job_without_trainers_keeps_no_sandbox_of_a_validator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def sandboxes() -> int:
        children = [each.info for each in psutil.process_iter(["ppid", "cmdline"]) if each.info["ppid"] == os.getpid()]
        return sum("hydra_node.system.sandbox" in (each["cmdline"] or ()) for each in children)

    monkeypatch.setattr(process, "MAX_IDLE_SECONDS", 1)
    sponsor, vera, tom = (
        Client(Config(home=tmp_path, wallet=name), password=PASSWORD) for name in ("sue", "vera", "tom")
    )
    with contextlib.ExitStack() as running:
        running.callback(sponsor.devnet.down)
        running.callback(sponsor.volunteer.stop)
        sponsor.devnet.up(bare=True, port=0)
        for client in (sponsor, vera, tom):
            sponsor.devnet.fund(client.create_wallet(), 1000)
        running.enter_context(hydra_validator.run(vera, stake=900))
        job = sponsor.create_job(tiny_job(save(tmp_path / "digits.npz", 0, 200), seed=0))
        # For several seconds, since none runs between the trial and the first use either.
        assert supervisor.poll(lambda: not supervisor.poll(sandboxes, 5), 180)
        tom.train(job.number, stake=900).wait(600)
        assert job.status().state == "settled"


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
            arguments = [sys.executable, "-P", str(WATCHER), str(node.mailbox), *command, "--yes"]
            environment = os.environ | config.environment() | {"HYDRA_PASSWORD": PASSWORD}
            child = supervisor.start(
                node.name, arguments, tmp_path / f"{role}.log", environment=environment, outlives=False
            )
            running.callback(child.stop)
            nodes.append(node)
        check_growth(sponsor, nodes, tmp_path)
