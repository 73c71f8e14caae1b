"""web3.py is imported only when a chain is used."""

import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.parametrize(
    "args",
    [
        ["-m", "hydra_node", "--help"],
        ["-m", "hydra_node", "wallet", "list"],
        ["-c", "import hydra_node.chain.contracts.client, hydra_node.chain.contracts.deploy"],
    ],
    ids=["help", "offline command", "library"],
)
def test_web3_is_not_imported(args: list[str], tmp_path: Path) -> None:
    env = {**os.environ, "HYDRA_HOME": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, "-X", "importtime", *args], env=env, capture_output=True, text=True, check=True
    )
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert "hydra_node" in imported
    assert "web3" not in imported
