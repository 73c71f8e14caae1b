"""The benchmark for GPUs, with tiny models on the CPU."""

import json
import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from benchmarks import gpu
from benchmarks.support import gpu_cases, gpu_trials
from benchmarks.support.gpu_trials import Trial
from hydra_node.compute.exact import backends, tracing
from hydra_node.compute.exact.weights import Encoding, encodings_of, widen

SIZES = {"rows": 2, "length": 12, "hidden": 32, "intermediate": 48, "layers": 2, "heads": 2}
LANGUAGE = replace(gpu_cases.CASES["1.5b"], name="tiny", key_value_heads=1, vocabulary=50, **SIZES)
SPEECH = replace(gpu_cases.CASES["speech"], name="tiny-speech", **SIZES)
ROUNDED = replace(LANGUAGE, name="tiny-4bit", bits=4, recomputes=True)


def test_a_name_selects_a_model_and_a_shape() -> None:
    shapes = {name: (case.rows, case.length) for name, case in gpu_cases.CASES.items()}
    assert shapes == {"135m": (8, 512), "1.5b": (4, 1024), "8b": (2, 1024), "speech": (8, 250)}
    assert gpu_cases.parse("8b") == gpu_cases.CASES["8b"]
    assert gpu_cases.parse("1.5b-3x70") == replace(gpu_cases.CASES["1.5b"], name="1.5b-3x70", rows=3, length=70)
    assert (gpu_cases.parse("8b-1x512-4bit").bits, gpu_cases.parse("8b-16bit").recomputes) == (4, True)
    for name in ("7b", "8b-0x5", "8b-4", "8b-5bit", ""):
        with pytest.raises(ValueError, match="such as 8b-1x512"):
            gpu_cases.parse(name)


def test_a_model_is_traced_without_memory_for_its_frozen_weights() -> None:
    frozen = [each for each in gpu_cases.hollow_model(LANGUAGE).parameters() if not each.requires_grad]
    assert {each.untyped_storage().nbytes() for each in frozen if each.dim() > 1} == {4}


@pytest.mark.parametrize("case", [LANGUAGE, SPEECH, ROUNDED], ids=lambda case: case.name)
def test_hydra_computes_the_step_that_peft_does(case: gpu_cases.Case) -> None:
    problem = gpu_cases.exact_problem(case)
    backends.executor(problem.frozen).accumulate_in_order(problem.runs)

    model = gpu_cases.random_model(case, "cpu").float()
    for name, tensor in model.named_parameters():
        tensor.data = torch.tensor(widen((problem.frozen | problem.inputs[0])[f"state/{name}"]))
    batches = gpu_cases.micro_batches(case)
    loss = torch.cat([gpu_cases.losses(model, batch) for batch in batches]).mean()
    gradients = torch.autograd.grad(loss, [each for each in model.parameters() if each.requires_grad])
    expected = torch.cat([each.flatten() for each in gradients]).numpy()

    assert all(each.any() for each in gradients)
    assert problem.totals["loss"] == pytest.approx(loss.item(), rel=1e-3)
    assert np.linalg.norm(problem.gradient - expected) < 0.02 * np.linalg.norm(expected)
    if case.recomputes:
        assert {Encoding.BLOCK4, Encoding.BLOCK8} <= set(encodings_of(problem.frozen).values())
    else:
        assert tracing.trace_gradient(model, gpu_cases.losses, batches[0]).graph.to_bytes() == problem.graph.to_bytes()


def test_a_small_card_takes_one_trial_at_a_time() -> None:
    assert gpu_trials.fits(30, [], memory_bytes=8)
    assert not gpu_trials.fits(4, [4], memory_bytes=8)
    assert gpu_trials.fits(4, [4], memory_bytes=16)
    assert not gpu_trials.fits(1, [math.inf], memory_bytes=16)


@pytest.mark.slow
def test_a_failed_contender_does_not_lose_the_results_of_the_others(tmp_path: Path) -> None:
    broken = replace(LANGUAGE, name="broken", model_type="no-such-model")
    trials = [Trial(broken, "peft", "cpu"), *(Trial(LANGUAGE, each, "cpu") for each in gpu.CONTENDERS)]
    absent = gpu.compare(trials, gpu.choose_card("cpu"), 2, tmp_path / "gpu.json")

    report = json.loads((tmp_path / "gpu.json").read_text())
    assert list(absent) == ["broken peft"] and "no-such-model" in report["absent"]["broken peft"]
    medians = {(row["contender"], row["metric"]): row["median"] for row in report["rows"]}
    for contender in gpu.CONTENDERS:
        assert medians[contender, "seconds"] > 0 and medians[contender, "peak_bytes"] > 0
    assert medians["compiled", "first_step_seconds"] > 10 * medians["peft", "first_step_seconds"]
    assert [line.partition(":")[0] for line in gpu.ratios(report["rows"])] == [
        "tiny hydra / compiled",
        "tiny hydra / peft",
    ]
