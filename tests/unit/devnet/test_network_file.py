"""What tells the commands of a machine which network runs there."""

from pathlib import Path

import pytest

from hydra_node.devnet import network_file
from hydra_node.devnet.network_file import InvalidNetworkFileError, Network


def test_it_is_read_as_written_until_it_is_removed(tmp_path: Path) -> None:
    assert network_file.read(tmp_path) is None
    network_file.write(tmp_path, "http://127.0.0.1:8545", ("a", "b"))
    assert network_file.read(tmp_path) == Network(rpc="http://127.0.0.1:8545", bootstrap=("a", "b"))
    network_file.remove(tmp_path)
    network_file.remove(tmp_path)
    assert network_file.read(tmp_path) is None


def test_a_damaged_one_is_named_with_what_to_do(tmp_path: Path) -> None:
    (tmp_path / network_file.NAME).write_text('{"rpc": ')
    with pytest.raises(InvalidNetworkFileError, match="is damaged") as caught:
        network_file.read(tmp_path)
    assert "devnet up" in str(caught.value.remedy)
