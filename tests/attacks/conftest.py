"""The table that `make test-attacks` prints, and the attacks' time limit."""

import textwrap
from collections.abc import Callable, Mapping

import pytest

HYDRA = 10**18
NAME_WIDTH = 86
LIVELOCK_SECONDS = 1800
"""The waits of an attack fail when its job stalls. This limit only ends a job that stays busy and never finishes."""


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.timeout(LIVELOCK_SECONDS))


@pytest.fixture
def outcome(request: pytest.FixtureRequest) -> Callable[..., None]:
    """Record an attack's gain over honest play, the honest parties' loss, and each party's profit, all in wei.

    Neither the gain nor the loss may be positive, unless the attack is a `residual` risk that is only measured.
    """

    def record(
        name: str,
        *,
        attacker_gain: int,
        honest_loss: int,
        parties: Mapping[str, int] | None = None,
        residual: bool = False,
    ) -> None:
        row = f"{name:<{NAME_WIDTH}} {attacker_gain / HYDRA:>14,.3f} {honest_loss / HYDRA:>12,.3f}"
        profits = ", ".join(f"{party}:{wei / HYDRA:+,.2f}" for party, wei in (parties or {}).items())
        details = textwrap.wrap(profits, NAME_WIDTH, initial_indent="    ", subsequent_indent="    ")
        request.node.user_properties.append(("attack", "\n".join([row, *details])))
        assert residual or (attacker_gain <= 0 and honest_loss <= 0), row

    return record


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    rows = [row for report in reports for key, row in report.user_properties if key == "attack"]
    if rows:
        title = "attack, and each party's profit (in HYDRA, gas aside)"
        header = f"\n{title:<{NAME_WIDTH}} {'attacker gain':>14} {'honest loss':>12}"
        terminalreporter.write_line("\n".join([header, *rows]))
