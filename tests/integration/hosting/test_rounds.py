"""A collection goes on while its sentences, its campaigns and its host's chain change."""

import asyncio
import contextlib
import json
import zipfile

import psutil
import pytest
from filelock import FileLock

from harness.scripted_person import PageRefusedError, ScriptedPerson, encode_upload
from hydra_node import CampaignRequest, Client, Config, HostedNetwork, HydraError
from hydra_node.chain.bindings.events import Revealed
from hydra_node.chain.contracts import actions
from hydra_node.chain.enums import Role
from hydra_node.collection.folder import LOCK_FILE
from hydra_node.datasets import audio
from tests.integration.hosting.test_collections import (
    PATIENCE_SECONDS,
    Group,
    cut_in_half,
    group,
    holders,
    sentences,
    speak,
    wait_for,
)
from tests.support.chain.committee import stranger_lot
from tests.support.hosting import hosted

__all__ = ["group", "sentences"]
pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def answer(group, name, index):
    """Send one clip for the sentence with this index, wait until the chain has it, and return its sound."""

    async def send():
        async with ScriptedPerson.opening(group.links[name]) as person:
            offered, clip = await person.wait_for_campaign(1), speak(1000 + group.made)
            group.made += 1
            receipt = await person.submit(offered, encode_upload(offered, [{"audio": clip}], [index]))
            group.thanked[receipt["commitment"]] = [audio.to_bytes(clip)]
            await person.poll_until(1, receipt["id"], "revealed")
            return audio.to_bytes(clip)

    return asyncio.run(asyncio.wait_for(send(), PATIENCE_SECONDS))


def offered(group, name):
    """Return the page's description of collection 1, without what depends on the time."""
    described = group.ask(name, "/data/campaigns")
    [campaign] = described["campaigns"]
    return [described["chain"]["registry"], *(campaign[key] for key in ("number", "prompts_cid", "columns", "license"))]


def kept(group, count):
    return wait_for(lambda: (review := group.host.owner.collection(1).review()).totals()["kept"] == count and review)


def test_sentences_change_and_a_closed_collection_reopens(group):
    collection = group.host.owner.collection(1)
    [first] = group.give("Ada", until="revealed")
    group.give("Bola", until="revealed")
    before, texts = offered(group, "Ada"), [each.text for each in collection.sentences()]

    mended = collection.correct_sentence(0, "Maneno sahihi.", apply_to_recordings=True)
    collection.correct_sentence(1, "Maneno mengine.")
    assert collection.add_sentences(["Sentensi mpya.", texts[5].upper(), " "]) == 1
    collection.retire_sentences(range(2, 100))
    shown = group.ask("Bola", "/data/campaigns/1/prompts", [], count=50)
    assert {each["cells"][0]["text"] for each in shown} == {"Maneno sahihi.", "Maneno mengine.", "Sentensi mpya."}
    new, offline = answer(group, "Bola", mended), answer(group, "Bola", 1)
    kept(group, 6)

    collection.close()
    with pytest.raises(PageRefusedError, match="not accepting"):
        group.ask("Ada", "/data/submissions", {}, campaign=1)
    with pytest.raises(HydraError, match="already keeps 6 items"):
        collection.reopen(items=6)
    collection.reopen(items=200)
    later = answer(group, "Ada", mended + 2)
    assert offered(group, "Ada") == before, "phones keep their unsent items under these"
    summary = collection.summary()
    assert (summary.campaigns, summary.is_open, summary.items, summary.items_wanted) == ((1, 2), True, 7, 200)

    review = kept(group, 7)
    review.correct(review.submissions()[-1].number, 0, "Sentensi mpya kabisa.")
    group.host.owner.campaign(1).cancel()
    rows = group.pull()
    assert rows.keys() == group.clips() and "unscored" not in {row["review_result"] for row in rows.values()}
    clips = [*group.thanked[first], new, offline, later]
    assert [rows[each]["text"] for each in clips] == [
        *("Maneno sahihi.", texts[1], "Maneno sahihi.", texts[1], "Sentensi mpya kabisa.")
    ]
    assert all(each.paid_wei for each in collection.review().submissions())
    wait_for(lambda: not holders(group.host.folder.path, later))  # only the collection's FLAC file is left


def test_one_clip_is_withdrawn_and_brought_back(group):
    [commitment] = group.give("Ada", until="revealed")
    kept(group, 2).correct(1, 0, "the right words")
    stored, (gone, stayed) = group.host.folder.collections.get(1), group.thanked[commitment]
    stored.withdraw_items(1, [0])
    wait_for(lambda: stored.state.uploads[2].submitted)
    kept(group, 1)
    assert group.pull().keys() == {stayed}
    stored.undo_withdrawal(1)
    kept(group, 2)
    assert group.pull()[gone]["text"] == "the right words"


@contextlib.contextmanager
def page_held_up(host):
    """Suspend the process of the phones' page, at a moment when it does not hold the collection's lock."""
    services = psutil.Process(host.network.status().pid).children()
    [process] = (each for each in services if "hydra_node.hosting.page" in each.cmdline())
    with FileLock(host.folder.collections.get(1).path / LOCK_FILE):
        process.suspend()
        wait_for(lambda: all(psutil.Process(each.id).status() == psutil.STATUS_STOPPED for each in process.threads()))
    try:
        yield
    finally:
        process.resume()


def test_phones_find_a_collection_open_while_its_next_campaign_takes_over(group):
    """The page is held up, so that it learns at once that one campaign has closed and that the next has opened."""
    host = group.host
    with host.phone("Ada") as (session, page):
        session.headers["Connection"] = "close"  # an idle connection would expire in the very moment of its next use

        def items_wanted():
            campaigns = session.get(f"{page}data/campaigns").json()["campaigns"]
            return campaigns[0]["items_wanted"] if campaigns else None

        before = wait_for(items_wanted)
        with page_held_up(host):
            host.owner.collection(1).reopen(items=10 * before)
        while (wanted := items_wanted()) == before:
            session.get(f"{page}data/campaigns/1/admission").raise_for_status()
        assert wanted and wanted > before


def test_clips_that_arrive_while_the_next_campaign_takes_over_are_all_scored(group):
    """The phones send to a page that is held up, and so finds their uploads along with the change of campaigns."""
    host, names = group.host, ("Ada", "Bola", "Chidi", "Dayo")
    group.give(*names, until="revealed")

    async def keep_sending(person, offered, first):
        for index in range(first, first + 4):
            clip = speak(index)
            receipt = await person.submit(offered, encode_upload(offered, [{"audio": clip}], [index]))
            group.thanked[receipt["commitment"]] = [audio.to_bytes(clip)]

    async def send_during_takeover():
        async with contextlib.AsyncExitStack() as stack:
            people = [await stack.enter_async_context(ScriptedPerson.opening(group.links[name])) for name in names]
            offered = await people[0].wait_for_campaign(1)
            with page_held_up(host):
                sending = asyncio.gather(*(keep_sending(each, offered, 10 + 4 * n) for n, each in enumerate(people)))
                await asyncio.to_thread(host.owner.collection(1).reopen, items=2000)
            await sending

    asyncio.run(asyncio.wait_for(send_during_takeover(), PATIENCE_SECONDS))

    assert host.owner.collection(1).summary().campaigns == (1, 2) and len(group.clips()) == 24
    kept(group, 24)
    rows = group.pull()
    assert rows.keys() == group.clips() and "unscored" not in {row["review_result"] for row in rows.values()}


def test_a_member_who_holds_the_budget_delays_nobody(tmp_path, sentences):
    with hosted(tmp_path / "home") as host:
        request = CampaignRequest(prompts=sentences, hours=0.05, items=100, encoder="none", invited_only=False)
        host.owner.create_campaign(request)
        member = host.member(tmp_path / "eve", "eve").session.signer
        with actions.ensure_allowance(member, member.submissions.address, 100 * 10**18):
            member.submissions.send("commit", 1, stranger_lot(b"m" * 32, 100), 100 * 10**18)
        group = Group(host, tmp_path)
        group.give("Ada", until="revealed")
        assert host.owner.collection(1).summary().campaigns == (1, 2)
        kept(group, 2)
        assert group.pull().keys() == group.clips()


@pytest.mark.smoke
def test_a_host_goes_on_with_a_new_chain_after_damage_and_after_a_change_of_the_contracts(group, tmp_path):
    host, network = group.host, group.host.network
    ann = host.member(tmp_path / "ann", "ann")
    ada, _ = group.give("Ada", "Bola", until="revealed")
    kept(group, 4).correct(1, 0, "the right words")
    before, expected = offered(group, "Ada"), group.pull()
    wait_for(lambda: host.folder.chains_file.read_bytes().count(b'"items":2') == 2)
    try:
        ann.volunteer.start()
        network.stop()
        cut_in_half(*(each for each in host.home.rglob("*.sqlite")))
        assert group.pull() == expected

        network.start()
        group.give("Ada", until="revealed")
        assert offered(group, "Ada") == before and host.owner.collection(1).summary().campaigns == (1, 101)
        assert [each.items for each in network.people()] == [4, 2]
        wait_for(lambda: host.owner.session.reader.stakes.stake_of(Role.TRAINER, ann.address))
    finally:
        ann.volunteer.stop()
    kept(group, 6)
    first_contracts = json.loads(host.folder.deployment_file.read_text())

    network.stop()
    first_contracts["origin"]["parameters"]["min_window"] += 1  # so that the addresses are not this release's
    host.folder.deployment_file.write_text(json.dumps(first_contracts))
    network.start()
    contracts = json.loads(host.folder.deployment_file.read_text())
    assert set(contracts["addresses"].values()).isdisjoint(first_contracts["addresses"].values())
    group.give("Bola", until="revealed")
    group.ask("Ada", "/data/withdrawals", {}, campaign=1, commitment=ada)
    kept(group, 6)
    rows = group.pull()
    assert rows.keys() == group.clips(ada) and len({row["contributor_id"] for row in rows.values()}) == 2
    assert {row["contributor_id"] for row in rows.values()} == {row["contributor_id"] for row in expected.values()}
    history = Client(Config.load(home=ann.config.home)).session.reader.history
    history.refresh()
    assert [each.job_id for each in history.find(Revealed)] == [201]


def test_a_backup_of_a_running_host_merges_and_undoes_nothing(group, tmp_path):
    host, network = group.host, group.host.network
    ada, bola = group.give("Ada", "Bola", until="revealed")
    kept(group, 4).correct(1, 0, "the right words")
    pid = network.status().pid
    network.backup(tmp_path / "monday.zip")
    assert network.status().pid == pid

    group.ask("Bola", "/data/withdrawals", {}, campaign=1, commitment=bola)
    old_link, group.links["Ada"] = group.links["Ada"], network.person_link("Ada", replace=True)
    group.give("Chidi", until="revealed")
    kept(group, 4).correct(1, 0, "the very right words")
    network.backup(tmp_path / "friday.zip")
    with zipfile.ZipFile(tmp_path / "friday.zip") as backup:
        assert sum(name.endswith(".flac") for name in backup.namelist()) == 4
        assert not any(group.thanked[bola][0][30_000:30_064] in backup.read(name) for name in backup.namelist())
    stored = host.folder.collections.get(1)
    cut_in_half(stored.path / stored.state.uploads[1].rows[1]["audio"])

    def check(client):
        rows = group.pull(client)
        assert rows.keys() == group.clips(bola) and rows[group.thanked[ada][0]]["text"] == "the very right words"
        assert group.ask("Ada", "/people/me")["name"] == "Ada" and group.ask("Chidi", "/people/me")
        with pytest.raises(PageRefusedError, match="does not work"):
            Group(host, tmp_path, {"Ada": old_link}).ask("Ada", "/people/me")

    network.start(restore=tmp_path / "monday.zip")
    check(host.owner)
    network.stop()
    moved = Client(Config(home=tmp_path / "new home"))
    try:
        HostedNetwork(moved).start(restore=tmp_path / "monday.zip")
        HostedNetwork(moved).start(restore=tmp_path / "friday.zip")
        check(moved)
        group.give("Chidi", until="revealed")
    finally:
        HostedNetwork(moved).stop()
