"""Names from outside: of hosts, and of files."""

from __future__ import annotations

from pathlib import Path

import pytest

from hydra_node.commands.dashboard import PasswordNeededError, page_password
from hydra_node.dashboard.access_control import is_own_name
from hydra_node.dashboard.server import plain_name


@pytest.mark.parametrize(
    "host", ["127.0.0.1:8470", "localhost:1", "[::1]:8470", "[::1]", "192.168.1.7:80", "LOCALHOST"]
)
def test_own_names(host: str) -> None:
    assert is_own_name(host)


@pytest.mark.parametrize("host", ["", "evil.example", "evil.example:8470", "127.0.0.1.evil.example:1", "localhost.:1x"])
def test_foreign_names(host: str) -> None:
    assert not is_own_name(host)


@pytest.mark.parametrize(
    ("given", "plain"),
    [
        ("digits.npz", "digits.npz"),
        ("../../etc/passwd", "passwd"),
        ("C:\\data\\my digits.csv", "my digits.csv"),
        ("<img src=x onerror=alert(1)>.npz", "_img src_x onerror_alert_1_.npz"),
        ("..", "data"),
        ("", "data"),
        ("x" * 300 + ".csv", "x" * 76 + ".csv"),
    ],
)
def test_a_file_keeps_its_ending_and_plain_characters(given: str, plain: str) -> None:
    assert plain_name(given) == plain


def test_beyond_this_machine_the_page_needs_a_good_password(tmp_path: Path) -> None:
    assert page_password("127.0.0.1", None) == ""
    with pytest.raises(PasswordNeededError, match="--web-password-file"):
        page_password("0.0.0.0", None)
    file = tmp_path / "password"
    file.write_text("short\n")
    with pytest.raises(PasswordNeededError, match="12 characters"):
        page_password("0.0.0.0", file)
    file.write_text("long enough to be one\n")
    assert page_password("0.0.0.0", file) == "long enough to be one"
