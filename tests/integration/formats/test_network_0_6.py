"""A home and a backup that 0.6.0 has written open whole, and their network goes on."""

import dataclasses
import json
import shutil

import pytest
from msgspec.structs import replace

from hydra_node import Client, Config, HydraError
from hydra_node.chain.bindings.events import CampaignOpened, JobOpened
from hydra_node.hosting import migration, upkeep
from hydra_node.hosting.migration import campaigns, filling, history, old_files
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.system import supervisor
from tests.integration.formats import homes
from tests.integration.formats.homes import clips, points, pull
from tests.support.recordings import speak

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.timeout(900)]

KEPT_CLIPS = clips(0, 1, 3, 6, 7)  # the sponsor has dropped 2, and Chidi has withdrawn 4 and 5


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    return homes.write_network("0.6.0", tmp_path_factory.mktemp("release"))


@pytest.fixture
def folder(written, tmp_path):
    return homes.copy_home(written, tmp_path)


def migrate(folder):
    """Migrate a host's folder, and return the warnings."""
    events = []
    migration.migrate(folder, events.append)
    return [each.message for each in events if "WARNING" in each.message]


def check_data(client, written, *, is_corrected=True, further=()):
    speech = {row["audio"]: row for row in pull(client, "campaign:1", written)}
    assert speech.keys() == KEPT_CLIPS | clips(*further)
    expected = {row["audio"]: row["text"] for row in homes.read_rows(written / "expected-speech.parquet")}
    assert expected.pop(speak(0).tobytes()) == "the right words" and expected.keys() == clips(1, 3)
    assert {clip: speech[clip]["text"] for clip in expected} == expected
    assert speech[speak(0).tobytes()]["text"] in (["the right words"] if is_corrected else homes.SENTENCES)
    rows = points(pull(client, "campaign:2", written))
    assert rows == points(homes.read_rows(written / "expected.parquet"))
    assert set(homes.table("examples")) < set(rows) <= {*homes.table("examples"), *homes.table("kept")}


def give(written, name, *numbers):
    homes.give(homes.printed(written)[name]["link"], *numbers)


def test_the_collections_have_everything_and_the_old_files_are_untouched(written, folder):
    home = folder.path.parent
    with pytest.raises(HydraError, match="run once: hydra-node host start"):
        Client(Config(home=home)).dataset("campaign:1")
    before = {each: each.read_bytes() for each in home.rglob("*") if each.is_file()}
    assert migrate(folder) == []
    assert {each: each.read_bytes() for each in before} == before
    records = {each: each.read_bytes() for each in folder.collections.path.rglob("*.jsonl")}
    shutil.rmtree(folder.path / "migration")  # as if a crash had come just before the end
    assert migrate(folder) == [] and {each: each.read_bytes() for each in records} == records

    check_data(Client(Config(home=home)), written)
    speech, table = folder.collections.get(1), folder.collections.get(2)
    assert (speech.state.is_closed, table.state.is_closed) == (False, True)
    assert sorted(each["text"] for each in speech.state.prompts) == sorted(homes.SENTENCES)
    assert (speech.state.items_wanted, table.state.items_wanted) == (100, 100)
    ada, bola, chidi, dayo = speech.uploads()
    assert [each.submitted.submission for each in (ada, bola, chidi)] == [2**32 + 1, 2**32 + 2, 2**32 + 3]
    assert chidi.withdrawn and not chidi.rows and dayo.submitted is None
    votes = [vote for each in (ada, bola) if each.voted for vote in each.voted.votes]
    assert [(vote.listener, vote.verdict) for vote in votes] == [(chidi.received.contributor, "keep")]
    assert len(list(speech.path.rglob("*.flac"))) == 6
    kept, withdrawn = table.uploads()
    assert int(kept.assessed.paid_wei) > 0 and withdrawn.withdrawn
    assert migration.last_job_number(folder) == 2


def test_a_damaged_chain_and_a_damaged_block_store_lose_nothing(written, folder):
    for file in [*folder.path.glob("chain/chain.sqlite*"), *folder.path.glob("validator/nodes/*/*/store/blocks/*/*")]:
        file.write_bytes(file.read_bytes()[: file.stat().st_size // 2] if file.suffix != ".sqlite-wal" else b"")
    [warning] = migrate(folder)
    assert "chain.sqlite is damaged" in warning
    check_data(Client(Config(home=folder.path.parent)), written)


def test_an_unreadable_campaign_is_named_and_is_tried_again_without_its_chain(written, folder):
    home = folder.path.parent
    hidden = {each: each.read_bytes() for each in homes.holders(home, b'"prompts":{') if "blocks" in each.parts}
    assert hidden
    for file in hidden:
        file.unlink()
    [warning] = migrate(folder)
    assert "campaign 1 is incomplete" in warning and folder.collections.get(2).uploads()

    shutil.rmtree(folder.path / "chain")
    for file, content in hidden.items():
        file.write_bytes(content)
    assert migrate(folder) == []
    check_data(Client(Config(home=home)), written)


def test_a_campaign_that_no_validator_has_accepted_yet_is_open(folder):
    past = history.read_history(folder, print)
    opening = dataclasses.replace(past, events=[*past.find(JobOpened), *past.find(CampaignOpened)])
    assert [(each.is_closed, each.items_wanted) for each in campaigns.find_campaigns(folder, opening)] == [
        (False, 100)
    ] * 2


def test_withdrawing_erases_a_members_own_items_and_no_other_file_that_it_names(folder):
    blocks = old_files.OldBlocks(old_files.node_folders(folder))
    speech, table = campaigns.find_campaigns(folder, history.read_history(folder, print))
    prompts = json.loads(blocks.cat(Cid.parse(speech.policy)))["prompts"]
    own = table.uploads[1]
    named = {prompts["cid"]: prompts["count"], table.policy: own.items}
    forged = [replace(own, payload=cid, items=count, commitment=cid.encode()) for cid, count in named.items()]
    assert blocks.cat(Cid.parse(own.payload))
    assert filling.fill_collection(folder, replace(table, uploads=(own, *forged)), print) == []
    upkeep.erase_withdrawn(folder, lambda _campaign: False)
    assert all(blocks.cat(Cid.parse(cid)) for cid in named)
    with pytest.raises(HydraError, match="no block store"):
        blocks.cat(Cid.parse(own.payload))


def test_the_home_starts_and_peoples_links_work(written):
    with homes.started(written / "home") as host:
        give(written, "Ada", 10, 11)
        withdrawn = speak(4).tobytes()[30_000:30_064]
        assert supervisor.poll(lambda: not homes.holders(host.home, withdrawn), homes.PATIENCE_SECONDS)
        assert {each.name for each in host.network.people()} == set(homes.CLIPS)
    check_data(host.owner, written, further=(10, 11))


def test_the_backup_is_restored_and_peoples_links_work(written, tmp_path):
    with homes.started(tmp_path / "home", restore=written / "backup.zip") as host:
        give(written, "Bola", 12, 13)
    check_data(host.owner, written, is_corrected=False, further=(12, 13))  # 0.6 left corrections out of its backups
