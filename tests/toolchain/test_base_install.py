"""`pip install .` is small, and enough to earn pay as a trainer."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from hydra_node.system.extras import MODULES
from tests.support.commands import PASSWORD, client_of, run_in, save
from tests.support.paths import ROOT

MAX_DOWNLOAD_BYTES = 220e6


def run(*command: str | Path, home: Path) -> subprocess.CompletedProcess[str]:
    """Run a program that can import nothing from the checkout."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    environment |= {"HYDRA_HOME": str(home), "HYDRA_PASSWORD": PASSWORD}
    return subprocess.run(command, cwd=home.parent, env=environment, capture_output=True, text=True, check=False)


def output_of(result: subprocess.CompletedProcess[str]) -> str:
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def copy_sources(target: Path) -> Path:
    """Copy what the package is built from, because pip leaves its build files beside the sources."""
    for folder in ("node", "validator"):
        shutil.copytree(ROOT / folder, target / folder, ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
    for file in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / file, target)
    return target


@pytest.mark.timeout(1500)
def test_a_base_installation_is_small_and_earns_pay(tmp_path: Path) -> None:
    home = tmp_path / "home"
    sources = copy_sources(tmp_path / "sources")
    downloads = tmp_path / "downloads"
    programs = tmp_path / "venv" / "bin"
    output_of(run(sys.executable, "-m", "venv", programs.parent, home=home))

    # Without the lock file, as a volunteer would. setuptools builds the package.
    output_of(run(programs / "pip", "download", "--dest", downloads, sources, "setuptools", home=home))
    size = sum(file.stat().st_size for file in downloads.iterdir())
    print(f"the base installation downloads {size / 1e6:.0f} MB")
    assert size <= MAX_DOWNLOAD_BYTES
    output_of(run(programs / "pip", "install", "--no-index", "--find-links", downloads, sources, home=home))
    (packages,) = programs.parent.glob("lib/python*/site-packages")
    assert [name for names in MODULES.values() for name in names if (packages / name).exists()] == []

    # The sponsor, the validator and a second trainer run from the full installation.
    base = programs / "hydra-node"
    job = ("job", "create", "--model", "cnn", "--data", save(tmp_path / "digits.npz", 0, 400), "--scale", "16")
    job_options = ("--steps", "40", "--reward", "400", "--no-wait", "--yes")
    try:
        network = ("--chain", "ganache", "--port", "0", "--trainers", "1", "--wallet", "sponsor")
        output_of(run_in(home, "devnet", "up", *network, timeout=300))
        output_of(run(base, "wallet", "new", "ada", home=home))
        output_of(run_in(home, "devnet", "fund", "ada"))
        ada = client_of(home, "ada")
        funds = ada.token.balance_of(ada.address)

        as_ada = ("--wallet", "ada", "--stake", "400", "--yes")
        as_sponsor = run(base, *job, *job_options, "--wallet", "ada", home=home)
        assert 'pip install ".[sponsor]"' in as_sponsor.stderr
        as_validator = run(programs / "hydra-validator", "run", *as_ada, home=home)
        assert 'pip install ".[validator]"' in as_validator.stderr
        assert ada.token.balance_of(ada.address) == funds

        output_of(run_in(home, *job, *job_options, "--wallet", "sponsor", timeout=300))
        trained = output_of(run(base, "stake-and-train", *as_ada, "--json", home=home))
        events = [json.loads(line) for line in trained.splitlines()]
        assert sum(int(event["amount_wei"]) for event in events if event["event"] == "claimed") > 0
    finally:
        run_in(home, "volunteer", "stop")
        run_in(home, "devnet", "down")
