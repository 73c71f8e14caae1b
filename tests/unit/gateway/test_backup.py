"""Pay that went to a page's key can be reached from the command line."""

import json
from pathlib import Path

from typer.testing import CliRunner

from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.cli.main import app


def test_the_backup_of_a_page_imports_as_a_wallet(tmp_path: Path) -> None:
    key = bytes(range(32))
    address = Wallet.from_key(key).address
    backup = tmp_path / "hydra-key.json"
    backup.touch(0o600)
    backup.write_text(json.dumps({"privateKey": f"0x{key.hex()}", "address": address}, indent=2))
    environment = {"HYDRA_HOME": str(tmp_path), "HYDRA_PASSWORD": "a long password"}
    result = CliRunner().invoke(app, ["wallet", "import", "phone", "--key-file", str(backup)], env=environment)
    assert f"phone: {address}" in result.stdout
