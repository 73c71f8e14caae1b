"""Each role on Windows, with a validator and another trainer on Linux."""

import os
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from hydra_node.client.client import Client
from hydra_node.session.config import Config
from hydra_node.session.node import WalletNode
from hydra_node.system.processes import KILL
from tests.support.commands import PASSWORD, Event, run_in, save, until
from tests.support.growth import WATCHER, Watched, check_growth
from tests.windows.conftest import WindowsUser, on_windows

pytestmark = pytest.mark.timeout(1500)

Join = Callable[[str], WindowsUser]
JOB = (
    "job",
    "create",
    "--model",
    "cnn",
    "--scale",
    "16",
    "--reward",
    "400",
    "--no-early-stopping",
    "--no-wait",
    "--yes",
)


def total(events: list[Event], kind: str, field: str) -> int:
    return sum(int(event[field]) for event in events if event["event"] == kind)


def test_a_trainer_is_killed_returns_and_is_paid(linux: Path, join: Join, tmp_path: Path) -> None:
    trainer = join("python-base")
    trainer.run("doctor")  # compiles the kernels before the job's deadlines begin
    data = save(tmp_path / "digits.npz", 0, 400)
    created = run_in(linux, *JOB, "--data", data, "--steps", "100", "--min-trainers", "2", timeout=300)
    assert created.returncode == 0, created.stderr

    train = ("stake-and-train", "--stake", "400", "--yes")
    with trainer.killed_after(*train) as output:
        before: list[Event] = []
        while total(before, "step", "share") == 0:
            before += until(output, "step")
        # The trainer on Linux goes for good, or it would finish the job before the other is back.
        owner = Client(Config.load(home=linux))
        os.kill(owner.volunteer.status().pid, KILL)
    token = owner.session.reader.token
    address = Client(Config.load(home=trainer.home)).address
    funds = token.balance_of(address)
    after = trainer.run(*train)

    assert total(after, "step", "share") > 0
    assert token.balance_of(address) - funds >= total(after, "claimed", "amount_wei") > 0


@pytest.mark.timeout(3000)
def test_a_trainer_does_not_grow_from_job_to_job(linux: Path, join: Join, tmp_path: Path) -> None:
    user = join("python-base")
    sponsor = Client(Config.load(home=linux), password=PASSWORD)
    sponsor.volunteer.start(train=False)  # which leaves every job to the trainer on Windows
    folder = WalletNode(Client(Config.load(home=user.home)).session).folder
    trainer = Watched("the trainer", user.home, folder, tmp_path / "watched", is_under_wine=True)
    launcher = ("-P", on_windows(WATCHER), on_windows(trainer.mailbox), "hydra_node")
    train = ("stake-and-train", "--follow", "--stake", "400", "--yes")
    with user.killed_after(*train, launcher=launcher) as output:
        threading.Thread(target=list, args=(output,), daemon=True).start()  # or a full pipe would block the trainer
        check_growth(sponsor, [trainer], tmp_path)


def test_a_sponsor_creates_verifies_and_exports_a_job(linux: Path, join: Join, tmp_path: Path) -> None:
    sponsor = join("python")
    allowed = run_in(linux, "host", "allow", Client(Config.load(home=sponsor.home)).address)
    assert allowed.returncode == 0, allowed.stderr
    data = on_windows(save(tmp_path / "digits.npz", 0, 400))
    sponsor.run(*JOB, "--data", data, "--steps", "20", "--min-trainers", "1")  # a background node serves the data
    sponsor.run("job", "wait", "1")
    sponsor.run("job", "verify", "1")
    sponsor.run("job", "export", "1", "--out", on_windows(sponsor.home / "model"))
    sponsor.run("volunteer", "stop")
    assert load_file(sponsor.home / "model" / "model.safetensors")


def test_a_contributor_is_paid(linux: Path, join: Join, tmp_path: Path) -> None:
    contributor = join("python-base")
    campaign = ("campaign", "create", "--title", "手書きの数字", "--reward", "100", "--no-wait", "--yes")
    phases = ("--commit-seconds", "90")
    created = run_in(linux, *campaign, *phases, "--reference", save(tmp_path / "reference.npz", 0, 400), timeout=300)
    assert created.returncode == 0, created.stderr

    file = on_windows(save(contributor.home / "digits.npz", 400, 500))
    events = contributor.run("data", "submit", "--campaign", "1", "--file", file, "--wait", "--yes")
    assert total(events, "scored", "accepted") > 50
    assert total(events, "claimed", "amount_wei") > 0
