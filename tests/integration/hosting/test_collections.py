"""What a host has thanked a phone for outlives the campaign, the chain and the machine, until it is withdrawn."""

import asyncio
import contextlib
import csv
import json
import time
import wave
import zipfile
from dataclasses import dataclass, field
from pathlib import Path

import pytest

import hydra_validator
from harness.scripted_person import PageRefusedError, ScriptedPerson, encode_upload, playing_seconds
from hydra_node import CampaignRequest, Client, Config, HostedNetwork, HydraError
from hydra_node.datasets import audio, items
from hydra_node.ipfs.ipld import unixfs
from hydra_node.system import supervisor
from tests.support.hosting import Hosted, hosted
from tests.support.recordings import speak

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

WORDS = ["maji", "soko", "mvua", "leo", "kesho", "mtoto", "shamba", "njia", "moto", "samaki"]
PATIENCE_SECONDS = 180


@dataclass
class Group:
    """A host with one campaign for speech, and the clips that its page has thanked for, by their commitments."""

    host: Hosted
    folder: Path
    links: dict[str, str] = field(default_factory=dict)
    thanked: dict[str, list[bytes]] = field(default_factory=dict)
    made: int = 0

    def ask(self, name, path, body=None, **query):
        async def ask():
            async with ScriptedPerson.opening(self.links[name]) as person:
                return await person.ask(path, body if body is None else json.dumps(body).encode(), **query)

        return asyncio.run(ask())

    def keep_clip(self, name):
        """Let a person listen to the next clip, and vote to keep it."""
        clip = wait_for(lambda: self.ask(name, "/listening", {"action": "listen", "campaign": 1}))
        time.sleep(playing_seconds(clip["cells"]))
        self.ask(name, "/listening", {"action": "vote", "campaign": 1, "ticket": clip["ticket"], "verdict": "keep"})

    def give(self, *names, until=None):
        """Let each of these people send two clips, and return the commitments."""

        async def give(name):
            async with ScriptedPerson.opening(self.links.get(name) or link, name) as person:
                self.links[name] = person.link
                offered = await person.wait_for_campaign(1)
                clips = [speak(number) for number in range(self.made, self.made + 2)]
                prompts = [self.made, self.made + 1]
                self.made += 2
                answer = await person.submit(offered, encode_upload(offered, [{"audio": c} for c in clips], prompts))
                self.thanked[answer["commitment"]] = list(map(audio.to_bytes, clips))
                if until:
                    await person.poll_until(1, answer["id"], until)
                return answer["commitment"]

        link = "" if self.links.keys() >= set(names) else self.host.page_link()
        return [asyncio.run(asyncio.wait_for(give(name), PATIENCE_SECONDS)) for name in names]

    def clips(self, *without):
        return {clip for commitment, clips in self.thanked.items() if commitment not in without for clip in clips}

    def pull(self, client=None):
        """Return the exported rows by their sound."""
        out = self.folder / f"export-{len(list(self.folder.glob('export-*')))}"
        (client or Client(Config.load(home=self.host.home))).dataset("campaign:1").export(out)
        rows = {}
        for table in out.glob("*/metadata.csv"):
            for row in csv.DictReader(table.read_text(encoding="utf-8").splitlines()):
                with wave.open(str(table.parent / row["file_name"])) as file:
                    rows[file.readframes(audio.MAX_SAMPLES)] = row
        return rows

    def review(self, submissions):
        def checked():
            review = self.host.owner.campaign(1).review()
            return len(review.submissions()) >= submissions and review

        return wait_for(checked)


def wait_for(condition):
    found = supervisor.poll(condition, PATIENCE_SECONDS)
    assert found
    return found


def holders(folder, clip):
    found = []
    for path in folder.rglob("*"):
        with contextlib.suppress(OSError):  # a folder, or a file that has just gone
            found += [path] * (clip[30_000:30_064] in path.read_bytes())
    return found


def cut_in_half(*files):
    assert files
    for file in files:
        file.write_bytes(file.read_bytes()[: file.stat().st_size // 2])


@pytest.fixture
def sentences(tmp_path):
    file = tmp_path / "sentences.txt"
    file.write_text("\n".join(f"{first} {second} sasa" for first in WORDS for second in WORDS))
    return file


@pytest.fixture
def group(tmp_path, sentences):
    with hosted(tmp_path / "home") as host:
        request = CampaignRequest(prompts=sentences, hours=0.05, items=100, encoder="none", license_name="CC0-1.0")
        host.owner.create_campaign(request)
        yield Group(host, tmp_path)


@pytest.mark.smoke
def test_clips_votes_and_decisions_outlast_the_databases_and_the_machine(group, tmp_path):
    host, network = group.host, group.host.network
    ada, bola, chidi = group.give("Ada", "Bola", "Chidi", until="revealed")
    network.confirm_people()
    review = group.review(3)
    review.correct(1, 0, "the right words")
    review.drop(2, [0])
    group.keep_clip("Chidi")
    assert group.pull().keys() == group.clips() - {group.thanked[bola][0]}

    gone = group.thanked[chidi][0]
    assert holders(host.home, gone)
    group.ask("Chidi", "/data/withdrawals", {}, campaign=1, commitment=chidi)
    expected = group.pull()
    assert expected.keys() == group.clips(chidi) - {group.thanked[bola][0]}
    assert expected[group.thanked[ada][0]]["text"] == "the right words"
    wait_for(lambda: not holders(host.home, gone))
    table = host.folder.collections.path / "1/metadata.csv"
    wait_for(lambda: table.exists() and "the right words" in table.read_text(encoding="utf-8-sig"))

    network.stop()
    with pytest.raises(HydraError, match="not running; run: hydra-node host start"):
        Client(Config.load(home=host.home)).campaigns()
    network.backup(tmp_path / "network.zip")
    with zipfile.ZipFile(tmp_path / "network.zip") as backup:
        assert sum(name.endswith(".flac") for name in backup.namelist()) == 4
    cut_in_half(*host.home.rglob("*.sqlite"), host.folder.collections.path / "1/record.jsonl")
    assert group.pull() == expected

    restored = Client(Config(home=tmp_path / "new home"))
    try:
        HostedNetwork(restored).start(restore=tmp_path / "network.zip")
        assert group.pull(restored) == expected
        review = restored.campaign(1).review()
        assert review.items(1)[0].row["text"] == "the right words" and review.submission(2).dropped == 1
    finally:
        HostedNetwork(restored).stop()


def test_closing_loses_nothing_and_takes_no_more(group):
    group.give(*["Ada", "Bola", "Chidi", "Dayo"] * 3)
    campaign = group.host.owner.campaign(1)
    campaign.cancel()
    with pytest.raises(PageRefusedError, match="not accepting"):
        group.ask("Ada", "/data/submissions", {}, campaign=1)
    rows = group.pull()
    assert rows.keys() == group.clips() and "unscored" not in {row["review_result"] for row in rows.values()}
    assert all(each.paid_wei for each in campaign.review().submissions())


def test_the_owner_verifies_a_result_when_only_the_collection_has_the_clips(group):
    host = group.host
    ada, _bola = group.give("Ada", "Bola", until="revealed")
    campaign = host.owner.campaign(1)
    campaign.cancel()
    campaign.wait()
    wait_for(lambda: not any(holders(host.folder.path, clip) for clip in group.clips()))
    assert hydra_validator.verify(host.owner, 1).holds
    assert not holders(host.folder.path, group.thanked[ada][0])

    group.ask("Ada", "/data/withdrawals", {}, campaign=1, commitment=ada)
    checked = hydra_validator.verify(host.owner, 1)
    assert not (checked.holds or checked.warrants_appeal)
    assert checked.message.endswith("could not be checked; a withdrawal has erased 1 submission")
    wait_for(lambda: not holders(host.home, group.thanked[ada][0]))

    host.folder.collections.get(1).undo_withdrawal(1)
    assert hydra_validator.verify(host.owner, 1).holds


def test_a_campaign_without_a_result_keeps_its_clips_and_says_which_nobody_scored(group):
    host = group.host
    group.give("Ada", until="revealed")
    group.review(1)
    host.network.stop()
    late, collection = speak(77), host.folder.collections.get(1)  # thanked for, but never handed to the chain
    item = items.encode(collection.terms.columns, {"audio": late, "text": "maji maji sasa"})
    collection.receive([item], "0x" + "77" * 20, str(unixfs.cid_of(items.pack([item]))), b"7")
    results = {clip: row["review_result"] for clip, row in group.pull().items()}
    assert results == dict.fromkeys(group.clips(), "unchecked") | {audio.to_bytes(late): "unscored"}

    clock = host.folder.path / "chain/time"
    clock.write_bytes(2 * (int.from_bytes(clock.read_bytes()[:8]) + 20 * 86_400).to_bytes(8))  # past every deadline
    assert not list(host.home.rglob("reviews")), "a review has no database that could be lost"
    host.network.start()
    with contextlib.suppress(HydraError):  # it may have ended by itself
        host.owner.campaign(1).cancel()
    host.owner.campaign(1).wait()
    assert {clip: row["review_result"] for clip, row in group.pull().items()} == results
    review = host.owner.campaign(1).review()
    review.drop(review.submissions()[-1].number)
    assert group.pull().keys() == group.clips()
