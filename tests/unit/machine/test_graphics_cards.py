"""`doctor` and `volunteer status` name each card and its speed, or say why it is not used."""

import subprocess
import sys
from functools import partial

import pytest

from hydra_node import Client, Config
from hydra_node.compute.exact import devices
from hydra_node.compute.exact.execution import DeviceError, WrongResultError
from hydra_node.compute.exact.gpu import cards
from hydra_node.machine import diagnostics, graphics_cards
from hydra_node.session.limits import Limits
from hydra_node.system import extras
from hydra_node.system.sandbox import device_names
from hydra_node.system.sandbox.process import SandboxFailedError
from tests.support.exact import fake_cards
from tests.support.nvml import FakeNvml

CARD = cards.Card("cuda:0", "RTX 4060", "RTX 4060 (8.0 GB)", 8 * 10**9, uuid="GPU-0")


def fail(error, *_):
    raise error


@pytest.fixture(autouse=True)
def forget_the_models():
    graphics_cards.nvidia_models.cache_clear()
    yield
    graphics_cards.nvidia_models.cache_clear()


@pytest.fixture
def nvml(monkeypatch):
    """Give this machine NVIDIA's driver and one card, which a sandbox tests in this process."""
    fake_cards.install(monkeypatch.setattr, fake_cards.FakeCard())
    twin = cards.Card("opencl:0", CARD.model, "the same through OpenCL", CARD.memory_bytes)
    monkeypatch.setattr(cards, "cards_of", {"cuda": [CARD], "opencl": [twin]}.get)
    monkeypatch.setattr(devices, "speed", {"cuda:0": 4e12, "opencl:0": 1e12, "cpu": 5e10}.get)
    monkeypatch.setattr(graphics_cards, "call_once", lambda call, *_: call())
    monkeypatch.setattr(graphics_cards.shutil, "which", lambda name: name)
    listing = subprocess.CompletedProcess([], 0, b"RTX 4060\r\n")
    monkeypatch.setattr(graphics_cards.subprocess, "run", lambda *_, **__: listing)
    monkeypatch.setitem(sys.modules, "pynvml", fake := FakeNvml())
    return fake


def only_finding(**limits) -> str:
    (finding,) = diagnostics.check_devices(Limits(**{"device": "auto"} | limits))
    assert not finding.problem
    return finding.found


def test_a_good_card_is_listed_once_with_its_speed(nvml):
    speed = "4,000.0 billion multiply-adds/s, 80.0 times as fast as a thread of the CPU"
    assert only_finding().startswith(f"RTX 4060 (8.0 GB) passes the self-test; {speed}")
    assert "not used" not in only_finding() and "does not tell" not in only_finding()
    assert [each.check for each in diagnostics.check_devices(Limits(device="opencl:0"))] == ["cuda:0", "opencl:0"]


def test_the_setting_that_turns_a_card_off_is_named(nvml, tmp_path):
    reason = "not used, because the setting device is cpu; to use the card, run: hydra-node config set device auto"
    assert reason in only_finding(device=Limits().device)
    volunteer = Client(Config(home=tmp_path)).volunteer
    assert volunteer.status().cards == [f"RTX 4060 is {reason}"]
    volunteer.set_limits(device="auto")
    assert volunteer.status().cards[0].startswith("RTX 4060 is tested when a trainer starts")


def test_a_missing_extra_comes_with_the_command_for_this_installation(nvml, monkeypatch, tmp_path):
    monkeypatch.setattr(extras, "MODULES", extras.MODULES | {extras.Extra.GPU: ("absent",)})
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    (tmp_path / "uv-receipt.toml").touch()
    found = only_finding()
    assert found.startswith("RTX 4060 is not used, because the extra gpu is missing; run: uv tool install ")
    assert "gpu" in found.partition("hydra-node[")[2].partition("]")[0].split(",")
    assert Client(Config(home=tmp_path)).volunteer.status().cards == [found]


def test_an_old_driver_is_named_with_its_card(nvml, monkeypatch):
    too_old = DeviceError("NVIDIA's driver is too old", remedy="install version 580 or later")
    monkeypatch.setattr(cards, "cards_of", partial(fail, too_old))
    assert only_finding() == "RTX 4060 will not be used: NVIDIA's driver is too old; install version 580 or later"


def test_a_failed_test_is_named(nvml, monkeypatch):
    monkeypatch.setattr(devices, "_check_card", partial(fail, WrongResultError("its exp differs")))
    assert only_finding() == "RTX 4060 (8.0 GB) will not be used: its exp differs"


@pytest.mark.parametrize("error", [WrongResultError("its exp differs"), DeviceError("its memory is full")])
@pytest.mark.parametrize("stage", ["_check_card", "speed"])
def test_a_report_tells_a_wrong_bit_from_a_failure_that_may_pass(nvml, monkeypatch, stage, error):
    monkeypatch.setattr(devices, stage, partial(fail, error))
    (report,) = graphics_cards.examine("auto")
    assert (report.fault, report.uuid) == (str(error), "GPU-0")
    assert report.is_wrong == isinstance(error, WrongResultError) != report.may_recover


def test_a_card_that_lacks_something_will_not_recover(nvml, monkeypatch):
    old = cards.Card("cuda:0", "GTX 1060", "GTX 1060", 10**9, missing=("tensor cores",))
    monkeypatch.setattr(cards, "cards_of", lambda _driver: [old])
    (report,) = graphics_cards.examine("auto")
    assert report.fault == "it lacks tensor cores" and not report.is_wrong and not report.may_recover


def test_a_driver_that_fails_only_in_the_sandbox_is_named(nvml, monkeypatch):
    monkeypatch.setattr(graphics_cards, "call_once", partial(fail, SandboxFailedError("it crashed")))
    assert only_finding().startswith("RTX 4060 will not be used: its driver does not work in the sandbox")


def test_a_busy_card_is_named(nvml):
    nvml.names_processes, nvml.uses["GPU-0"] = False, {1: 80}
    found = only_finding(busy_limit=0.25)
    assert "not used, because other programs are using over 25% of the graphics card" in found
    assert "does not tell which programs use it" in found


def test_a_machine_without_a_card_has_no_line_in_its_status(monkeypatch, tmp_path):
    monkeypatch.setattr(device_names, "has_nvidia_driver", bool)
    assert Client(Config(home=tmp_path)).volunteer.status().cards == []


@pytest.mark.slow
async def test_cards_are_surveyed_in_a_real_sandbox(monkeypatch, tmp_path):
    fake_cards.install_in_sandboxes(monkeypatch, tmp_path, fake_cards.FakeCard())
    good, missing = await graphics_cards.survey("cuda:0,cuda:1")
    assert (good.name, good.description, good.fault, good.speed) == ("cuda:0", "a fake card", "", 1e11)
    assert good.cpu_speed > 0 and "there is no device cuda:1" in missing.fault
