"""Seeded faults on a host's real processes, while phones send, vote and withdraw, and the organizer corrects."""

import asyncio
import contextlib
import random
import subprocess
import time

import aiohttp
import psutil
import pytest

from harness.scripted_person import PageRefusedError
from hydra_node import CampaignRequest, Client, Config, HostedNetwork
from hydra_node.collection.folder import SET_ASIDE_SECONDS
from hydra_node.hosting.clock import SavedTime
from tests.integration.hosting.test_collections import Group, cut_in_half, holders, sentences, wait_for
from tests.support.hosting import hosted
from tests.support.seeds import SEED

__all__ = ["sentences"]
pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

PEOPLE = ("Ada", "Bola", "Chidi")


@pytest.fixture
def disk(tmp_path):
    folder = tmp_path / "disk"
    folder.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8g", "tmpfs", folder], check=False).returncode:
        pytest.skip("this user cannot mount a tmpfs")
    yield folder
    subprocess.run(["umount", "--lazy", folder], check=True)


class Schedule:
    def __init__(self, group, disk, seed):
        self.group, self.disk, self.random = group, disk, random.Random(seed)
        self.host, self.network = group.host, group.host.network
        self.withdrawn, self.texts = [], {}
        self.backup = group.folder / "network.zip"

    def send(self):
        """Let somebody send two clips. A fault may keep the phone from being thanked."""
        with contextlib.suppress(PageRefusedError, aiohttp.ClientError, OSError, asyncio.TimeoutError):
            self.group.give(self.random.choice(PEOPLE))

    def work(self):
        """Let people give, vote and withdraw, and the organizer correct."""
        group, (speaker, listener) = self.group, self.random.sample(PEOPLE, 2)
        corrected, gone = group.give(speaker, speaker, until="revealed")
        group.ask(speaker, "/data/withdrawals", {}, campaign=1, commitment=gone)
        self.withdrawn.append(gone)
        stored = self.host.folder.collections.get(1)
        [upload] = (each.number for each in stored.uploads() if each.received.commitment == corrected[2:])
        wait_for(lambda: (found := stored.state.uploads[upload].assessed) and found.is_checked)
        review = self.host.owner.collection(1).review()
        text = self.texts[group.thanked[corrected][0]] = f"correction {len(self.texts)}"
        review.correct(review.submissions()[-1].number, 0, text)
        group.keep_clip(listener)

    def kill(self):
        host = psutil.Process(self.network.status().pid)
        self.send()
        for process in (host, *host.children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs([host], 5)
        self.network.start()

    def fill_the_disk(self):
        filler, clock = self.disk / "filler", SavedTime(self.host.folder.chain_folder / "time")
        subprocess.run(["mount", "-o", "remount,size=200m", self.disk], check=True)
        with contextlib.suppress(OSError), filler.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(2**16))
        wait_for(lambda: "the disk is full" in " ".join(self.network.status().problems))
        stopped_at, began = clock.read(), time.monotonic()
        self.send()
        wait_for(lambda: time.monotonic() > began + 5)
        assert clock.read() <= stopped_at + 1
        filler.unlink()
        subprocess.run(["mount", "-o", "remount,size=8g", self.disk], check=True)
        wait_for(lambda: not self.network.status().problems)

    def cut_a_database(self):
        self.send()
        self.network.stop()
        cut_in_half(self.random.choice(sorted(self.host.home.rglob("*.sqlite"))))
        self.network.start()

    def let_the_vote_lapse(self):
        self.send()
        self.network.stop()
        clock = SavedTime(self.host.folder.chain_folder / "time")
        clock.write(clock.read() + 20 * 86_400)
        self.network.start()
        self.host.owner.collection(1).reopen()

    def restore(self):
        self.send()
        self.network.start(restore=self.backup)

    def check(self, rows, thanked):
        assert rows.keys() >= thanked and not rows.keys() - self.group.clips(*self.withdrawn) & self.group.clips()
        assert {clip: rows[clip]["text"] for clip in self.texts} == self.texts


@pytest.mark.parametrize("seed", [SEED])
def test_every_thanked_clip_outlasts_the_faults(tmp_path, disk, sentences, seed):
    with hosted(disk / "home") as host:
        host.owner.create_campaign(CampaignRequest(prompts=sentences, hours=0.05, items=100, encoder="none"))
        group = Group(host, tmp_path)
        schedule = Schedule(group, disk, seed)
        group.give(*PEOPLE)
        host.network.confirm_people()
        host.network.backup(schedule.backup)
        in_backup = group.clips()
        faults = ["kill", "fill_the_disk", "cut_a_database", "let_the_vote_lapse", "restore"]
        for fault in schedule.random.sample(faults, len(faults)):
            getattr(schedule, fault)()
            schedule.work()
        host.owner.collection(1).close()
        schedule.check(group.pull(), group.clips(*schedule.withdrawn))
        for gone in schedule.withdrawn:
            wait_for(lambda gone=gone: not holders(host.home, group.thanked[gone][0]))
        host.folder.collections.get(1).tidy(time.time() + SET_ASIDE_SECONDS)
        assert len(list(host.home.rglob("*.flac"))) == len(group.pull())

    empty = Client(Config(home=tmp_path / "empty home"))
    try:
        HostedNetwork(empty).start(restore=schedule.backup)
        assert group.pull(empty).keys() == in_backup
    finally:
        HostedNetwork(empty).stop()
