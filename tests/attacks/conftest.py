"""The table that `make test-attacks` prints."""

from collections.abc import Callable

import pytest

HYDRA = 10**18


@pytest.fixture
def outcome(request: pytest.FixtureRequest) -> Callable[..., None]:
    """Record an attack's gain over honest play and the honest parties' loss, in wei. Neither may be positive."""

    def record(name: str, *, attacker_gain: int, honest_loss: int) -> None:
        row = f"{name:<78} {attacker_gain / HYDRA:>14,.3f} {honest_loss / HYDRA:>12,.3f}"
        request.node.user_properties.append(("attack", row))
        assert attacker_gain <= 0 and honest_loss <= 0, row

    return record


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    if rows := [row for report in reports for key, row in report.user_properties if key == "attack"]:
        header = f"\n{'attack (amounts in HYDRA, gas aside)':<78} {'attacker gain':>14} {'honest loss':>12}"
        terminalreporter.write_line("\n".join([header, *rows]))
