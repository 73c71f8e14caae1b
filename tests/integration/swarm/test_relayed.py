"""Two trainers with no route between them train through a relay."""

import contextlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from hydra_node.p2p.address import PeerAddress
from tests.support.paths import ROOT
from tests.support.training.digits import digits_spec
from tests.support.training.programs import digits_program, write_folder
from tests.support.training.trainers import TrainerProcess, is_, launch, run, stop

pytestmark = pytest.mark.slow

PROGRAM = ROOT / "tests" / "support" / "training" / "training_process.py"
SPEC = digits_spec(seed=8, steps=20, global_batch=60)


def ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True, text=True)


@contextlib.contextmanager
def three_networks() -> Iterator[tuple[str, str, str]]:
    """Namespaces `left`, `middle`, `right`: 10.77.1.2 - 10.77.1.1 and 10.77.2.1 - 10.77.2.2. Nothing is forwarded."""
    if sys.platform != "linux" or os.geteuid() != 0 or shutil.which("ip") is None:
        pytest.skip("network namespaces need Linux, root and the program ip")
    names = left, middle, right = tuple(f"hydra-{os.getpid()}-{index}" for index in ("left", "middle", "right"))
    try:
        for name in names:
            try:
                ip("netns", "add", name)
            except subprocess.CalledProcessError as error:
                pytest.skip(f"cannot create network namespaces: {error.stderr.strip()}")
            ip("-n", name, "link", "set", "lo", "up")
        for network, far in ((1, left), (2, right)):
            ip("-n", middle, "link", "add", f"to{network}", "type", "veth", "peer", "name", "up0", "netns", far)
            for name, device, host in ((middle, f"to{network}", 1), (far, "up0", 2)):
                ip("-n", name, "address", "add", f"10.77.{network}.{host}/24", "dev", device)
                ip("-n", name, "link", "set", device, "up")
        yield left, middle, right
    finally:
        for name in names:
            subprocess.run(["ip", "netns", "delete", name], check=False, capture_output=True)


async def test_mutually_unreachable_trainers_train_through_a_relay(tmp_path: Path) -> None:
    with three_networks() as (left, middle, right):
        processes: list[TrainerProcess] = []
        try:
            serve = [
                "-m",
                "hydra_node",
                *("volunteer", "start", "--no-train", "--foreground"),
                "--listen",
                "0.0.0.0:0",
                "--data-dir",
                str(tmp_path / "third"),
                "--json",
            ]
            processes.append(await run(["ip", "netns", "exec", middle, sys.executable, *serve], tmp_path))
            third = PeerAddress.parse((await processes[0].wait_for(is_("serving")))["address"])
            for index, (name, network) in enumerate(((left, 1), (right, 2))):
                own = tmp_path / f"member-{index}"
                own.mkdir()
                options = {
                    "spec": SPEC.canonical_bytes().decode(),
                    "program": str(write_folder(digits_program(), tmp_path / "program")),
                    "count": 400,
                    "swarm": "apart",
                    "folder": str(own),
                    "listen": f"10.77.{network}.2:0",
                    "bootstrap": [str(PeerAddress(f"10.77.{network}.1", third.port, third.peer_id))],
                    "members": 2,
                }
                (own / "options.json").write_text(json.dumps(options))
                processes.append(await launch(PROGRAM, own, within=["ip", "netns", "exec", name]))
            ends = [await process.wait_for(is_("trained")) for process in processes[1:]]
            assert len({end["parameters"] for end in ends}) == 1, "replicas diverged"
            assert ends[0]["counted"] == [[0, SPEC.steps * SPEC.global_batch]]
            assert all(ends[0]["credited"][end["me"]] > 0 for end in ends), "a member never contributed"
        finally:
            await stop(processes)
