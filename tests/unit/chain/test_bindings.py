import re

import pytest

from hydra_node.chain.enums import ENUMS
from scripts import generate_bindings
from tests.support.paths import ROOT

CONTRACTS = ROOT / "contracts"


def test_bindings_are_up_to_date() -> None:
    """When this fails: python -m scripts.generate_bindings."""
    present = {path.name: path.read_text() for path in generate_bindings.BINDINGS.glob("*.py")}
    assert present == generate_bindings.render_all()


def test_generation_is_deterministic() -> None:
    assert generate_bindings.render_all() == generate_bindings.render_all()


@pytest.mark.parametrize(
    ("solidity", "python"),
    [
        ("stakeOf", "stake_of"),
        ("DOMAIN_SEPARATOR", "domain_separator"),
        ("HydraToken", "hydra_token"),
        ("eip712Domain", "eip712_domain"),
    ],
)
def test_names_are_snake_case(solidity: str, python: str) -> None:
    assert generate_bindings.snake(solidity) == python


def test_reserved_names_get_an_underscore() -> None:
    assert generate_bindings.identifier("from") == "from_"
    assert generate_bindings.identifier("round") == "round_"
    assert generate_bindings.identifier("_owner") == "owner"


def test_enums_match_the_solidity_sources() -> None:
    source = "".join(path.read_text() for path in sorted(CONTRACTS.rglob("*.sol")))
    for name, kind in ENUMS.items():
        declared = re.search(rf"enum {name} \{{([^}}]*)\}}", source)
        assert declared is not None, name
        members = [member.strip().upper() for member in declared[1].split(",")]
        assert members == [member.name for member in kind]
