"""Commands with default settings and peers on other machines."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest

from harness.networks import NamespacesUnavailableError, Switch
from tests.support.commands import run_in, save, started, stored_digits, until
from tests.support.hosting import hosted
from tests.support.paths import ROOT

pytestmark = pytest.mark.slow


@pytest.fixture
def network() -> Iterator[Switch]:
    """Two hosts in separate network namespaces. Requires root on Linux."""
    try:
        with Switch(2) as switch:
            yield switch
    except NamespacesUnavailableError as error:
        pytest.skip(f"no second machine: {error}")


def test_fetch_from_remote_peer_and_remember_its_address(network: Switch, tmp_path: Path) -> None:
    there, here = tmp_path / "there", tmp_path / "here"
    cids = [stored_digits(there / "nodes" / "me", scale=scale) for scale in (16, 32)]
    first_copy, second_copy = tmp_path / "first.parquet", tmp_path / "second.parquet"
    serve = [
        sys.executable,
        "-m",
        "hydra_node",
        "volunteer",
        "start",
        "--no-train",
        "--foreground",
        "--listen",
        f"{network.address(0)}:0",
        "--json",
    ]
    serve += ["--data-dir", str(there / "nodes" / "me")]
    with subprocess.Popen([*network.within(0), *serve], stdout=subprocess.PIPE, text=True) as serving:
        try:
            assert serving.stdout is not None
            address = json.loads(serving.stdout.readline())["address"]
            with network.joined(1):
                first = run_in(here, "dataset", "pull", cids[0], "--out", str(first_copy), "--bootstrap", address)
                again = run_in(here, "dataset", "pull", cids[1], "--out", str(second_copy))
        finally:
            serving.terminate()
    assert (first.returncode, again.returncode) == (0, 0), first.stderr + again.stderr
    for copy in (first_copy, second_copy):
        assert np.shape(pq.read_table(copy).column(0).to_pylist()) == (200, 8, 8)


@pytest.mark.parametrize("system", ["linux", "without_linux"])
def test_second_machine_trains_after_two_commands(
    network: Switch, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, system: str
) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    with network.joined(0), hosted(first, network.address(0)) as host:
        link = host.network.invite(uses=1).link
        job = ("job", "create", "--reward", "20 HYDRA", "--steps", "2", "--min-trainers", "1", "--model=cnn")
        with started(first, *job, "--data", save(tmp_path / "digits.npz", 0, 200)) as sponsor:
            until(sponsor.stdout, "job_created")
            with monkeypatch.context() as patch, network.joined(1):
                if system == "without_linux":
                    patch.setenv("PYTHONPATH", str(ROOT / "tests/support" / system), prepend=os.pathsep)
                joined = run_in(second, "join", link, "--yes")
                assert joined.returncode == 0, joined.stderr
                with network.joined(0):  # the organizer confirms on the host
                    host.network.confirm()
                with started(second, "stake-and-train", "--stake", "100 HYDRA") as trainer:
                    until(trainer.stdout, "trained")
