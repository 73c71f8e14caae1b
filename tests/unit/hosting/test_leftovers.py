"""A killed backup or restore leaves no keys or voices behind, and a restore hides no undone withdrawal."""

import shutil
from types import SimpleNamespace

import pytest
from filelock import FileLock

from hydra_node import Client, Config
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.network import HostedNetwork
from hydra_node.hosting.recovery import backups
from hydra_node.hosting.recovery.chain_record import ChainRecord
from hydra_node.p2p.identity import Identity
from hydra_node.system import filesystem
from tests.support.collections import create, give
from tests.support.kept_models import keep_ngrams, withdraw_from_ngrams


def ignore(_event):
    pass


def back_up(folder, file):
    backups.write_backup(folder, ChainRecord(), file, ignore)


def kill(work):
    """Run `work` up to its first rename, and then let it clean up as little as a killed process does."""

    def die(*_):
        raise SystemExit

    with pytest.MonkeyPatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(filesystem, "discard", lambda _: False)
        patch.setattr(backups, "filesystem", SimpleNamespace(**vars(filesystem) | {"replace": die}))
        work()


@pytest.fixture
def folder(tmp_path):
    folder = HostFolder(tmp_path / "home/host")
    give(create(folder.path), "ccc")
    Identity.load_or_create(folder.key_file)
    (tmp_path / "usb").mkdir()
    return folder


@pytest.mark.parametrize("then", ["the same folder", "another folder", "a start"])
def test_what_a_killed_backup_has_left_is_deleted(folder, tmp_path, then):
    kill(lambda: back_up(folder, tmp_path / "usb/a.zip"))
    [left] = (tmp_path / "usb").iterdir()
    assert list(left.glob("*.zip"))
    if then == "a start":
        backups.discard_unfinished(folder)
    else:
        back_up(folder, tmp_path / ("usb/a.zip" if then == "the same folder" else "a.zip"))
    assert not left.exists()


def test_a_backup_deletes_an_earlier_releases_leftover_and_spares_other_work(folder, tmp_path):
    names = {".hydra-old": "backup.zip", ".hydra-busy": "backup.zip", ".hydra-model": "model.safetensors"}
    for name, file in names.items():
        (tmp_path / "usb" / name).mkdir()
        (tmp_path / "usb" / name / file).touch()
    with FileLock(tmp_path / "usb/.hydra-busy/lock"):
        back_up(folder, tmp_path / "usb/a.zip")
    assert {each.name for each in (tmp_path / "usb").iterdir()} == {".hydra-busy", ".hydra-model", "a.zip"}


def test_the_next_restore_deletes_what_a_killed_one_has_unpacked(folder, tmp_path):
    back_up(folder, tmp_path / "a.zip")
    other = HostFolder(tmp_path / "other/host")
    kill(lambda: backups.restore_backup(tmp_path / "a.zip", other, ignore))
    assert len(list((tmp_path / "other").rglob("host.key"))) == 1
    backups.restore_backup(tmp_path / "a.zip", other, ignore)
    assert list((tmp_path / "other").rglob("host.key")) == [other.key_file]


def test_a_restore_in_an_empty_home_says_that_withdrawn_items_are_back(folder, tmp_path):
    back_up(folder, tmp_path / "a.zip")
    events = []
    HostedNetwork(Client(Config(home=tmp_path / "new"), on_event=events.append))._restore(tmp_path / "a.zip")
    assert "withdrawn since" in events[-1].message


@pytest.mark.parametrize("written", [(), ("ab",)])
def test_a_merge_brings_back_no_withdrawn_transcript(folder, tmp_path, written):
    model = keep_ngrams(folder.path, written)
    back_up(folder, tmp_path / "a.zip")
    withdraw_from_ngrams(folder.path)
    (model / "ngrams.arpa").unlink(missing_ok=True)  # if it is still there, it is lost and has to be mended
    assert backups.restore_backup(tmp_path / "a.zip", folder, ignore)
    assert not [each.name for each in model.iterdir() if b"c c c" in each.read_bytes()]
    assert (model / "ngrams.arpa").exists() == bool(written)


def test_a_merge_mends_a_lost_model(folder, tmp_path):
    model = keep_ngrams(folder.path)
    files = {each.name: each.read_bytes() for each in model.iterdir()}
    back_up(folder, tmp_path / "a.zip")
    shutil.rmtree(model)
    backups.restore_backup(tmp_path / "a.zip", folder, ignore)
    assert {each.name: each.read_bytes() for each in model.iterdir()} == files
