"""Load the compiled contracts that ship with the package, and map the names in their ABIs to Python names."""

import json
import keyword
import re
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from hydra_node.errors import HydraError

ARTIFACTS = Path(__file__).parents[1] / "artifacts"


@dataclass(frozen=True, slots=True)
class Artifact:
    """A compiled Solidity contract: its `name`, its JSON `abi`, and its creation `bytecode` in hex."""

    name: str
    abi: list[Any]
    bytecode: str

    def entries(self, kind: str) -> list[Any]:
        """Return the ABI entries of one type: "function", "event", "error" or "constructor"."""
        return [entry for entry in self.abi if entry["type"] == kind]

    def function(self, name: str) -> Any:
        """Return the ABI entry of the function with this Solidity `name`. Raises `HydraError` if there is none."""
        for entry in self.entries("function"):
            if entry["name"] == name:
                return entry
        raise HydraError(f"{self.name} has no function {name[:80]!r}", expected="a name from its ABI")


def names() -> list[str]:
    """Return the sorted names of the compiled contracts that ship with the package, such as "JobEscrow"."""
    # Not plan.json. A pattern cannot say that, because Windows matches it without regard to case.
    return sorted(path.stem for path in ARTIFACTS.glob("*.json") if path.stem[0].isupper())


@cache
def load(name: str) -> Artifact:
    """Return the ABI and bytecode of the packaged contract with this `name`. Raises `HydraError` if there is none."""
    if name not in names():
        raise HydraError(f"unknown contract {name[:80]!r}", expected=f"one of {', '.join(names())}")
    artifact = json.loads((ARTIFACTS / f"{name}.json").read_bytes())
    return Artifact(name, artifact["abi"], artifact["bytecode"])


def snake(name: str) -> str:
    """Convert a Solidity name to snake_case: stakeOf -> stake_of, DOMAIN_SEPARATOR -> domain_separator."""
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", name).lower()


def field_name(name: str) -> str:
    """Return the Python name of a field of a Solidity struct or event: snake_case, with "_" after a keyword."""
    field = snake(name)
    return f"{field}_" if keyword.iskeyword(field) else field


def array_element(param: Any) -> Any:
    """Return the ABI parameter that describes one element of an array parameter."""
    return {**param, "type": param["type"].rpartition("[")[0]}


def type_name(param: Any) -> str:
    """Return a parameter's unqualified Solidity type: "Role" for "enum IStakes.Role[]"."""
    return str(param.get("internalType", "")).split(" ")[-1].split(".")[-1].split("[")[0]
