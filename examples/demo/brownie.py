"""Contract deployment with brownie, used by `--chain ganache`.

Needs a checkout with its `.venv-contracts` and `node_modules`, which `make demo CHAIN=ganache` installs.
"""

import json
import os
import subprocess
from pathlib import Path

from hydra_node.chain.contracts.plan import Parameters
from hydra_node.chain.rpc.client import Rpc
from hydra_node.errors import HydraError
from hydra_node.system.processes import CHECKOUT, python_command

TIMEOUT = 300.0
BROWNIE = CHECKOUT / ".venv-contracts" / "bin" / "brownie"


class BrownieMissingError(HydraError):
    """brownie or the contract sources were not found."""


class BrownieFailedError(HydraError):
    """brownie exited with an error or timed out."""


def deploy(rpc_url: str, deployment: Path, parameters: Parameters, workspace: Path) -> None:
    """Run `scripts/deploy.py`, which writes `deployment`. Raises BrownieMissingError, BrownieFailedError."""
    if not BROWNIE.exists():
        raise BrownieMissingError(
            "brownie is not installed", remedy="run `make install` in a checkout and use its hydra-node"
        )
    home = workspace / "brownie-home"
    chain_id = Rpc(rpc_url).chain_id
    file = workspace / "deployment-parameters.json"
    wanted = {"profile": parameters.profile, **parameters.overrides}
    file.write_text(json.dumps(wanted), encoding="utf-8")
    environment = {**os.environ, "HOME": str(home.resolve())}
    prepare = python_command("scripts/brownie_home.py", "--home", str(home.resolve()))
    _run([*prepare, "--url", rpc_url, "--chain-id", str(chain_id)], dict(os.environ))
    command = [str(BROWNIE), "run", "scripts/deploy.py", "main"]
    _run([*command, str(file.resolve()), str(deployment.resolve()), "--network", "hydra"], environment)


def _run(command: list[str], environment: dict[str, str]) -> None:
    try:
        done = subprocess.run(  # noqa: S603  fixed programs of the checkout, no shell
            command, cwd=CHECKOUT, env=environment, capture_output=True, text=True, timeout=TIMEOUT, check=False
        )
    except subprocess.TimeoutExpired:
        raise BrownieFailedError(f"{Path(command[0]).name} timed out after {TIMEOUT:.0f} s") from None
    if done.returncode:
        lines = [line for line in (done.stdout + done.stderr).splitlines() if line.strip()]
        raise BrownieFailedError(f"{Path(command[0]).name} failed: {lines[-1] if lines else 'no output'}")
