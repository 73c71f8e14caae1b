"""The commands that a devnet and its warnings suggest lead to a model."""

import json
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from hydra_node.system import supervisor
from tests.support.commands import run_in, save

pytestmark = pytest.mark.slow
WARNING = "the work may never start"


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.chdir(tmp_path)
    rows = [f"{number / 7:.3f},{number % 5 / 3:.3f},{'low' if number < 50 else 'high'}" for number in range(100)]
    Path("TABLE.csv").write_text("\n".join(["x,y,COLUMN", *rows]))
    yield tmp_path / "home"
    run_in(tmp_path / "home", "devnet", "down")


def output_of(home: Path, *arguments: str) -> str:
    done = run_in(home, *arguments, timeout=400)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def last_hint(text: str) -> list[str]:
    return shlex.split(text.rpartition("hydra-node ")[2].splitlines()[0])


def test_a_default_devnet_trains_the_job_that_it_suggests(home: Path) -> None:
    create = last_hint(output_of(home, "devnet", "up", "--port", "0"))
    assert WARNING not in output_of(home, *create, "--yes")
    assert list(Path("my-model").glob("*.safetensors"))


def test_the_remedies_for_an_unserved_escrow_work(home: Path, tmp_path: Path) -> None:
    def warning() -> str:
        dry_run = ("job", "create", "--model", "mlp", "--data", "TABLE.csv", "--label", "COLUMN", "--dry-run", "--json")
        events = map(json.loads, output_of(home, *dry_run).splitlines())
        return "".join(event["message"] for event in events if event["event"] == "unserved")

    output_of(home, "devnet", "up", "--bare", "--port", "0")
    on_bare_chain = warning()
    assert "no validator" in on_bare_chain and "found 0" in on_bare_chain and "opening fee of 10" in on_bare_chain

    output_of(home, "wallet", "new", "ada")
    campaign = ("campaign", "create", "--reference", save(tmp_path / "reference.npz", 0, 100), "--reward", "3000")
    output_of(home, *last_hint(run_in(home, *campaign).stderr))  # funds the wallet
    unconfirmed = run_in(home, *campaign)
    assert WARNING in unconfirmed.stdout and "--yes" in unconfirmed.stderr

    output_of(home, "wallet", "new", "bob")
    output_of(home, *last_hint(on_bare_chain))
    assert sorted(path.stem for path in home.glob("keystore/*.json")) == ["ada", "bob"]
    for name in ("trainer-2", "validator"):
        assert supervisor.stop(home / "devnet" / "workers" / name / "process.json")
    after_stop = warning()
    assert "validator is not running" in after_stop and "found 1" in after_stop

    output_of(home, *last_hint(after_stop))
    assert warning() == ""
