"""Brownie script that verifies a deployment's origin and controllers, and prints its parameters.

    brownie run scripts/inspect_deployment.py main [DEPLOYMENT] --network hydra

DEPLOYMENT is as in `deploy.py`.
"""

from pathlib import Path

from scripts.deploy import DeploymentError, contract_at, default_path, read_record

# isort: split
from hydra_node.chain.contracts import plan  # `scripts.deploy` has put it on the path


def main(deployment: str | None = None) -> None:
    """Entry point of `brownie run`. Raises `HydraError` on any mismatch with the plan."""
    path = Path(deployment) if deployment else default_path()
    record = read_record(path)
    values = plan.parse_values(record["origin"]["parameters"])
    for planned in plan.contracts_of(record["origin"]["factory"], values):
        contract = contract_at(planned.name, planned.address)
        expected = [record["addresses"][name] for name in planned.controllers]
        if expected and list(contract.controllers()) != expected:
            raise DeploymentError(f"{planned.name} has the wrong controllers", expected=", ".join(planned.controllers))
        print(f"{planned.name:20} {planned.address} verified")
    for name, value in values.items():
        print(f"{name:20} {value}")
    print(f"{path}: deployment matches the plan")
