"""Hugging Face's Trainer, torchrun and the examples, with real processes and models."""

import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from PIL import Image

import hydra_node
from tests.integration.swarm.test_habits import MASKED, global_batches
from tests.support.hub import require_model
from tests.support.paths import ROOT
from tests.support.training.loops import HUNG_SECONDS, JOB, Loop, distance
from tests.support.training.pretrained import save_model

pytestmark = pytest.mark.slow
RANK = """
import os, sys
from dataclasses import replace
from hydra_node import Swarm
from tests.integration.swarm.test_habits import JOB, MASKED, Loop, make_model
with Swarm.join(replace(JOB, bootstrap=(sys.argv[1],))) as swarm:
    Loop(make_model(seed=int(os.environ["RANK"])), data=MASKED).train(swarm)
os.write(1, f"digest {swarm.digest.hex()}\\n".encode())  # one write, because the ranks share the pipe
"""


class FreezeEmbeddings(transformers.TrainerCallback):
    def on_pre_optimizer_step(self, *_: Any, **given: Any) -> None:
        given["model"].get_input_embeddings().weight.grad.zero_()


@pytest.mark.parametrize(
    "options",
    [
        {"max_steps": 10, "eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True},
        {"num_train_epochs": 5, "dataloader_drop_last": True, "label_smoothing_factor": 0.1, "save_steps": 4},
    ],
)
def test_trainer_ends_with_the_model_of_its_own_loop(tmp_path: Path, options: dict[str, Any]) -> None:
    folder, random = save_model("llama", tmp_path / "model"), torch.Generator().manual_seed(0)
    texts = [{"input_ids": torch.randint(256, (5 + index % 9,), generator=random).tolist()} for index in range(26)]
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder, pad_token="</s>")

    def make(name: str) -> Any:
        arguments = transformers.TrainingArguments(
            str(tmp_path / name), per_device_train_batch_size=4, gradient_accumulation_steps=3, optim="sgd",
            learning_rate=0.3, warmup_steps=2, weight_decay=0.1, max_grad_norm=0.5, logging_steps=5, use_cpu=True,
            train_sampling_strategy="sequential", save_total_limit=2, **options,
        )  # fmt: skip
        model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype="float32")
        collator = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
        return transformers.Trainer(model, arguments, collator, texts, texts[:4], callbacks=[FreezeEmbeddings()])

    plain, member, resumed = make("plain"), make("member"), make("resumed")
    start = Loop(plain.model).values()
    assert plain.train().global_step == hydra_node.train(member, "trainer").global_step == 10
    for name in ("loss", "eval_loss", "learning_rate", "train_loss"):
        logged = ([entry[name] for entry in each.state.log_history if name in entry] for each in (member, plain))
        assert next(logged) == pytest.approx(next(logged), rel=1e-4)
    saved = [
        sorted(str(x.relative_to(each)) for x in each.glob("*/*")) for each in (tmp_path / "member", tmp_path / "plain")
    ]
    assert saved[0] == saved[1]
    hydra_node.train(
        resumed, "trainer", resume_from_checkpoint=str(min((tmp_path / "member").iterdir(), key=os.path.getmtime))
    )
    for each in (member, resumed):
        assert distance(Loop(each.model).values(), Loop(plain.model).values(), start) < 1e-5


def test_the_ranks_of_torchrun_are_one_member() -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "--no-python"]
    loop, plain = Loop(data=MASKED), Loop(data=MASKED)
    with contextlib.ExitStack() as stack:
        with hydra_node.Swarm.join(JOB) as swarm:
            command = [*torchrun, sys.executable, "-c", RANK, swarm.address]
            ranks = stack.enter_context(subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True))
            stack.callback(ranks.terminate)
            start, found = loop.values(), loop.train(swarm)
        printed = ranks.communicate(timeout=HUNG_SECONDS)[0]
    assert re.findall(r"digest ([0-9a-f]{64})", printed) == [swarm.digest.hex()] * 2
    assert list(swarm.sampler_state.credited.values()) == [120, 120]
    assert distance(found, plain.train_alone(global_batches(MASKED)), start) < 1e-5


def run_twice(example: str, data: Path, weights: str, *options: str) -> str:
    """Run two members of an example, check that they save the same weights, and return what the first printed."""
    command = [sys.executable, str(ROOT / "examples" / example), str(data), "--members=2", *options]
    outputs = [data.parent / name for name in ("first", "second")]
    with subprocess.Popen([*command, str(outputs[0])], stdout=subprocess.PIPE, text=True) as first:
        try:
            assert first.stdout is not None
            address = next(line.split()[1] for line in first.stdout if line.startswith("address"))
            subprocess.run([*command, str(outputs[1]), "--bootstrap", address], check=True, timeout=900)
            printed = first.stdout.read()
            assert first.wait(HUNG_SECONDS) == 0
        finally:
            first.kill()
    assert (outputs[0] / weights).read_bytes() == (outputs[1] / weights).read_bytes()
    return printed


def losses(printed: str) -> list[float]:
    return [float(each) for each in re.findall(r"'loss': '?([\d.e-]+)", printed)]


def test_lora_example(tmp_path: Path) -> None:
    require_model(name := "distilbert/distilgpt2")
    (text := tmp_path / "notes.txt").write_text("\n\n".join(f"Shelf {n} holds {n % 7} blue jars." for n in range(32)))
    found = losses(run_twice("trainer_lora.py", text, "adapter_model.safetensors", "--steps=8", f"--model={name}"))
    assert len(found) >= 4 and found[-1] < found[0]


def test_resnet_example(tmp_path: Path) -> None:
    require_model("microsoft/resnet-50")
    for index in range(16):
        (folder := tmp_path / "photos" / f"class-{index % 2}").mkdir(parents=True, exist_ok=True)
        make = Image.linear_gradient if index % 2 else Image.radial_gradient
        make("L").rotate(20 * index).save(folder / f"{index}.png")
    found = losses(run_twice("resnet.py", tmp_path / "photos", "model.safetensors", "--steps=4"))
    assert found[-1] < found[0]
