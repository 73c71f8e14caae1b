"""Only the computer's own battery counts."""

from pathlib import Path

import pytest

from hydra_node.system.power import is_discharging

MOUSE = {"type": "Battery", "scope": "Device", "status": "Discharging", "online": "1"}
DRAINING = {"type": "Battery", "status": "Discharging"}
UNPLUGGED = {"type": "Mains", "online": "0"}


@pytest.mark.parametrize(
    ("supplies", "expected"),
    [
        pytest.param([], False, id="desktop"),
        pytest.param([MOUSE], False, id="desktop with a wireless mouse"),
        pytest.param([MOUSE, {"type": "USB", "online": "0"}], False, id="desktop with an empty USB-C port"),
        pytest.param([{"type": "UPS", "status": "Discharging"}], True, id="power cut"),
        pytest.param([MOUSE, DRAINING, UNPLUGGED], True, id="laptop"),
        pytest.param([{"type": "Battery", "status": "Full"}, DRAINING], True, id="second battery"),
        pytest.param([DRAINING, UNPLUGGED, {"type": "USB", "online": "2"}], False, id="laptop on a dock"),
    ],
)
def test_battery_power(tmp_path: Path, supplies: list[dict[str, str]], expected: bool) -> None:
    for number, attributes in enumerate(supplies):
        (tmp_path / str(number)).mkdir()
        for name, value in attributes.items():
            (tmp_path / str(number) / name).write_text(f"{value}\n")
    assert is_discharging(tmp_path) is expected
