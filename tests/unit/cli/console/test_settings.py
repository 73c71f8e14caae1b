"""The configuration file: precedence and validation."""

import os
import sys
from pathlib import Path

import pytest

from hydra_node import Client
from hydra_node.cli.commands.config import set_, unset
from hydra_node.cli.console.output import Output
from hydra_node.errors import HydraError
from hydra_node.session import config as settings
from hydra_node.session.config import SETTINGS, Config, InvalidConfigError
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
    upload_limit = settings.read_setting(Config.load().home, "upload_limit")
    assert (Config.load().wallet, upload_limit, Config.load(wallet="ben").wallet) == ("ada", 9, "ben")
    unset("wallet", Output())
    assert settings.saved() == {"upload_limit": "2.5"}


def test_a_changed_file_takes_effect_and_the_environment_stays_as_it_is() -> None:
    before = dict(os.environ)
    for wallet, rpc in (("savings", "http://127.0.0.1:1111"), ("play", "http://127.0.0.1:2222")):
        settings.update({"wallet": wallet, "rpc": rpc})
        assert (Client().config.wallet, Client().config.rpc) == (wallet, rpc)
    assert os.environ == before


def test_a_child_process_gets_the_same_configuration_whatever_the_file_says(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.update({"rpc": "http://elsewhere", "wallet": "savings"})
    config = Config(home=tmp_path, wallet="play", bootstrap=("a", "b"), keystore=tmp_path / "keys")
    for name, value in config.environment().items():
        monkeypatch.setenv(name, value)
    assert Config.load() == config


def test_the_only_wallet_is_the_default(tmp_path: Path) -> None:
    (tmp_path / "ada.json").touch()
    assert Client(Config(home=tmp_path, keystore=tmp_path)).session.wallet_name == "ada"


def test_comments_are_preserved() -> None:
    settings.config_file().write_text('# mine\nwallet = "ada"  # and hers\n')
    set_("listen", "127.0.0.1:9000", Output())
    assert (
        settings.config_file().read_text(encoding="utf-8")
        == '# mine\nwallet = "ada"  # and hers\nlisten = "127.0.0.1:9000"\n'
    )


def test_paths_are_made_absolute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    set_("keystore", "keys", Output())
    assert settings.saved()["keystore"] == str(tmp_path / "keys")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("color", "red"),
        ("deployment", "absent.json"),
        pytest.param("deployment", __file__, id="no-deployment"),
        ("password_file", "absent"),
        ("upload_limit", "-1"),
        ("upload_limit", "much"),
        ("hours", "7-9"),
        ("max_fee", "30"),
        ("bootstrap", "x"),
        ("log", "loud"),
    ],
)
def test_invalid_setting_is_rejected(name: str, value: str) -> None:
    with pytest.raises(HydraError):
        set_(name, value, Output())
    assert settings.saved() == {}


@pytest.mark.parametrize("text", ["wallet = ", "wallet = 3", 'color = "red"'])
def test_invalid_file_is_rejected(text: str) -> None:
    settings.config_file().write_text(text)
    with pytest.raises(InvalidConfigError):
        Config.load()


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have folders of their own")
def test_default_location_follows_xdg(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HYDRA_HOME")
    monkeypatch.setenv("XDG_CONFIG_HOME", "/configuration")
    monkeypatch.setattr("sys.platform", "linux")
    assert settings.config_file() == Path("/configuration/hydra/config.toml")


def test_naming_the_default_home_does_not_move_the_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HYDRA_HOME")
    in_the_parent = settings.config_file()
    monkeypatch.setenv("HYDRA_HOME", str(settings.default_home()))
    assert settings.config_file() == in_the_parent


def test_the_documentation_lists_every_setting() -> None:
    page = (ROOT / "docs/reference/configuration.md").read_text(encoding="utf-8")
    rows = [f"| `{name}` | {option.help} |" for name, option in SETTINGS.items()]
    assert "\n".join(rows) in page
