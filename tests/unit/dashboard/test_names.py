"""Validation of Host headers."""

import pytest

from hydra_node.web.server import is_allowed_host


@pytest.mark.parametrize(
    "host", ["127.0.0.1:8470", "localhost:1", "[::1]:8470", "[::1]", "192.168.1.7:80", "LOCALHOST"]
)
def test_allowed_hosts(host: str) -> None:
    assert is_allowed_host(host)


@pytest.mark.parametrize("host", ["", "evil.example", "evil.example:8470", "127.0.0.1.evil.example:1", "localhost.:1x"])
def test_disallowed_hosts(host: str) -> None:
    assert not is_allowed_host(host)
