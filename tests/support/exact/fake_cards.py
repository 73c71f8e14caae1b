"""Cards that compute on the CPU, and fail or flip a bit when they are told to. No driver is needed."""

import os
import time
from dataclasses import dataclass, field

import numpy as np

from hydra_node.compute.exact import backends, devices, guard
from hydra_node.compute.exact.execution import CPU, DeviceError, Executor, WrongResultError
from hydra_node.compute.exact.gpu import cards
from hydra_node.system import extras
from hydra_node.system.sandbox import confinement, device_names

_speed = devices.speed
FAULTS = ("wrong kernel", "flipped bit", "no memory", "lost device")


@dataclass
class FakeCard:
    """`fault` begins after `healthy_runs`. A "flipped bit" strikes once, and an "always wrong" card is consistent."""

    fault: str = ""
    healthy_runs: int = 0
    runs: int = 0
    calls: list[int] = field(default_factory=list)  # the number of runs in each
    releases: int = 0


class FakeExecutor(Executor):
    def __init__(self, frozen, device, card):
        super().__init__(frozen, device)
        self._card = card
        self._cpu = backends.executor(frozen)

    def accumulate_in_order(self, runs):
        runs = list(runs)
        self._card.calls.append(len(runs))
        super().accumulate_in_order(runs)

    def release(self):
        self._card.releases += 1

    def _accumulate(self, graph, arrays, totals):
        card = self._card
        card.runs += 1
        fault = card.fault if card.runs > card.healthy_runs else ""
        if fault == "wrong kernel":
            raise WrongResultError("a kernel's result differs from the CPU's")
        if fault in ("no memory", "lost device"):
            raise DeviceError(fault)
        if fault == "crashing driver":
            os._exit(1)
        if fault == "endless wait":  # which takes no CPU time
            time.sleep(3600)
        self._cpu.accumulate(graph, {name: arrays[name] for name in arrays.keys() - self._frozen.keys()}, totals)
        self.device_seconds += 1.0
        if fault == "always wrong" or (fault == "flipped bit" and card.runs == card.healthy_runs + 1):
            for name in graph.outputs:
                totals[name].reshape(-1).view(np.int32)[0] ^= 1 << 22


def install(replace, *fakes):
    """Make the `fakes` this process's CUDA cards, with a function `replace` like `monkeypatch.setattr`."""
    by_name = {f"cuda:{number}": fake for number, fake in enumerate(fakes)}
    listed = [cards.Card(name, "Fake", "a fake card", 2**30) for name in by_name]

    def executor(frozen, device=CPU, threads=1, *, cache_weights=True):
        if device in by_name:
            return FakeExecutor(frozen, device, by_name[device])
        return backends.executor(frozen, device, threads, cache_weights=cache_weights)

    replace(device_names, "has_nvidia_driver", lambda: True)
    replace(extras, "MODULES", extras.MODULES | {extras.Extra.GPU: ()})
    replace(cards, "cards_of", lambda driver: listed if driver == "cuda" else [])
    replace(devices, "_check_card", lambda _name: None)
    replace(devices, "_wrong_cards", {})
    replace(devices, "executor", executor)
    replace(devices, "speed", lambda device, *clock: 1e11 if device in by_name else _speed(device, *clock))


def install_in_sandboxes(monkeypatch, folder, *fakes, repeated_share=guard.REPEATED_SHARE):
    """Give this process the `fakes`, and give each Python process that starts from now on new copies of them."""
    install(monkeypatch.setattr, *fakes)
    site = folder / "cards"
    site.mkdir()
    lines = [f"from {__name__} import FakeCard, guard, install", f"install(setattr, *{fakes!r})"]
    lines.append(f"guard.REPEATED_SHARE = {repeated_share}")
    (site / "sitecustomize.py").write_text("\n".join(lines))
    monkeypatch.syspath_prepend(site)
    monkeypatch.setattr(confinement, "PACKAGES", confinement.PACKAGES | {"tests"})


def slow_down(seconds: float) -> None:
    """Make each run on a fake card of this process wait, as a real card's does, without using the CPU."""
    accumulate = FakeExecutor._accumulate

    def wait_and_accumulate(*arguments):
        time.sleep(seconds)
        accumulate(*arguments)

    FakeExecutor._accumulate = wait_and_accumulate


def compile_a_kernel() -> bytes:
    """Compile with the real NVRTC, which needs no card."""
    from cuda.bindings import nvrtc

    _, program = nvrtc.nvrtcCreateProgram(b"__global__ void k(float *x) { *x = 1; }", b"k.cu", 0, [], [])
    nvrtc.nvrtcCompileProgram(program, 1, [b"-arch=sm_80"])
    cubin = bytearray(nvrtc.nvrtcGetCUBINSize(program)[1])
    nvrtc.nvrtcGetCUBIN(program, cubin)
    return bytes(cubin)
