"""Validation of Host headers and the dashboard password."""

from __future__ import annotations

from pathlib import Path

import pytest

from hydra_node.dashboard.service import read_web_password
from hydra_node.errors import HydraError
from hydra_node.web.server import is_allowed_host


@pytest.mark.parametrize(
    "host", ["127.0.0.1:8470", "localhost:1", "[::1]:8470", "[::1]", "192.168.1.7:80", "LOCALHOST"]
)
def test_allowed_hosts(host: str) -> None:
    assert is_allowed_host(host)


@pytest.mark.parametrize("host", ["", "evil.example", "evil.example:8470", "127.0.0.1.evil.example:1", "localhost.:1x"])
def test_disallowed_hosts(host: str) -> None:
    assert not is_allowed_host(host)


def test_non_loopback_address_requires_long_password(tmp_path: Path) -> None:
    assert read_web_password("127.0.0.1", None) == ""
    with pytest.raises(HydraError, match="--web-password-file"):
        read_web_password("0.0.0.0", None)
    file = tmp_path / "password"
    file.write_text("short\n")
    with pytest.raises(HydraError, match="12 characters"):
        read_web_password("0.0.0.0", file)
    file.write_text("long enough to be one\n")
    assert read_web_password("0.0.0.0", file) == "long enough to be one"
