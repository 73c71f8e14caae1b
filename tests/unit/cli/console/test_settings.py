"""The configuration file: precedence and validation."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from hydra_node.cli.commands.config import set_, unset
from hydra_node.cli.console import settings
from hydra_node.cli.console.output import Output
from hydra_node.cli.console.settings import SETTINGS, InvalidConfigError
from hydra_node.errors import HydraError
from tests.support.paths import ROOT


@pytest.fixture(autouse=True)
def _home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in SETTINGS:
        monkeypatch.setenv(settings.variable_of(name), "")
        monkeypatch.delenv(settings.variable_of(name))
    monkeypatch.setenv("HYDRA_HOME", str(tmp_path))


def test_file_provides_defaults_and_environment_overrides(monkeypatch: pytest.MonkeyPatch) -> None:
    set_("wallet", "ada", Output())
    set_("upload_limit", "2.5", Output())
    monkeypatch.setenv("HYDRA_UPLOAD_LIMIT", "9")
    settings.apply()
    assert (os.environ["HYDRA_WALLET"], os.environ["HYDRA_UPLOAD_LIMIT"]) == ("ada", "9")
    unset("wallet", Output())
    assert settings.load() == {"upload_limit": "2.5"}


def test_comments_are_preserved() -> None:
    settings.config_file().write_text('# mine\nwallet = "ada"  # and hers\n')
    set_("web", "127.0.0.1:9000", Output())
    assert settings.config_file().read_text() == '# mine\nwallet = "ada"  # and hers\nweb = "127.0.0.1:9000"\n'


def test_paths_are_made_absolute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    set_("keystore", "keys", Output())
    assert settings.load()["keystore"] == str(tmp_path / "keys")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("colour", "red"),
        ("deployment", "absent.json"),
        pytest.param("deployment", __file__, id="no-deployment"),
        ("password_file", "absent"),
        ("upload_limit", "-1"),
        ("upload_limit", "much"),
        ("max_fee", "30"),
        ("web", "here"),
        ("bootstrap", "x"),
        ("log", "loud"),
    ],
)
def test_invalid_setting_is_rejected(name: str, value: str) -> None:
    with pytest.raises(HydraError):
        set_(name, value, Output())
    assert settings.load() == {}


@pytest.mark.parametrize("text", ["wallet = ", "wallet = 3", 'colour = "red"'])
def test_invalid_file_is_rejected(text: str) -> None:
    settings.config_file().write_text(text)
    with pytest.raises(InvalidConfigError):
        settings.apply()


def test_default_location_follows_xdg(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HYDRA_HOME")
    monkeypatch.setenv("XDG_CONFIG_HOME", "/configuration")
    monkeypatch.setattr("sys.platform", "linux")
    assert settings.config_file() == Path("/configuration/hydra/config.toml")


def test_the_documentation_lists_every_setting() -> None:
    page = (ROOT / "docs/reference/configuration.md").read_text(encoding="utf-8")
    rows = [f"| `{name}` | {meaning} |" for name, meaning in SETTINGS.items()]
    assert "\n".join(rows) in page
