"""The checks that `scripts.gpu_check` spreads over processes.

    python -m tests.support.exact.card_checks DEVICE CHECK...

A check is `build`, `doctor`, `card`, `vectors`, or a slice of the random graphs or the architectures, such as
`graphs:0:200:8`. The executors have no guard, so nothing can replace the device by the CPU. The device "cpu" is
compared with the reference.
"""

import sys
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from unittest import mock

import numpy as np

from hydra_node.compute.exact import backends, devices, self_test
from hydra_node.compute.exact.execution import CPU, REFERENCE, Executor
from hydra_node.compute.exact.graph import Array
from tests.support.exact.random_graphs import random_graph

TRAINED_STEPS = 3


def judge_of(device: str) -> str:
    return REFERENCE if device == CPU else CPU


def assert_computed_on(device: str, executor: Executor) -> None:
    assert executor.device == device, f"{executor.device} stood in for {device}"
    assert device == CPU or executor.device_seconds > 0, f"{device} was never busy"


def differences(found: Mapping[str, Array], expected: Mapping[str, Array]) -> Iterator[str]:
    for name, array in expected.items():
        ours, theirs = (each.reshape(-1).view(np.uint32) for each in (found[name], array))
        if len(wrong := np.flatnonzero(ours != theirs)):
            first = f"element {wrong[0]} is {ours[wrong[0]]:#010x} instead of {theirs[wrong[0]]:#010x}"
            yield f"{name} differs in {len(wrong)} of {array.size} elements: {first}"


def check_graph(device: str, seed: int) -> None:
    graph, inputs, frozen = random_graph(seed)
    expected = backends.executor(frozen, judge_of(device)).run(graph, inputs)
    executor = backends.executor(frozen, device, cache_weights=seed % 2 == 0)
    try:
        for run in ("first", "second"):  # the second uses what the first has compiled, captured or left in memory
            found = list(differences(executor.run(graph, inputs), expected))
            assert not found, f"in the {run} run, {'; '.join(found)}"
        assert_computed_on(device, executor)
    finally:
        executor.release()


def check_architecture(device: str, name: str) -> None:
    from tests.support.exact import architectures

    created = []

    def unguarded(*arguments, **options) -> Executor:
        created.append(backends.executor(*arguments, **options))
        return created[-1]

    with mock.patch.object(devices, "tested_executor", unguarded):
        found = architectures.train(architectures.build(name), TRAINED_STEPS, device)
        assert_computed_on(device, created[0])
        created[0].release()
        expected = architectures.train(architectures.build(name), TRAINED_STEPS, judge_of(device))
    assert found == expected, "the trained weights differ"


def check_card(device: str) -> None:
    if device != CPU:
        fault = devices.fault_of(device)
        assert not fault, fault


def build(_device: str) -> None:
    from hydra_node.compute.engine.precompile import compile_kernels

    compile_kernels()
    self_test.check(CPU)


def doctor(device: str) -> None:
    from hydra_node.machine import diagnostics

    print("arithmetic:", diagnostics.check_arithmetic())
    print("sandbox:", diagnostics.check_sandbox())
    found = {finding.check: finding.found for finding in diagnostics.check_devices()}
    for check, text in found.items():
        print(f"{check}: {text}")
    assert device == CPU or "passes" in found.get(device, ""), f"doctor does not accept {device}"


def checks_of(word: str) -> dict[str, Callable[[str], None]]:
    """Return the checks that a word of the command line selects, by name."""
    kind, *bounds = word.split(":")
    if kind == "graphs":
        return {f"graph {seed}": partial(check_graph, seed=seed) for seed in range(*map(int, bounds))}
    if kind == "architectures":
        from tests.support.exact.architectures import ARCHITECTURES

        names = list(ARCHITECTURES)[slice(*map(int, bounds))]
        return {name: partial(check_architecture, name=name) for name in names}
    return {kind: {"build": build, "doctor": doctor, "card": check_card, "vectors": self_test.check}[kind]}


def main(device: str, *words: str) -> int:
    """Run all checks, print one line for each, and return 1 if any has failed."""
    status = 0
    for word in words:
        for name, check in checks_of(word).items():
            started = time.perf_counter()
            try:
                check(device)
            except Exception as error:  # noqa: BLE001  it is reported, and the other checks go on
                print(f"{traceback.format_exc()}FAILED {name}: {type(error).__name__}: {error}", flush=True)
                status = 1
            else:
                print(f"ok {name}, {time.perf_counter() - started:.1f} s", flush=True)
    return status


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
