"""A pytest plug-in that assigns tests to tiers and parts, and fails unexpected skips in CI."""

import os
import re
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support.parts import PARTS, suite_of

FAST_DIRECTORIES = ("tests/unit/", "tests/integration/", "benchmarks/tests/")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=list(PARTS), help="run only this part of the slow tests")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare a part from importing the tests of other suites."""
    part = config.getoption("part")
    if part is None or not collection_path.match("test_*.py"):
        return None
    file = collection_path.relative_to(config.rootpath).as_posix()
    return None if suite_of(file) is PARTS[part] else True


@pytest.hookimpl(tryfirst=True)  # before pytest reorders the tests by their fixtures
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep only the part's share of its suite's slow tests."""
    part = config.getoption("part")
    if part is None:
        return
    suite = PARTS[part]
    slow = [item for item in items if item.get_closest_marker("slow") and not item.get_closest_marker("stress")]
    share = slice(suite.part_names.index(part), None, suite.parts)
    if suite.splits_files:
        items[:] = slow[share]
    else:
        files = sorted({item.path for item in slow})[share]
        items[:] = [item for item in slow if item.path in files]


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark smoke tests, and everything outside the directories of fast tests, as slow."""
    if item.get_closest_marker("smoke") or not item.nodeid.startswith(FAST_DIRECTORIES):
        item.add_marker(pytest.mark.slow)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _fail_unexpected_skip((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _fail_unexpected_skip((yield))


def _fail_unexpected_skip[Report: (pytest.TestReport, pytest.CollectReport)](report: Report) -> Report:
    expected = os.environ.get("HYDRA_EXPECTED_SKIPS")
    if expected is not None and report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2]
        if not (expected and re.search(expected, reason)):
            report.outcome = "failed"
            report.longrepr = f"unexpected skip (see HYDRA_EXPECTED_SKIPS in .ci/run): {reason}"
    return report
