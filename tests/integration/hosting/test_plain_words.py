"""An organizer and a volunteer need no password, and read nothing of the contracts underneath."""

import random
import re
from pathlib import Path

import pytest

from hydra_node import Client, Config
from hydra_node.devnet.chains import free_port
from hydra_node.session.registry import processes
from tests.support.commands import run_in
from tests.support.hosting import printed_link

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1500)]
JARGON = re.compile(
    r"\b(?:stak(?:e|ing)|escrow|gas\b|fees?\b|bond|refund|wallet|password|seat|0x[0-9a-f]{8})", re.IGNORECASE
)


def write_table(file: Path, rows: int) -> Path:
    noise = random.Random(rows)
    sizes = [(noise.gauss(10, 2), noise.gauss(10, 2)) for _ in range(rows)]
    lines = [f"{length:.2f},{weight:.2f},{'large' if length + weight > 20 else 'small'}" for length, weight in sizes]
    file.write_text("\n".join(["length,weight,label", *lines]))
    return file


def test_a_group_trains_and_collects_without_a_password_or_a_word_of_money(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("HYDRA_BUSY_LIMIT", "1")  # other tests keep this machine busy
    host, ann = tmp_path / "host", tmp_path / "ann"
    table = write_table(tmp_path / "table.csv", 200)
    printed = []

    def run(home: Path, *arguments: object, agrees: bool = False) -> str:
        done = run_in(home, *map(str, arguments), password=None, timeout=600, typed="y\n" if agrees else "")
        print("$", *arguments, "\n" + done.stdout + done.stderr)  # pytest shows this only if the test failed
        assert done.returncode == 0
        printed.append(done.stdout + done.stderr)
        return done.stdout

    try:
        ports = ("--port", free_port(), "--page-port", free_port())
        link = printed_link(run(host, "host", "start", "--not-at-boot", "--address", "127.0.0.1", *ports)).strip("'")
        run(ann, "volunteer", "start", link, "--name", "ann", agrees=True)
        run(ann, "volunteer", "start", link, "--at-login")
        assert "ask the organizer to confirm ann" in printed[1].lower()
        run(host, "host", "status")
        assert "waiting for you: ann" in printed[-1]
        assert "confirmed ann" in run(host, "host", "confirm", agrees=True)

        job = ("--model=mlp", "--data", table, "--label=label", "--steps=4", "--min-trainers=1")
        run(host, "job", "create", *job, "--out", tmp_path / "model", agrees=True)
        assert "trainers: ann" in run(host, "job", "show", 1)

        run(host, "campaign", "create", "--reference", table, "--label=label", "--no-wait", agrees=True)
        rows = write_table(tmp_path / "rows.csv", 40)
        run(ann, "data", "submit", "--campaign", 2, "--file", rows, "--no-wait", agrees=True)
        run(host, "job", "show", 2)
        run(host, "job", "cancel", 2, agrees=True)
        run(host, "job", "wait", 2)
        assert "ann" in run(host, "campaign", "review", 2)
        run(host, "campaign", "review", 2, "--sheet", tmp_path / "sheet.csv")
        printed.append((tmp_path / "sheet.csv").read_text())

        run(host, "job", "list")
        run(host, "host", "status")
        run(ann, "volunteer", "status")
        run(ann, "volunteer", "stop")
        run(host, "volunteer", "start")
        run(host, "host", "stop")
        assert not processes(Client(Config.load(home=host)).session.node_folder)
    finally:
        for home, group in ((ann, "volunteer"), (host, "volunteer"), (host, "host")):
            run_in(home, group, "stop", password=None)
    lines = "\n".join(printed).replace(link, "").splitlines()
    assert [line for line in lines if JARGON.search(line)] == []
