"""A failure of its trainer ends a public gateway, but not the page on which a host's people record."""

from unittest.mock import Mock

import pytest

from hydra_node.gateway import service
from hydra_node.gateway.compute.tabs import CANNOT_TRAIN, VolunteerTabs


async def fail() -> None:
    raise MemoryError


async def test_a_hosts_page_goes_on_and_tells_its_tabs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "RESTART_SECONDS", 0.0)
    tabs, log = VolunteerTabs(Mock(), Mock()), Mock()
    await service._train_until_it_ends(fail, Mock(), tabs, tabs.observing(log))
    assert tabs.trouble == CANNOT_TRAIN
    assert "MemoryError" in log.call_args.args[0].message


async def test_a_public_gateway_ends() -> None:
    with pytest.raises(MemoryError):
        await service._train_until_it_ends(fail, Mock(), None, Mock())
