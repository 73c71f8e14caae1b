"""An operator learns of a mistake before handing out links."""

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.errors import HydraError
from hydra_node.gateway import devices
from hydra_node.gateway.pay import invitations
from hydra_node.gateway.pay.ledger import BrowserLedger


@pytest.fixture
def client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MagicMock:
    monkeypatch.setattr(devices, "ledger_path", lambda *_: tmp_path / "ledger.sqlite")
    client = MagicMock()
    client.session.reader.currency = HYDRA_TOKEN
    return client


def test_a_wallet_without_a_gateway_is_refused_before_any_question(client: MagicMock) -> None:
    handle = devices.GatewayDevices(client)
    with pytest.raises(HydraError, match="has not run a gateway"):
        handle.invite()
    with pytest.raises(HydraError, match="has not run a gateway"):
        handle.invitations()
    client.session.confirm.assert_not_called()


@pytest.mark.parametrize(("host", "warnings"), [("127.0.0.1", 1), ("192.168.1.2", 0)])
def test_links_that_no_phone_can_open_get_a_warning(
    client: MagicMock, tmp_path: Path, host: str, warnings: int
) -> None:
    with BrowserLedger.opened(tmp_path / "ledger.sqlite") as ledger, ledger.transaction() as db:
        invitations.remember_page(db, f"http://{host}:8480/")
    devices.GatewayDevices(client).invite()
    assert client.session.note.call_count == warnings
