from pathlib import Path

import pytest

from hydra_node.chain.contracts import plan, releases
from hydra_node.chain.deployment import Deployment, InvalidDeploymentError, Origin

LOWER = "0x2c7536e3605d9c16a7a3d7b1898e529396a65c23"
CHECKSUMMED = "0x2c7536E3605D9C16a7a3D7b1898e529396a65c23"


def test_save_and_load_round_trip(tmp_path: Path) -> None:
    deployment = Deployment(chain_id=1337, block=3, addresses={"HydraToken": LOWER})
    deployment.save(tmp_path / "deep" / "deployment.json")
    assert Deployment.load(tmp_path / "deep" / "deployment.json") == deployment
    assert deployment.address("HydraToken") == CHECKSUMMED


def test_unknown_contract_raises() -> None:
    deployment = Deployment(chain_id=1337, block=3, addresses={"HydraToken": LOWER})
    with pytest.raises(InvalidDeploymentError, match="no contract 'JobEscrow'"):
        deployment.address("JobEscrow")


@pytest.mark.parametrize(
    "content",
    [
        "",
        "[]",
        '{"chain_id": 1, "block": 0, "addresses": {}}',
        '{"chain_id": 0, "block": 0, "addresses": {"A": "0x2c7536E3605D9C16a7a3D7b1898e529396a65c23"}}',
        '{"chain_id": 1, "block": 0, "addresses": {"A": "0x12"}}',
        '{"chain_id": 1, "block": 0, "addresses": {"A": "0x2c7536E3605D9C16a7a3D7b1898e529396a65c23"}, "more": 1}',
    ],
)
def test_corrupt_file_gives_a_one_line_error(tmp_path: Path, content: str) -> None:
    file = tmp_path / "deployment.json"
    file.write_text(content)
    with pytest.raises(InvalidDeploymentError, match="is corrupt") as caught:
        Deployment.load(file)
    assert "\n" not in str(caught.value)


def test_missing_file_error_has_a_remedy(tmp_path: Path) -> None:
    with pytest.raises(InvalidDeploymentError, match="hydra-node config set deployment"):
        Deployment.load(tmp_path / "nowhere.json")


@pytest.mark.parametrize(
    ("profile", "settlements"),
    [
        ("devnet", "0x6C99AE27d26d1884A6393c4BDA7B6775f97d5641"),
        ("public", "0x59956616C2Fdf416B6E88a17eE67e63fB675171F"),
    ],
)
def test_the_contracts_of_0_6_0_are_those_of_this_release(profile: str, settlements: str) -> None:
    """Otherwise every host would replace its chain. The address of Settlements commits to the code of all others."""
    origin = Origin(factory="0x" + "11" * 20, parameters=plan.Parameters(profile).values("0x" + "22" * 20))
    addresses = plan.addresses_of(origin.factory, origin.parameters)
    assert (addresses["Settlements"], len(addresses)) == (settlements, 9)
    deployment = Deployment(chain_id=1, block=0, addresses=addresses, origin=origin, release="0.6.0")
    assert releases.usable_deployment(deployment).addresses == addresses
