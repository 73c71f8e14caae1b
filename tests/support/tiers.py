"""A pytest plug-in that keeps every test in a tier that runs it, and fails unexpected skips in CI."""

import os
import re
from collections.abc import Generator
from typing import TypeVar

import pytest

from scripts.ci import ALL
from tests.support.paths import ROOT

Report = TypeVar("Report", pytest.TestReport, pytest.CollectReport)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark everything outside the gate's directories as slow."""
    if not item.nodeid.startswith(("tests/unit/", "tests/integration/")):
        item.add_marker(pytest.mark.slow)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Reject tests that no make target would run."""
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    for item in items:
        if item.get_closest_marker("stress") and item.nodeid.partition("::")[0] not in makefile:
            raise pytest.UsageError(f"{item.nodeid} is a stress test without a target in the Makefile")
        parts = item.nodeid.split("/")
        if parts[0] == "tests" and item.get_closest_marker("slow") and ALL.isdisjoint(parts[1:3]):
            raise pytest.UsageError(f"{item.nodeid} is slow but in no long suite; add its directory to scripts/ci.py")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _fail_unexpected_skip((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _fail_unexpected_skip((yield))


def _fail_unexpected_skip(report: Report) -> Report:
    expected = os.environ.get("HYDRA_EXPECTED_SKIPS")
    if expected is not None and report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2]
        if not (expected and re.search(expected, reason)):
            report.outcome = "failed"
            report.longrepr = f"unexpected skip (see HYDRA_EXPECTED_SKIPS in .ci/run): {reason}"
    return report
