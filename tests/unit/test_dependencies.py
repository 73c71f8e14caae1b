"""pyproject.toml has no missing or unused dependencies, and the lock file pins all that they pull in."""

import ast
import re
import sys
import tomllib
from importlib.metadata import distribution, packages_distributions

from packaging.requirements import Requirement

from hydra_node.system.extras import MODULES, Extra
from tests.support.paths import ROOT
from tests.support.systems import needs_dev_tools

NEVER_IMPORTED = {"defusedxml", "nvidia-cuda-nvrtc", "sentencepiece"}
"""openpyxl loads defusedxml against XML bombs, and cuda-bindings loads NVRTC.
transformers loads sentencepiece for tokenizers that have no tokenizer.json."""
NOT_ON_MACOS = {"cuda-bindings", "nvidia-cuda-nvrtc"}
"""An extra is complete without these, so `MODULES` must not list them."""
OPTIONAL = {"ray"}
"""Optional dependencies, imported on demand."""


def canonical(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def imported(source: str) -> set[str]:
    """Return the top-level names of all modules imported anywhere in `source`."""
    modules: set[str] = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            modules |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module and node.level == 0:
            modules.add(node.module)
    return {module.partition(".")[0] for module in modules}


def declared_for(*extras: str) -> set[str]:
    """Return the distributions that pyproject.toml lists for some extras, or without any for the base installation."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    lists = [project["optional-dependencies"][extra] for extra in extras] or [project["dependencies"]]
    return {canonical(Requirement(text).name) for requirements in lists for text in requirements}


@needs_dev_tools
def test_declared_dependencies_match_imports() -> None:
    declared = declared_for() | declared_for(*Extra)
    sources = [path for root in ("node", "validator") for path in (ROOT / root).rglob("*.py")]
    modules = {module for path in sources for module in imported(path.read_text(encoding="utf-8"))}
    modules -= {*sys.stdlib_module_names, "hydra_node", "hydra_validator", *OPTIONAL}
    known = {**packages_distributions(), **{name: ["pywin32"] for name in modules if name.startswith("win32")}}
    used = {module: {canonical(name) for name in known.get(module, [module])} for module in modules}
    assert {module: names for module, names in used.items() if not names & declared} == {}
    assert declared - {name for names in used.values() for name in names} - NEVER_IMPORTED == set()
    for extra in Extra:
        listed = {name for module in MODULES[extra] for name in used.get(module, {module})}
        assert listed == declared_for(extra) - NOT_ON_MACOS


def installed_for(name: str, extras: set[str], found: dict[str, str]) -> None:
    """Add the version of everything that a distribution needs, directly or not, to `found`."""
    for requirement in map(Requirement, distribution(name).requires or []):
        if requirement.marker and not any(requirement.marker.evaluate({"extra": extra}) for extra in {"", *extras}):
            continue
        needed = canonical(requirement.name)
        if needed not in found or requirement.extras:
            found[needed] = distribution(needed).version
            installed_for(needed, requirement.extras, found)


@needs_dev_tools
def test_every_installed_dependency_has_its_locked_version() -> None:
    lines = (ROOT / "requirements.lock").read_text(encoding="utf-8").splitlines()
    locked = {pin.name: pin.specifier for pin in (Requirement(line) for line in lines if not line.startswith("#"))}
    installed: dict[str, str] = {}
    installed_for("hydra-node", {"dev"}, installed)
    installed.pop("hydra-node", None)  # its extras include each other
    assert {"torch", "scipy", "pytest"} < installed.keys()
    assert installed.keys() - locked.keys() == set(), "run `make generate`"
    assert {name: version for name, version in installed.items() if version not in locked[name]} == {}


def test_function_level_imports_are_detected() -> None:
    assert imported("def f():\n    import eth_abi.abi\n    from rlp import encode\n") == {"eth_abi", "rlp"}
