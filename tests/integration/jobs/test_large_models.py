"""Models that do not fit in float32 are prepared, trained, audited and exported on an ordinary machine."""

import asyncio
import contextlib
import copy
import errno
import json
from collections import Counter
from unittest.mock import Mock

import numpy as np
import psutil
import pytest
import safetensors.torch
import torch
import transformers

from examples.demo import cluster as clusters
from examples.demo.cluster import SPONSOR, Cluster, Node
from harness.planning import store_and_check
from hydra_node.chain.contracts.plan import Parameters
from hydra_node.compute.engine.program import frozen_stream_bytes
from hydra_node.compute.exact.weights import widen
from hydra_node.compute.fidelity import wide_products
from hydra_node.compute.inputs import open_program
from hydra_node.datasets import importing
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.evaluation import predictions
from hydra_node.models import gradient_check, saving
from hydra_node.models.compiler import draft_model
from hydra_node.models.huggingface import base_model, mapped_weights
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import Task
from tests.support.training.pretrained import save_model

pytestmark = pytest.mark.slow


def write_sums(path, prompt_words):
    rows = [{"prompt": "add " * prompt_words + f"{n} and 7", "completion": f"It is {n + 7}."} for n in range(20)]
    path.write_text("\n".join(map(json.dumps, rows)))
    return str(path)


def prepare(ipfs, folder, data, **chosen):
    options = TrainingOptions(**{"lora": 2, "micro_batch": 1} | chosen)
    cid = importing.create(ipfs, data, ReadOptions(), license_name="none", report=print)
    drafted = draft_model(ipfs, str(folder), cid, options, print)
    spec, check = store_and_check(ipfs, drafted, options)
    return drafted, open_program(ipfs, spec), check


def test_a_large_checkpoint_stays_in_16_bits_and_no_weight_is_rounded(ipfs, tmp_path, monkeypatch):
    monkeypatch.setattr(base_model, "MAX_WIDENED_BYTES", 0)
    folder = save_model("llama", tmp_path / "model", hidden_size=64, intermediate_size=64)
    stored = safetensors.torch.load_file(folder / "model.safetensors")
    stored |= {name: 1 + torch.rand(64) / 1000 for name in stored if "norm" in name}  # all equal in bfloat16
    safetensors.torch.save_file(stored, folder / "model.safetensors")

    drafted, program, check = prepare(ipfs, folder, write_sums(tmp_path / "sums.jsonl", 1))
    assert drafted.module.get_input_embeddings().weight.dtype is torch.bfloat16
    assert check.distance < 0.01
    frozen = program.read_frozen()
    found = {base_model.name_without_adapters(name.removeprefix("state/")): widen(frozen[name]) for name in frozen}
    for name, tensor in stored.items():
        assert found[name].tobytes() == tensor.float().numpy().tobytes(), name


def test_torch_never_sees_texts_that_it_cannot_afford(ipfs, tmp_path, monkeypatch):
    monkeypatch.setattr(gradient_check, "MAX_PARAMETER_TOKENS", 1)
    lengths = []
    forward = transformers.LlamaModel.forward

    def recording(self, input_ids, **others):
        if type(input_ids) is torch.Tensor:  # and not one of a trace
            lengths.append(input_ids.shape[1])
        return forward(self, input_ids, **others)

    monkeypatch.setattr(transformers.LlamaModel, "forward", recording)
    folder = save_model("llama", tmp_path / "model", max_position_embeddings=512)
    _, program, check = prepare(ipfs, folder, write_sums(tmp_path / "sums.jsonl", 40))
    assert program.manifest.max_length > 160
    assert max(lengths) <= 16
    assert 0 < check.distance < 0.01, "the part that is compared has targets"


@pytest.mark.parametrize(("layers", "dtype"), [(8, torch.bfloat16), (1, torch.float32)])
def test_mapped_weights_give_the_same_program_and_scores(ipfs, tmp_path, monkeypatch, layers, dtype):
    folder = save_model("llama", tmp_path / "model", hidden_size=64, intermediate_size=64, num_hidden_layers=layers)
    loaded = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    (folder / "model.safetensors").unlink()
    loaded.generation_config.num_beams = 3
    copy.deepcopy(loaded).to(dtype).save_pretrained(folder, max_shard_size=40_000)
    data = write_sums(tmp_path / "sums.jsonl", 1)
    _, expected, _ = prepare(ipfs, folder, data)

    monkeypatch.setattr(base_model, "MAX_WIDENED_BYTES", 0)
    monkeypatch.setattr(base_model, "MAX_RESIDENT_BYTES", 0)
    monkeypatch.setattr(wide_products, "SLAB", 1000)
    drafted, program, check = prepare(ipfs, folder, data)
    assert mapped_weights.is_mapped(drafted.module.get_input_embeddings().weight)
    assert 0 < check.distance < 0.01
    assert list(program.frozen_stream()) == list(expected.frozen_stream())
    assert drafted.module.generation_config.num_beams == 3

    streamed = mapped_weights.stream(base_model.load(folder, Task.CAUSAL_LM, (), 0, print))
    assert mapped_weights.is_mapped(streamed.lm_head.weight)
    tokens = torch.tensor([[2, 7, 5, 256, 3]])
    assert torch.allclose(streamed(tokens).logits, loaded(tokens).logits, atol=1e-5)


def test_jobs_with_other_data_and_adapters_store_the_same_rounded_weights(ipfs, tmp_path):
    """A trainer keeps those files for the next job."""
    folder = save_model("llama", tmp_path / "model", hidden_size=64, intermediate_size=64, num_hidden_layers=8)
    _, first, check = prepare(ipfs, folder, write_sums(tmp_path / "short.jsonl", 1), weight_bits=4)
    _, second, _ = prepare(ipfs, folder, write_sums(tmp_path / "long.jsonl", 5), weight_bits=4, lora=4)
    assert 0 < check.distance < 0.01, "the weights' own rounding does not count"
    weights = frozen_stream_bytes(each for each in first.manifest.frozen if each.name.startswith("state/"))
    assert b"".join(first.frozen_stream())[:weights] == b"".join(second.frozen_stream())[:weights]


def test_rounded_weights_are_compared_and_exported_as_they_are_stored(ipfs, tmp_path):
    folder = save_model("llama", tmp_path / "model", hidden_size=64, intermediate_size=64)
    _, program, check = prepare(ipfs, folder, write_sums(tmp_path / "sums.jsonl", 1), weight_bits=4)
    assert 0 < check.distance < 0.01
    saving.save_model(program, program.read_parameters(), tmp_path)
    exported = safetensors.torch.load_file(tmp_path / "model.safetensors")["model.layers.0.mlp.up_proj.weight"]
    stored = program.read_frozen()["state/base_model.model.model.layers.0.mlp.up_proj.base_layer.weight"]
    assert stored.encoding.bits == 4
    assert torch.allclose(exported.float(), torch.from_numpy(widen(stored)), rtol=torch.finfo(torch.bfloat16).eps)


def test_pairs_are_checked_on_the_first_of_equal_layers(ipfs, tmp_path):
    pair = {"prompt": "Is it far to the next town?", "chosen": "No, it is quite near.", "rejected": "No."}
    (tmp_path / "pairs.jsonl").write_text(json.dumps(pair))
    folder = save_model("llama", tmp_path / "model", num_hidden_layers=8, initializer_range=0.3)
    drafted, _, check = prepare(ipfs, folder, str(tmp_path / "pairs.jsonl"), validation_split=0)
    assert drafted.stack and 0 < check.distance < 0.05


def test_a_damaged_layer_is_found_beyond_those_that_are_compared_closely(ipfs, tmp_path):
    folder = save_model("llama", tmp_path / "model", num_hidden_layers=8)
    stored = safetensors.torch.load_file(folder / "model.safetensors")
    stored["model.layers.6.mlp.up_proj.weight"][0, 0] = torch.nan
    safetensors.torch.save_file(stored, folder / "model.safetensors")
    with pytest.raises(HydraError, match="is not finite"):
        prepare(ipfs, folder, write_sums(tmp_path / "sums.jsonl", 1))


def test_equal_layers_that_read_later_tokens_are_refused(ipfs, tmp_path):
    folder = save_model("llama", tmp_path / "model", num_hidden_layers=8, is_causal=False, initializer_range=0.3)
    with pytest.raises(HydraError, match="reads later tokens"):
        prepare(ipfs, folder, write_sums(tmp_path / "sums.jsonl", 1))


def test_a_full_disk_is_not_blamed_on_the_model(ipfs, tmp_path, monkeypatch):
    monkeypatch.setattr(
        "hydra_node.compute.engine.program.map_frozen", Mock(side_effect=OSError(errno.ENOSPC, "no room"))
    )
    with pytest.raises(OSError, match="no room"):
        prepare(ipfs, save_model("llama", tmp_path / "model"), write_sums(tmp_path / "sums.jsonl", 1))


async def watch_memory(cluster, peaks):
    """Record the largest resident size of each participant's processes, with the weights that they have mapped."""
    while True:
        for name, participant in list(cluster.participants.items()):
            with contextlib.suppress(psutil.NoSuchProcess):
                root = psutil.Process(participant.process.pid)
                peaks[name] = max(peaks[name], sum(each.memory_info().rss for each in (root, *root.children(True))))
        await asyncio.sleep(1)


@pytest.mark.stress
@pytest.mark.timeout(3600)
async def test_a_billion_parameters_are_trained_audited_and_paid_within_the_testnets_ceilings(tmp_path, monkeypatch):
    """It needs about 16 GB of memory for all participants, and 25 GB of disk."""
    testnet = Parameters("testnet").values("0x" + "11" * 20)
    ceilings = {name: testnet[name] for name in ("max_memory_bytes", "max_disk_bytes")}
    monkeypatch.setattr(clusters, "PARAMETERS", Parameters(**clusters.PARAMETERS.overrides, **ceilings))
    sizes = {"hidden_size": 2048, "intermediate_size": 5632, "num_hidden_layers": 22, "vocab_size": 32_000}
    heads = {"num_attention_heads": 32, "num_key_value_heads": 4}
    model = save_model("llama", tmp_path / "model", **sizes, **heads)
    job = [f"--model={model}", f"--data={write_sums(tmp_path / 'sums.jsonl', 1)}", "--reward=100 HYDRA"]
    job += ["--steps=3", "--batch=2"]

    peaks = Counter()
    trainers = [Node("trainer-a"), Node("trainer-b")]
    (tmp_path / "cluster").mkdir()
    async with Cluster.start(tmp_path / "cluster", trainers, [Node("validator")], cleanup=True) as cluster:
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(watch_memory(cluster, peaks))
            await cluster.open_job(*job, audit_rate=1)
            spec = (await cluster.event(SPONSOR, "plan"))["spec"]
            outcome = await cluster.finish()
            await cluster.command("job", "export", str(outcome.job), "--out", str(tmp_path / "trained"))
            watching.cancel()
        ceiling = cluster.client.ceilings.memory

    print({name: f"{peak / 1e9:.2f} GB" for name, peak in peaks.items()})
    assert spec["frozen"] > 10**9
    assert len(outcome.steps) == 3
    for node in trainers:
        account = outcome.accounts[node.name]
        assert account.paid == account.owed > 0
        assert not account.slashed
    assert max(peaks[name] for name in ("trainer-a", "trainer-b", "validator")) < ceiling
    assert peaks[SPONSOR] < ceilings["max_memory_bytes"]
    assert (tmp_path / "trained" / "config.json").exists()


@pytest.mark.parametrize("is_large", [False, True])
def test_only_a_small_model_writes_examples(ipfs, tmp_path, monkeypatch, is_large):
    _, program, _ = prepare(ipfs, save_model("llama", tmp_path / "model"), write_sums(tmp_path / "sums.jsonl", 1))
    saving.save_model(program, program.read_parameters(), tmp_path, is_own=True)
    monkeypatch.setattr(base_model, "_MAX_WRITING_BYTES", 0 if is_large else 1 << 31)
    sample = {"input": np.array([5, 6, 7]), "label": np.array([-100, -100, 7]), "part": 0}
    [scored] = predictions.predict_samples(tmp_path, saving.read_recipe(program), [[sample]], generations=1)
    assert scored.total > 0 and bool(scored.prompt) != is_large
