"""The cheats refuse real chains."""

from unittest.mock import MagicMock

import pytest

from examples.demo.adversaries import devnet
from hydra_node.errors import HydraError


def test_a_cheat_runs_only_on_a_devnet(monkeypatch: pytest.MonkeyPatch) -> None:
    client = MagicMock()
    client.session.reader.deployment.chain_id = 1337
    devnet.require_devnet(client)

    client.session.reader.deployment.chain_id = 1
    monkeypatch.setattr(devnet, "Config", MagicMock())
    monkeypatch.setattr(devnet, "Client", lambda *_, **__: client)
    with pytest.raises(HydraError, match="cheats do not run on chain 1; expected a devnet"):
        devnet.open_client(as_json=False)
