"""The gate runs no slow test, CI attacks every invariant, and `make verify` runs every slow test once."""

import re

import pytest

from tests.support.parts import PARTS, SUITES, suite_of
from tests.support.paths import ROOT


@pytest.mark.parametrize(("expected", "passes"), [(None, True), ("IPv6|GPU", True), ("IPv6", False), ("", False)])
@pytest.mark.parametrize(
    "skip",
    [
        "def test_a(): pytest.skip('no GPU')",
        "@pytest.mark.skip(reason='no GPU')\ndef test_a(): ...",
        "pytest.skip('no GPU', allow_module_level=True)",
    ],
    ids=["call", "marker", "module"],
)
def test_an_unexpected_skip_fails(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch, skip: str, expected: str | None, passes: bool
) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("HYDRA_EXPECTED_SKIPS", raising=False)
    if expected is not None:
        monkeypatch.setenv("HYDRA_EXPECTED_SKIPS", expected)
    pytester.makepyfile(test_skipped=f"import pytest\n{skip}", test_passing="def test_b(): ...")
    result = pytester.runpytest("-p", "tests.support.tiers", "-p", "no:unraisableexception")
    assert (result.ret == 0) == passes
    assert ("unexpected skip" in result.stdout.str()) != passes


def test_the_gate_leaves_out_smoke_tests_and_other_directories(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    files = {
        "tests/unit/test_short": "def test_a(): ...",
        "tests/unit/test_smoke": "import pytest\n@pytest.mark.smoke\ndef test_a(): ...",
        "tests/faults/test_unmarked": "def test_a(): ...",
    }
    pytester.makepyfile(**files)
    result = pytester.runpytest("-p", "tests.support.tiers", "-m", "not slow", "--import-mode=importlib")
    result.assert_outcomes(passed=1, deselected=2)


def test_ci_attacks_every_invariant_of_the_protocol() -> None:
    protocol = (ROOT / "docs/protocol.md").read_text(encoding="utf-8")
    invariants = set(re.findall(r"^- \*\*(I\d+)\.", protocol, re.MULTILINE))
    attacked: set[str] = set()
    for file in ROOT.glob("tests/attacks/test_*.py"):
        for arguments in re.findall(r"pytest\.mark\.smoke\((.*?)\)", file.read_text(encoding="utf-8")):
            attacked.update(re.findall(r"I\d+", arguments))
    assert invariants and attacked == invariants


def test_ci_runs_forge_without_a_filter() -> None:
    source = (ROOT / "tests/toolchain/test_contracts.py").read_text(encoding="utf-8")
    assert "@pytest.mark.smoke\ndef test_functions_attacks_and_invariants" in source
    assert "-match-" not in source
    stages = re.findall(r"^stage (.*)", (ROOT / ".ci/run").read_text(encoding="utf-8"), re.MULTILINE)
    assert {"_integration", "_forge", "_smoke"} <= set(" ".join(stages).split())


def test_every_test_file_belongs_to_one_suite() -> None:
    paths = [path for suite in SUITES for path in suite.paths]
    assert len(paths) == len(set(paths))
    assert [path for path in paths if not (ROOT / path).exists()] == []
    files = [*ROOT.glob("tests/**/test_*.py"), *ROOT.glob("benchmarks/**/test_*.py")]
    left_out = {file.parent for file in files if suite_of(file.relative_to(ROOT).as_posix()) is None}
    have_own_targets = {ROOT / "tests" / name for name in ("contracts", "rehearsal", "windows")}
    assert left_out == have_own_targets


def test_the_parts_of_nested_suites_run_each_slow_test_once(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    source = """
        import pytest
        def test_short(): assert False
        @pytest.mark.slow
        @pytest.mark.parametrize("number", range(3))
        def test_slow(number): ...
    """
    files = ("test_outer", "cli/test_first", "cli/test_second", "compute/test_split")
    pytester.makepyfile(**{f"tests/integration/{name}": source for name in files})
    ran = []
    for part in ("network", *PARTS["commands-1"].part_names, *PARTS["compute-1"].part_names):
        plugins = ("-p", "tests.support.tiers", "-p", "no:unraisableexception")
        passed, _, failed = pytester.inline_run(*plugins, "--part", part, "--import-mode=importlib").listoutcomes()
        assert passed and not failed
        ran += [report.nodeid for report in passed]
    assert len(ran) == len(set(ran)) == 3 * len(files)
