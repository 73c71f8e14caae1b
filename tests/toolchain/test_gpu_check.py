"""The script that checks a machine with a GPU, and the kit that carries Hydra to Python 3.12."""

import ast
import sys
from pathlib import Path

import numpy as np
import pytest
from packaging.requirements import Requirement

from hydra_node.compute.exact import backends
from scripts import gpu_check, gpu_kit
from tests.support.exact import card_checks

MODULE = """\
from typing import TYPE_CHECKING
if TYPE_CHECKING:
    from absent import Tensor

class Tree:  # é
    parent: Tree | None = None
    def grow(self, é: int, by: dict[
        str,
        Tensor,
    ]) -> Leaf:
        try:
            return list(map(max, [1], [2], strict=True))
        except KeyError, ValueError:
            raise
class Leaf: ...
def prune(tree: Tree): ...
"""


def test_a_module_is_rewritten_for_python_312_with_its_line_numbers() -> None:
    rewritten = gpu_kit.for_python_312(MODULE.encode())
    tree = ast.parse(rewritten, feature_version=(3, 12))
    assert [each.lineno for each in tree.body] == [each.lineno for each in ast.parse(MODULE).body]
    assert b"strict" not in rewritten
    names = {}
    exec(rewritten, names)
    assert names["Tree"].__annotations__ == {"parent": "Tree | None"}
    assert names["Tree"].grow.__annotations__ == {"é": int, "by": "dict[str, Tensor]", "return": "Leaf"}
    assert names["prune"].__annotations__ == {"tree": names["Tree"]}


def test_the_kit_has_the_libraries_that_the_machine_lacks() -> None:
    missing = gpu_kit.missing_libraries([Requirement("hydra-node[sponsor,gpu]")])
    assert {"blake3", "web3", "pycryptodome", *gpu_kit.LEAN} <= missing
    assert missing.isdisjoint({"torch", "av", "hydra-node", "pywin32", "nvidia-cuda-nvrtc"})


def test_the_processes_share_all_graphs_and_architectures() -> None:
    commands = gpu_check.commands_of("bits", gpu_check.parse(["--processes", "7"]))
    names = [name for command in commands for word in command[4:] for name in card_checks.checks_of(word)]
    assert len(names) == len(set(names)) == 2 + 200 + 10


def test_a_stage_fails_with_any_of_its_processes_or_at_its_limit(tmp_path: Path) -> None:
    log = tmp_path / "log"
    good, bad, endless = ([sys.executable, "-c", code] for code in ("print('ok x')", "1 / 0", "while True: pass"))
    assert not gpu_check.run_stage("bits", [good, good], log, 60).problem
    assert log.read_text().count("ok x") == 2
    assert gpu_check.run_stage("bits", [good, bad], log, 60).problem == "1 of 2 processes failed"
    assert gpu_check.run_stage("bits", [endless], log, 0.2).problem.startswith("stopped after")
    assert gpu_check.run_stage("bits", [good], log, -1).problem.startswith("no time was left")
    assert "missing" in gpu_check.run_stage("sanitizer", [[str(tmp_path / "tool")]], log, 60).problem


def test_a_cpu_that_stands_in_for_the_card_fails_the_check(monkeypatch, capsys) -> None:
    create = backends.executor
    monkeypatch.setattr(backends, "executor", lambda frozen, *_, **__: create(frozen))
    assert card_checks.main("cuda:0", "graphs:0:1") == 1
    assert "FAILED graph 0: AssertionError: cpu stood in for cuda:0" in capsys.readouterr().out


def test_one_wrong_bit_is_found() -> None:
    zeros = np.zeros(3, np.float32)
    (found,) = card_checks.differences({"x": zeros * np.float32([1, -1, 1])}, {"x": zeros})
    assert found == "x differs in 1 of 3 elements: element 1 is 0x80000000 instead of 0x00000000"


@pytest.mark.parametrize("arguments", [["speed"], ["pack", "bits"], ["--limit=job"], ["sanitizer", "--device=cpu"]])
def test_a_mistyped_command_is_refused(arguments: list[str]) -> None:
    with pytest.raises(SystemExit):
        gpu_check.parse(arguments)
