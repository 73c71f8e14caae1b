"""A volunteer frees a graphics card for its owner's programs, and for nothing else."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from hydra_node import Client, Config
from hydra_node.compute.exact import devices
from hydra_node.compute.exact.guard import CardFault
from hydra_node.daemon import card_watch, governor, owner_load
from hydra_node.daemon.activity import Activity, TrainerState
from hydra_node.daemon.card_watch import CardDecision, CardWatch, decide
from hydra_node.events import Notice, Topic
from hydra_node.machine import graphics_cards
from hydra_node.machine.card_load import CardMeter, CardUser, owner_share
from hydra_node.machine.graphics_cards import CardReport
from hydra_node.session.config import LimitSource
from hydra_node.session.limits import Limits
from hydra_node.session.registry import Rank, register
from tests.support.nvml import FakeNvml

CARDS = [CardReport(f"cuda:{number}", "RTX 4060", "", f"GPU-{number}", 4e12, 5e10) for number in range(2)]
HYDRA, OUTSIDE = os.getpid(), 2**22 + 1  # which is above every PID


@pytest.fixture
def nvml(monkeypatch: pytest.MonkeyPatch) -> FakeNvml:
    monkeypatch.setitem(sys.modules, "pynvml", fake := FakeNvml())
    return fake


@pytest.fixture(scope="module")
def programs() -> Iterator[SimpleNamespace]:
    """The PIDs of a game, and of a process whose command line is a sandbox's."""
    wait = [sys.executable, "-c", "import sys; print(flush=True); sys.stdin.read()"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        subprocess.Popen(wait, **pipes) as game,
        subprocess.Popen([*wait, "hydra_node.system.sandbox"], **pipes) as ours,
    ):
        game.stdout.readline(), ours.stdout.readline()
        yield SimpleNamespace(game=game.pid, sandbox=ours.pid)


@pytest.fixture
def cards(monkeypatch: pytest.MonkeyPatch) -> list[CardReport]:
    present = CARDS[:1]

    async def survey(device: str) -> list[CardReport]:
        return [card for card in present if device == "auto" or card.name in device.split(",")]

    monkeypatch.setattr(graphics_cards, "survey", survey)
    monkeypatch.setattr(graphics_cards, "nvidia_models", lambda: "RTX 4060")
    monkeypatch.setattr(graphics_cards.extras, "installed", lambda _extra: True)
    return present


@pytest.fixture
async def after(cards: list[CardReport], monkeypatch: pytest.MonkeyPatch) -> Callable[..., CardDecision]:
    """Let seconds pass for a watch over two cards, with a check every two, and return the last decision."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(card_watch, "time", SimpleNamespace(monotonic=lambda: clock.now))
    cards[:] = CARDS
    watch = CardWatch()
    await watch.survey("auto")
    watch.check("auto", 0.25, is_training=False)

    def wait(seconds: int, busy_limit: float = 0.25, *, is_training: bool = True) -> CardDecision:
        for _ in range(seconds // 2):
            clock.now += 2
            decision = watch.check("auto", busy_limit, is_training=is_training)
        return decision

    return wait


def test_only_the_owners_programs_count() -> None:
    uses = [(CardUser.HYDRA, 0.5), (CardUser.DESKTOP, 0.2), (CardUser.OWNER, 0.125), (CardUser.OWNER, 0.125)]
    assert owner_share(uses, clock=1.0, is_hydra_on_it=True) == 0.25
    assert owner_share([(CardUser.OWNER, 0.5)], clock=0.125, is_hydra_on_it=False) == 0.0625
    assert owner_share([(CardUser.UNKNOWN, 0.9)], clock=1.0, is_hydra_on_it=True) == 0
    assert owner_share([(CardUser.UNKNOWN, 0.9)], clock=1.0, is_hydra_on_it=False) == 0.9


def test_a_trainer_pauses_only_when_no_card_is_left() -> None:
    both = ["cuda:0", "cuda:1"]
    assert decide("auto", both, set()) == decide("auto", [], set()) == CardDecision("auto")
    assert decide("auto", both, {"cuda:0"}) == CardDecision("cuda:1")
    assert decide("auto", both, set(both)).must_pause


@pytest.mark.parametrize("desktop", ["dwm.exe", "Xorg", "gnome-shell", "kwin_wayland"])
def test_processes_are_told_apart(nvml, programs, monkeypatch, desktop) -> None:
    monkeypatch.setattr(psutil.Process, "name", lambda each: "game.exe" if each.pid == programs.game else desktop)
    nvml.uses["GPU-0"] = {HYDRA: 10, programs.sandbox: 20, programs.game: 30, os.getppid(): 5, OUTSIDE: 1, 0: 999}
    meter = CardMeter("GPU-0")
    assert meter.measure().uses == [
        (CardUser.HYDRA, 0.1),
        (CardUser.HYDRA, 0.2),
        (CardUser.OWNER, 0.3),
        (CardUser.DESKTOP, 0.05),
        (CardUser.UNKNOWN, 0.01),
    ]
    meter.measure()
    assert nvml.asked_since == [0, 10]


def test_a_game_takes_its_card_within_seconds_and_returns_it_after_a_minute(nvml, programs, after) -> None:
    nvml.uses = {"GPU-0": {programs.sandbox: 50, programs.game: 50}, "GPU-1": {programs.sandbox: 100}}
    assert after(2) == CardDecision("auto")
    assert after(2) == CardDecision("cuda:1")
    nvml.uses["GPU-1"] = {programs.game: 40}
    assert after(4).must_pause
    nvml.uses = {}
    assert after(58).must_pause
    assert after(2) == CardDecision("auto")


def test_a_browser_on_an_idle_card_does_not_count(nvml, programs, after) -> None:
    nvml.uses["GPU-0"] = {programs.sandbox: 90, programs.game: 8}
    assert after(600) == CardDecision("auto")
    nvml.uses["GPU-0"], nvml.megahertz = {programs.game: 45}, 210
    assert after(600, is_training=False) == CardDecision("auto")


def test_the_limit_of_one_never_pauses(nvml, programs, after) -> None:
    nvml.uses = {card.uuid: {programs.game: 100} for card in CARDS}
    assert after(4).must_pause
    assert after(2, busy_limit=1) == after(600, busy_limit=1) == CardDecision("auto")


@pytest.mark.parametrize("names_processes", [True, False], ids=["container", "no support"])
def test_a_trainer_never_pauses_for_itself_where_processes_are_unknown(nvml, after, names_processes) -> None:
    nvml.names_processes = names_processes
    nvml.uses["GPU-0"] = {OUTSIDE: 100}
    assert after(600) == CardDecision("auto")
    assert after(4, is_training=False) == after(600) == CardDecision("cuda:1")


async def test_a_card_that_is_wrong_in_the_survey_is_never_used(nvml, cards, monkeypatch) -> None:
    monkeypatch.setattr(devices, "_wrong_cards", {})
    cards[:] = [CARDS[0]._replace(fault="its exp differs", is_wrong=True)]
    watch = CardWatch()
    await watch.survey("auto")
    assert devices.wrong_cards() == [CardFault("cuda:0", "its exp differs", is_wrong=True)]

    cards[:] = CARDS[:1]  # a new sandbox does not know the earlier result
    await watch.survey("cuda:0")
    assert watch.describe("cuda:0", 0.25) == ("cuda:0: RTX 4060 will not be used: its exp differs",)


@pytest.mark.parametrize("is_unfit", [False, True])
async def test_a_card_that_has_failed_is_watched_if_a_job_may_use_it(nvml, programs, cards, monkeypatch, is_unfit):
    monkeypatch.setattr(card_watch, "BUSY_CARD_SECONDS", 0.0)
    cards[:] = [CARDS[0]._replace(fault="it has failed", is_unfit=is_unfit)]
    watch = CardWatch()
    await watch.survey("auto")
    nvml.uses["GPU-0"] = {programs.game: 60}
    assert watch.check("auto", 0.25, is_training=True).must_pause != is_unfit


@pytest.mark.parametrize(
    ("failed", "retested"),
    [
        ([CARDS[0], CARDS[1]._replace(fault="its memory is full")], "cuda:1"),
        ([CardReport("cuda", "RTX 4060", "its driver is not loaded")], "auto"),
    ],
)
async def test_a_failure_that_may_pass_is_tested_again_for_a_job(nvml, cards, monkeypatch, failed, retested) -> None:
    survey, surveys = graphics_cards.survey, []
    monkeypatch.setattr(graphics_cards, "survey", lambda device: surveys.append(device) or survey(device))
    cards[:] = failed
    watch = CardWatch()
    await watch.keep_tested("auto")
    cards[:] = CARDS
    await watch.keep_tested("auto")
    assert surveys == ["auto"]
    for _ in range(2):
        watch.begin_job()
        await watch.keep_tested("auto")
        assert surveys == ["auto", retested]
    assert watch.describe("auto", 0.25) == tuple(f"{card.name}: {card.describe()}" for card in CARDS)


def test_a_failing_nvml_is_logged_once_and_tried_again(nvml, programs, caplog) -> None:
    meter = CardMeter("GPU-0")
    assert meter.measure().uses == []
    nvml.is_lost = True
    assert meter.measure() is None and meter.measure() is None
    assert caplog.text.count("cannot tell whether other programs use the graphics card") == 1
    nvml.is_lost, nvml.uses["GPU-0"] = False, {programs.game: 70}
    assert meter.measure().share(is_hydra_on_it=True) == 0.7


def test_the_stand_in_has_the_names_of_the_real_binding() -> None:
    pynvml = pytest.importorskip("pynvml")
    names = [name for name in vars(FakeNvml) if name.lower().startswith("nvml")]
    assert [name for name in names if not hasattr(pynvml, name)] == []
    assert all(getattr(pynvml, name) == getattr(FakeNvml, name) for name in names if name.startswith("NVML_"))
    assert {"pid", "smUtil", "timeStamp"} <= dict(pynvml.c_nvmlProcessUtilizationSample_t._fields_).keys()
    assert CardMeter("GPU-00000000-0000-0000-0000-000000000000").measure() is None


async def test_a_running_trainer_says_why_it_does_not_use_its_card(
    tmp_path: Path, nvml, programs, cards, monkeypatch
) -> None:
    monkeypatch.setattr(governor, "CHECK_SECONDS", 0.01)
    monkeypatch.setattr(card_watch, "BUSY_CARD_SECONDS", 0.01)
    monkeypatch.setattr(owner_load, "QUIET_SECONDS", 0.01)
    monkeypatch.setattr(governor.Governor, "_owner_demand", lambda _self: "")  # other tests keep the processor busy
    monkeypatch.setattr(devices, "_wrong_cards", {})
    volunteer = Client(Config(home=tmp_path)).volunteer
    volunteer.set_limits(device="auto", busy_limit=0.25, on_battery=True)
    trainer = governor.Governor(LimitSource(tmp_path), Activity.starting(tmp_path, "me", tmp_path))
    applied = asyncio.Queue[Limits]()
    working = "cuda:0: RTX 4060 passes the self-test; 4,000.0 billion multiply-adds/s, 80.0 times as fast as a thread"

    async def until_status_ends_with(text: str) -> str:
        while not (lines := volunteer.status().cards)[0].endswith(text):
            await applied.get()
        return lines[0]

    with register(tmp_path, Rank.EXCLUSIVE):
        async with asyncio.timeout(30), trainer.enforce_limits(applied.put_nowait):
            assert (await until_status_ends_with("of the CPU")).startswith(working)

            nvml.uses["GPU-0"] = {programs.game: 60}
            busy = "other programs are using over 25% of the graphics card (the setting busy_limit)"
            assert (await until_status_ends_with(f"it is not used, because {busy}")).startswith(working)
            assert trainer.pause_reason == busy and volunteer.status().trainers[0].state is TrainerState.PAUSED
            nvml.uses = {}
            await until_status_ends_with("of the CPU")
            assert not trainer.pause_reason

            devices.report_fault(CardFault("cuda:0", "its memory is full"))
            await until_status_ends_with("because its memory is full")
            trainer.observe(Notice("fetching job 2", Topic.FETCHING))
            await until_status_ends_with("of the CPU")
            devices.report_fault(CardFault("cuda:0", "a bit has flipped", is_wrong=True))
            trainer.observe(Notice("fetching job 3", Topic.FETCHING))
            await until_status_ends_with("because a bit has flipped")

            nvml.uses["GPU-0"] = {programs.game: 60}
            volunteer.set_limits(device="cpu")
            await until_status_ends_with("device is cpu; to use the card, run: hydra-node config set device auto")
            assert not trainer.pause_reason
