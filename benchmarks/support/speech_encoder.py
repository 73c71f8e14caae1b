"""Time layers of w2v-BERT in exact arithmetic and in torch, for `benchmarks.exact`."""

import copy
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import peft
import torch
import transformers

from benchmarks.support import result
from hydra_node.compute.exact import backends, tracing
from hydra_node.compute.exact.seeding import seeded
from hydra_node.compute.exact.symbolic import to_array
from hydra_node.models.speech.conformer import run_layers
from hydra_node.system.allocator import retain_freed_memory

CLIP_SECONDS = (3, 25)
FRAMES_PER_SECOND = 50
PADDING_STEP = 16
LAYERS = 2  # their 97 MB of weights exceed a CPU's cache, as those of the whole encoder do
RANK = 4
TORCH_TYPES = {"bfloat16": torch.bfloat16, "float32": torch.float32}


def load(name: str) -> torch.nn.Module:
    """Return the first layers of a pretrained encoder, frozen."""
    model = transformers.Wav2Vec2BertModel.from_pretrained(name, num_hidden_layers=LAYERS, dtype=torch.float32)
    return model.encoder.eval().requires_grad_(False)


def with_adapters(encoder: torch.nn.Module) -> torch.nn.Module:
    """Return a copy of an encoder with LoRA on every linear module."""
    targets = [name for name, module in encoder.named_modules() if isinstance(module, torch.nn.Linear)]
    return peft.inject_adapter_in_model(peft.LoraConfig(r=RANK, target_modules=targets), copy.deepcopy(encoder)).eval()


def torch_pass(encoder: torch.nn.Module, states: torch.Tensor, dtype: torch.dtype) -> Callable[[], object]:
    """Prepare transformers' own forward pass on the unpadded clip, and the gradient if the encoder has adapters."""
    encoder, states = copy.deepcopy(encoder).to(dtype), states.to(dtype)
    trained = [each for each in encoder.parameters() if each.requires_grad]
    if trained:
        return lambda: torch.autograd.grad((encoder(states)[0] * states).sum(), trained)
    return torch.inference_mode()(lambda: encoder(states))


def exact_pass(encoder: torch.nn.Module, states: torch.Tensor) -> Callable[[], object]:
    """Prepare the same work as `torch_pass` as a job does it: on a padded clip, with frozen matrices in float16."""
    encoder = copy.deepcopy(encoder)
    for parameter in encoder.parameters():
        if parameter.dim() > 1 and not parameter.requires_grad:
            parameter.data = parameter.data.half()
    frames = states.shape[1]
    padded = torch.nn.functional.pad(states, (0, 0, 0, -frames % PADDING_STEP))
    batch = {"states": padded, "is_sound": torch.arange(padded.shape[1])[None] < frames}

    def encode(module, batch):
        return run_layers(module.layers, batch["states"], batch["is_sound"])

    inputs, frozen = tracing.state_arrays(encoder)
    if inputs:
        traced = tracing.trace_gradient(encoder, lambda *each: (encode(*each) * each[1]["states"]).sum((1, 2)), batch)
        inputs["weight"] = np.ones(1, np.float32)
    else:
        traced = tracing.trace_forward(encoder, lambda *each: {"states": encode(*each)}, batch)
    inputs |= {f"batch/{name}": to_array(tensor) for name, tensor in batch.items()}
    executor = backends.executor(frozen | traced.constants, threads=1)
    return lambda: executor.run(traced.graph, inputs)


def time_in_turns(passes: dict[str, Callable[[], object]], repeats: int) -> dict[str, list[float]]:
    """Return the CPU milliseconds for each layer. Contenders take turns, so a busy moment slows all of them."""
    times = {name: [] for name in passes}
    for _ in range(1 + repeats):
        for name, work in passes.items():
            started = time.thread_time()
            work()
            times[name].append((time.thread_time() - started) * 1000 / LAYERS)
    return {name: values[1:] for name, values in times.items()}  # the first round compiles, and quantizes weights


def measure(name: str, repeats: int, seed: int) -> list[result.Row]:
    """Print and return the time of the forward pass and of the gradient, for each length of clip, on one thread."""
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_num_threads(1)
    retain_freed_memory()
    rows = []
    with seeded(seed):
        frozen: Any = load(name)
        encoders = {"forward": frozen, "gradient": with_adapters(frozen)}
        clips = {each: torch.randn(1, each * FRAMES_PER_SECOND, frozen.config.hidden_size) for each in CLIP_SECONDS}
    for work, encoder in encoders.items():
        for seconds, states in clips.items():
            passes = {"exact": exact_pass(encoder, states)}
            passes |= {contender: torch_pass(encoder, states, dtype) for contender, dtype in TORCH_TYPES.items()}
            case = f"{work} {seconds} s"
            found = [result.row(case, who, "layer", "ms", ms) for who, ms in time_in_turns(passes, repeats).items()]
            times = (f"{row['contender']} {row['median']:.1f} ms" for row in found)
            ratios = (f"exact / {row['contender']} {found[0]['median'] / row['median']:.2f}x" for row in found[1:])
            print(case, *times, *ratios, sep="  ", flush=True)
            rows += found
    return rows
