"""The attacks on the contracts alone, which tests/forge/Attacks.t.sol plays with a public deployment's parameters."""

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

SCRIPTS = Path(__file__).resolve().parents[2] / "scripts"


@pytest.mark.slow
def test_attacks_on_the_contracts(outcome: Callable[..., None]) -> None:
    subprocess.run([sys.executable, SCRIPTS / "brownie_home.py"], check=True)
    command = [sys.executable, str(SCRIPTS / "forge.py"), "test", "--match-path", "tests/forge/Attacks.t.sol"]
    done = subprocess.run([*command, "--json", "-vv"], capture_output=True, text=True, check=False)
    assert done.stdout.startswith("{"), done.stdout + done.stderr
    (suite,) = json.loads(done.stdout).values()
    results = suite["test_results"]
    assert results
    assert not {name: result["reason"] for name, result in results.items() if result["status"] != "Success"}
    for name, result in results.items():
        # Residual attacks cost their victims tokens. Forge checks the bounds that docs/protocol.md states for them.
        if not name.startswith("test_residual_"):
            amounts = {key: int(value) for key, value in (line.split(": ") for line in result["decoded_logs"])}
            outcome("contracts: " + name.removeprefix("test_").removesuffix("()").replace("_", " "), **amounts)
