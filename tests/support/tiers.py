"""A pytest plug-in that assigns tests to tiers, and fails unexpected skips in CI."""

import os
import re
from collections.abc import Generator
from typing import TypeVar

import pytest

GATE = ("tests/unit/", "tests/integration/", "benchmarks/tests/")
Report = TypeVar("Report", pytest.TestReport, pytest.CollectReport)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark smoke tests, and everything outside the gate's directories, as slow."""
    if item.get_closest_marker("smoke") or not item.nodeid.startswith(GATE):
        item.add_marker(pytest.mark.slow)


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
