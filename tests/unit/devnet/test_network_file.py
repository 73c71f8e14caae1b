"""The file that holds a machine's default connection settings."""

from pathlib import Path

import pytest

from hydra_node.devnet import network_file
from hydra_node.devnet.network_file import InvalidNetworkFileError, Network


def test_write_and_read(tmp_path: Path) -> None:
    assert network_file.read(tmp_path) is None
    network_file.write(tmp_path, "http://127.0.0.1:8545", ("a", "b"))
    assert network_file.read(tmp_path) == Network(rpc="http://127.0.0.1:8545", bootstrap=("a", "b"))


def test_corrupt_file_is_reported_with_a_remedy(tmp_path: Path) -> None:
    (tmp_path / network_file.NAME).write_text('{"rpc": ')
    with pytest.raises(InvalidNetworkFileError, match="is corrupt") as caught:
        network_file.read(tmp_path)
    assert "devnet up" in str(caught.value.remedy)
