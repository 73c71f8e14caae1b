"""The packaged artifacts match the Solidity sources and the deployment plan."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from hydra_node.chain.abi.artifacts import snake
from tests.support.paths import ROOT

ARTIFACTS = ROOT / "node" / "hydra_node" / "chain" / "artifacts"
PLAN = json.loads((ARTIFACTS / "plan.json").read_text(encoding="utf-8"))


def artifact(name: str) -> Any:
    return json.loads((ARTIFACTS / f"{name}.json").read_text(encoding="utf-8"))


@pytest.mark.smoke
@pytest.mark.skipif(shutil.which("node") is None, reason="there is no Node on this machine")
def test_artifacts_match_the_compiled_sources(tmp_path: Path) -> None:
    command = ["node", str(ROOT / "scripts" / "compile.js"), "--out", str(tmp_path)]
    run = subprocess.run(command, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr
    compiled = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    shipped = {path.name: path.read_bytes() for path in ARTIFACTS.glob("*.json") if path.name != "plan.json"}
    assert compiled.keys() == shipped.keys()
    assert [name for name in compiled if compiled[name] != shipped[name]] == [], "run `make generate`"


@pytest.mark.parametrize("step", PLAN["contracts"], ids=lambda step: step["name"])
def test_the_plan_gives_every_constructor_its_arguments(step: dict[str, Any]) -> None:
    abi = artifact(step["name"])["abi"]
    inputs = [each for entry in abi if entry["type"] == "constructor" for each in entry["inputs"]]
    fields = [field for each in inputs for field in each.get("components", [each])]
    for field, argument in zip(fields, step["arguments"], strict=True):
        if argument in PLAN["parameters"]:
            assert snake(field["name"]).removesuffix("_") == argument.removeprefix("drand_")
        else:
            assert field["type"] == "address"
    assert bool(step["controllers"]) == any(entry.get("name") == "setControllers" for entry in abi)
