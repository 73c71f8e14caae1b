"""CI tolerates no unexpected skip, and the gate runs no slow test."""

import pytest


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
