"""Digests of everything that a job computes. Run as a module, it prints those of the program in a given folder."""

import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
from blake3 import blake3

from hydra_node.allreduce.tensor.codec import CODECS, quantize, rounding_key
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.contribution import contribution
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import Program, load_program
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.optim import optimizers
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.compute.spec import AdamWSpec, SgdSpec, TrainingSpec, parse
from tests.support.allreduce.mean import weighted_mean

SPEC_FILE = "spec.json"
SCHEDULE = {"weight_decay": 1e-2, "schedule": "linear", "warmup": 5}
SHARES = (37, 23)


def noise(seed: int, size: int) -> Vector:
    """Return uniform values around zero. Unlike NumPy's distributions, its raw bits are the same everywhere."""
    words = np.asarray(np.random.PCG64(seed).random_raw(size), np.uint64) >> np.uint64(40)
    return words.astype(np.float32) * np.float32(2.0**-24) - np.float32(0.5)


def updates_digest() -> str:
    """Apply 50 quantized and clipped gradients with each codec, under SGD and under AdamW."""
    size = 1001
    hasher = blake3()
    sgd = SgdSpec.from_dict({"name": "sgd", "lr": 3e-2} | SCHEDULE)
    adamw = AdamWSpec.from_dict({"name": "adamw", "lr": 3e-3} | SCHEDULE)
    for settings in (sgd, adamw):
        for codec in CODECS.values():
            parameters = np.ones(size, np.float32)
            optimizer = optimizers.Optimizer(settings, size, 50, max_grad_norm=1.0)
            for step in range(50):
                optimizer.update(step, parameters, quantize(noise(step, size), codec, rounding_key(step)))
            hasher.update(parameters.tobytes())
    return hasher.hexdigest()


def job_digest(program: Program, device: str = "cpu", threads: int = 1) -> str:
    """Train a digits program as two trainers would, with AdamW, clipping and 4-bit vectors."""
    settings = {
        "optimizer": {"name": "adamw", "lr": 1e-2} | SCHEDULE,
        "codec": "int4",
        "max_grad_norm": 0.1,
        "steps": 5,
    }
    spec = TrainingSpec.make(**program.spec.to_dict() | settings)
    model = FlatModel.of(replace(program, spec=spec), device, threads)
    assert model.device == device
    samples = Samples({"X": 16 * noise(0, 6400).reshape(100, 8, 8), "y": np.arange(100, dtype=np.int32) % 10})
    sampler = Sampler(spec.seed, len(samples))
    codec = CODECS[spec.codec]
    state = TrainState.start(spec, model)
    position = 0
    for step in range(spec.steps):
        model.load(state.parameters)
        vectors = []
        for share in SHARES:
            ranges = [(position, position + share)]
            position += share
            computed = contribution(model, samples.draw(sampler, ranges))
            assert computed.vector.any()
            vectors.append(quantize(computed.vector, codec, rounding_key(step, ranges)))
        mean = weighted_mean(vectors, SHARES, [1.0] * len(SHARES))
        state.apply(quantize(mean, codec, rounding_key(step)), state.sampler_state)
    return state.digest().hex()


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    loaded = load_program(parse((folder / SPEC_FILE).read_bytes()), folder.iterdir())
    sys.stdout.write(f"{updates_digest()} {job_digest(loaded)}\n")
