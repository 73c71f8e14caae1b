"""A backup mends a host's damaged files, and numbers and credits outlive a chain."""

import pytest

from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.errors import HydraError
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.members import MemberBook
from hydra_node.hosting.recovery.backups import restore_backup, write_backup
from hydra_node.hosting.recovery.chain_record import ChainRecord, Credits
from hydra_node.p2p.identity import Identity
from tests.support.collections import contents, create, give


def ignore(_event):
    pass


@pytest.fixture
def folder(tmp_path):
    folder = HostFolder(tmp_path / "home/host")
    give(create(folder.path), "a")
    Identity.load_or_create(folder.key_file)
    book = MemberBook().invite(b"s" * 16, 5).admit(b"s" * 16, "ann", b"k" * 32, "0xAnn")
    book.save(folder.members_file)
    write_backup(folder, ChainRecord(last_job=3, current={"ada": Credits(items=500)}), tmp_path / "backup.zip", ignore)
    return folder


@pytest.mark.parametrize("name", ["members.json", "host.key"])
def test_a_restore_replaces_a_file_that_cannot_be_read(folder, tmp_path, name):
    key, book = folder.identity().public_key, MemberBook.load(folder.members_file)
    (folder.path / name).write_text("{")
    assert restore_backup(tmp_path / "backup.zip", folder, ignore)
    assert (folder.identity().public_key, MemberBook.load(folder.members_file)) == (key, book)


def test_a_merge_keeps_a_later_removal_and_adds_the_credits_that_are_missing(folder, tmp_path):
    MemberBook.load(folder.members_file).remove("ann").save(folder.members_file)
    own = ChainRecord(current={"ada": Credits(items=10, samples=7)}).for_next_chain("damage", 1, now=1000)
    own.save(folder.chains_file)
    for _ in range(2):
        restore_backup(tmp_path / "backup.zip", folder, ignore)
        record, book = ChainRecord.load(folder.chains_file), MemberBook.load(folder.members_file)
        assert record.totals() == {"ada": Credits(items=500, samples=7)} and record.last_job == 100
        assert book.members[0].is_removed and book.invitations[0].is_revoked


def back_up_a_name(folder, file):
    pseudonym = Pseudonyms(folder.path.parent).conceal("Amina")
    write_backup(folder, ChainRecord(), file, ignore)
    return pseudonym


def test_an_empty_home_gets_the_pseudonyms_of_the_backup(folder, tmp_path):
    amina, home = back_up_a_name(folder, tmp_path / "names.zip"), tmp_path / "empty"
    assert not restore_backup(tmp_path / "names.zip", HostFolder(home / "host"), ignore)
    assert Pseudonyms(home).reveal(amina) == "Amina" and not (home / "host/speakers").exists()
    assert Pseudonyms(home).conceal("Tunde") == Pseudonyms(folder.path.parent).conceal("Tunde")


@pytest.mark.parametrize("is_secret_damaged", [False, True])
def test_a_merge_mends_the_pseudonyms_and_keeps_later_names(folder, tmp_path, is_secret_damaged):
    amina, home = back_up_a_name(folder, tmp_path / "names.zip"), folder.path.parent
    (home / "speakers/names.jsonl").write_text('["person-')
    tunde = Pseudonyms(home).conceal("Tunde")
    if is_secret_damaged:
        (home / "speakers/secret").write_bytes(b"cut")
    for _ in range(2):
        assert restore_backup(tmp_path / "names.zip", folder, ignore)
        assert list(map(Pseudonyms(home).reveal, (amina, tunde))) == ["Amina", "Tunde"]
        assert Pseudonyms(home).conceal("Amina") == amina
    assert (home / "speakers/names.jsonl").read_text().count("Amina") == 1


def test_a_home_with_its_own_secret_keeps_that_and_learns_the_names(folder, tmp_path):
    amina, home = back_up_a_name(folder, tmp_path / "names.zip"), tmp_path / "other"
    own = Pseudonyms(home).conceal("Amina")
    restore_backup(tmp_path / "names.zip", HostFolder(home / "host"), ignore)
    assert Pseudonyms(home).conceal("Amina") == own != amina
    assert Pseudonyms(home).reveal(amina) == "Amina"


def test_any_wrong_byte_in_a_backup_is_refused_or_harmless(folder, tmp_path):
    data, before = (tmp_path / "backup.zip").read_bytes(), contents(folder.collections.get(1))
    for place in range(len(data) - 400, len(data), 7):  # its directory
        (tmp_path / "damaged.zip").write_bytes(data[:place] + bytes([data[place] ^ 0x21]) + data[place + 1 :])
        try:
            restore_backup(tmp_path / "damaged.zip", folder, ignore)
        except HydraError as error:
            assert "damaged.zip" in str(error)
        assert contents(folder.collections.get(1)) == before


@pytest.mark.parametrize(("last_job", "first"), [(0, 101), (50, 101), (51, 201), (103, 201)])
def test_a_new_chain_leaves_a_gap_above_the_numbers_and_nonces_of_the_last(last_job, first):
    earlier = ChainRecord(last_job=last_job, first_nonce=2**60)
    record = earlier.for_next_chain("damage", 0, now=5)  # even if the machine's clock was set back
    assert record.jobs_before + 1 == first and record.first_nonce >= earlier.first_nonce + 2**32
