"""What a network of 0.5.0 has collected opens from its home and from its backup, and its host goes on."""

import asyncio
import json

import pytest

from harness.scripted_person import ScriptedPerson, encode_upload
from hydra_node import Client, Config, HydraError
from hydra_node.hosting import migration
from tests.integration.formats import homes
from tests.integration.formats.homes import clips, points, pull
from tests.support.recordings import speak

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    return homes.write_network("0.5.0", tmp_path_factory.mktemp("release"))


def old_cid(written):
    return json.loads((written / "printed.json").read_text())["cid"]


def expected_rows(written):
    """Return what 0.5 itself has exported, after the drops and the withdrawal."""
    rows = points(homes.read_rows(written / "expected.parquet"))
    given = set(rows).difference(homes.table("examples"))
    assert len(given) > 10 and given < set(homes.table("kept"))
    return rows


def check_speech(client, written, *further):
    numbers = (*homes.FOLDERS["example"], *homes.FOLDERS["spoken"], *further)
    texts = {row["audio"]: row["text"] for row in pull(client, "campaign:2", written)}
    assert texts == {clip: homes.SENTENCES[number] for number in numbers for clip in clips(number)}


def test_rows_and_sealed_clips_are_migrated_without_a_password_or_a_host(written, tmp_path):
    folder = homes.copy_home(written, tmp_path)
    home = folder.path.parent
    settings = json.loads((folder.path / "settings.json").read_text())
    (folder.path / "settings.json").write_text(json.dumps(settings | {"public_url": "https://example.org/hydra"}))
    client = Client(Config(home=home, data_dir=next(home.glob("nodes/me/host-*"))))
    for source in ("campaign:1", old_cid(written)):
        with pytest.raises(HydraError, match="run once: hydra-node host start"):
            pull(client, source, tmp_path)

    migration.migrate(folder, print)
    for source in ("campaign:1", old_cid(written)):
        assert points(pull(client, source, tmp_path)) == expected_rows(written)
    check_speech(client, written)
    assert [each.state.is_closed for each in folder.collections.all()] == [True, False]
    assert folder.options().public_url == "https://example.org"
    [kept, *_] = folder.collections.get(1).uploads()
    assert int(kept.assessed.paid_wei) > 0 and migration.last_job_number(folder) == 2


def test_the_home_starts_and_its_open_campaign_goes_on(written, tmp_path):
    async def give(link):
        async with ScriptedPerson.opening(link, "Ada") as person:
            offered = await person.wait_for_campaign(2)
            answer = await person.submit(offered, encode_upload(offered, [{"audio": speak(30)}], [prompt]))
            await person.poll_until(2, answer["id"], "revealed")

    with homes.started(written / "home") as host:
        [prompt] = (each.index for each in host.owner.collection(2).sentences() if each.text == homes.SENTENCES[30])
        member = Client(Config.load(home=written / "member"))
        member.join(host.network.status().invitations[0].link, name="mo")
        assert member.balance().tokens_wei > 0
        asyncio.run(asyncio.wait_for(give(host.page_link()), homes.PATIENCE_SECONDS))
        for source in ("campaign:1", old_cid(written)):
            assert points(pull(host.owner, source, tmp_path)) == expected_rows(written)
        assert host.owner.collection(1).review().submission(2).is_dropped
        assert [each.name for each in host.network.people()] == ["Ada"]
        assert {"mo", "mo-before-0.6"} < {each.name for each in host.network.members()}
        assert not host.network.status().problems
        host.network.backup(tmp_path / "new.zip")
    first, further = host.folder.collections.get(2).state.campaigns
    assert further > first == 2
    check_speech(host.owner, written, 30)


def test_the_backup_is_restored(written, tmp_path):
    with homes.started(tmp_path / "home", restore=written / "backup.zip") as host:
        rows = set(points(pull(host.owner, "campaign:1", tmp_path)))
    # The review was not part of a backup of 0.5, so what the sponsor dropped is back.
    assert rows > set(expected_rows(written)) and rows.isdisjoint(homes.table("withdrawn"))
    check_speech(host.owner, written)
