"""A hosted network's key needs no password, is private, and has nothing to do with any other key."""

import sys
from pathlib import Path

import pytest

from hydra_node import Client, Config, HydraError
from hydra_node.chain.rpc.hosted_url import HostAccess
from hydra_node.chain.wallet.keystore import Kdf, WalletStore
from hydra_node.session.session import Session

BOB, EVE = b"b" * 32, b"e" * 32


def session_at(host_key: bytes, home: Path, wallet: str = "me", password: str | None = None) -> Session:
    url = HostAccess(host_key, bytes(32), ("host:1",)).url
    return Client(Config(home=home, rpc=url, wallet=wallet), password=password).session


def joined(host_key: bytes, home: Path, wallet: str = "me") -> Session:
    session = session_at(host_key, home, wallet)
    session.member_keys(host_key).create(wallet)
    return session


def test_each_network_name_and_home_has_its_own_key_whatever_wallet_is_there(tmp_path: Path) -> None:
    home, other_home = tmp_path / "a", tmp_path / "b"
    for each in (home, other_home):
        wallet = WalletStore(each / "keystore", kdf=Kdf.LIGHT).import_key("me", b"w" * 32, "secret")
    members = [joined(BOB, home), joined(EVE, home), joined(BOB, home, "second"), joined(BOB, other_home)]
    addresses = [each.address for each in members]
    assert len({*addresses, wallet.address, wallet.for_host(BOB).address}) == len(members) + 2
    assert joined(BOB, home).address == addresses[0], "joining again keeps the key"
    assert members[0].wallet_names() == {addresses[0]: "me", addresses[2]: "second"}
    assert Client(Config(home=home, rpc="http://public")).address == wallet.address


def test_a_key_signs_for_no_other_network(tmp_path: Path) -> None:
    joined(BOB, tmp_path)
    with pytest.raises(HydraError, match="has not joined this network"):
        session_at(EVE, tmp_path).unlock()
    with pytest.raises(HydraError, match="there is no wallet"):
        Client(Config(home=tmp_path, rpc="http://public"), password="x").session.unlock()


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no modes")
def test_a_key_that_others_can_read_is_refused(tmp_path: Path) -> None:
    session = joined(BOB, tmp_path)
    file = session.key_file
    assert [each.stat().st_mode & 0o777 for each in (file, file.parent)] == [0o600, 0o700]
    file.chmod(0o640)
    with pytest.raises(HydraError, match="chmod 600"):
        session.unlock()


def test_a_damaged_key_is_never_replaced(tmp_path: Path) -> None:
    file = joined(BOB, tmp_path).key_file
    file.write_text("garbage")
    with pytest.raises(HydraError, match="is damaged"):
        joined(BOB, tmp_path)
    assert file.read_text() == "garbage"


def test_a_name_cannot_leave_the_folder(tmp_path: Path) -> None:
    with pytest.raises(HydraError, match="not a valid wallet name"):
        joined(BOB, tmp_path, "../me")
