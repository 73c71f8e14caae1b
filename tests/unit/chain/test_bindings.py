import re
from functools import cache

import pytest

from hydra_node.chain.enums import ENUMS
from scripts import generate_bindings
from tests.support.paths import ROOT
from tests.support.systems import needs_dev_tools

CONTRACTS = ROOT / "contracts"


@needs_dev_tools
def test_bindings_are_up_to_date() -> None:
    """When this fails: python -m scripts.generate_bindings."""
    wanted = generate_bindings.render_all()
    assert {path: path.read_text(encoding="utf-8") for path in wanted} == wanted


@cache
def production_source() -> str:
    folders = ("node/hydra_node", "validator/hydra_validator", "examples/demo")
    paths = [path for folder in folders for path in (ROOT / folder).rglob("*.py")]
    generated = {generate_bindings.CONTRACTS_FILE, *generate_bindings.BINDINGS.glob("*.py")}
    return "\n".join(path.read_text(encoding="utf-8") for path in paths if path not in generated)


def test_every_bound_function_is_used() -> None:
    """When this fails, remove the names from `FUNCTIONS` in the generator, and run it."""
    attributes = set(re.findall(r"\.(\w+)", production_source()))
    bound = {name for names in generate_bindings.FUNCTIONS.values() for name in names.split()}
    assert bound - attributes == set()


def test_every_bound_event_is_used() -> None:
    """When this fails, remove the names from `EVENTS` in the generator, and run it."""
    qualified = re.findall(r"\bevents\.(\w+)", production_source())
    imported = re.findall(r"bindings\.events import (\([^)]*|.*)", production_source())
    used = {*qualified, *re.findall(r"\w+", " ".join(imported))}
    bound = {name for names in generate_bindings.EVENTS.values() for name in names.split()}
    assert bound - used == set()


@needs_dev_tools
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
    source = "".join(path.read_text(encoding="utf-8") for path in sorted(CONTRACTS.rglob("*.sol")))
    for name, kind in ENUMS.items():
        declared = re.search(rf"enum {name} \{{([^}}]*)\}}", source)
        assert declared is not None, name
        members = [member.strip().upper() for member in declared[1].split(",")]
        assert members == [member.name for member in kind]
