"""Login entries."""

import plistlib
import secrets
from pathlib import Path

import pytest

from hydra_node.system import autostart


def test_installing_and_removing_can_be_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for variable in ("HOME", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(variable, str(tmp_path))
    entry = autostart.login_entry(f"hydra-test-{secrets.token_hex(4)}")
    entry.remove()
    try:
        entry.install(["first"])
        entry.install(["second"])
        assert entry.exists()
    finally:
        entry.remove()
    assert not entry.exists()


def test_arguments_survive_each_format() -> None:
    command = ["/Zoë & co/python", '100% "$a"\\']
    assert plistlib.loads(autostart.launch_agent("name", command))["ProgramArguments"] == command
    assert r'Exec="/Zoë & co/python" "100%% \\"\\$a\\"\\\\"' in autostart.desktop_entry("name", command).decode()
