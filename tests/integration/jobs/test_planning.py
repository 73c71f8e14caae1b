"""From a model and data to a spec, its gradients and its export, compared with plain transformers."""

import itertools
import json
import sys
from importlib.metadata import EntryPoint, EntryPoints
from pathlib import Path

import numpy as np
import psutil
import pytest
import torch
import transformers
from torch import nn

from hydra_node.datasets import images, sharded
from hydra_node.datasets.columns import Column
from hydra_node.errors import HydraError
from hydra_node.jobs import export
from hydra_node.jobs.inference import classify
from hydra_node.jobs.job import open_samples, open_task
from hydra_node.jobs.planning import estimate, planner
from hydra_node.jobs.planning.options import TrainingOptions
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.config.model_config import PluginSpec
from hydra_node.training.data.samples import LazySamples
from hydra_node.training.engine import profiler
from hydra_node.training.engine.baseline import train_single
from hydra_node.training.engine.calibration import UnauditableJobError, check_calibration
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.evaluate import checkpoint, evaluate, load_exported
from hydra_node.training.engine.verification import relative_error
from hydra_node.training.models import factory
from hydra_node.training.tasks.registry import load_task
from tests.support.storage.server import serving
from tests.support.training.pretrained import save_model

pytestmark = pytest.mark.slow

LABEL = Column("label", "category", "label", names=("negative", "positive"))
TEXTS = (
    [Column("text", "text"), LABEL],
    [{"text": "very " * (n % 5) + ("bad", "good")[n % 2], "label": n % 2} for n in range(20)],
)
PAIRS = ([Column("topic", "text"), *TEXTS[0]], [{"topic": "film", **row} for row in TEXTS[1]])
PHOTOS = (
    [Column("image", "image", shape=(16, 16, 3)), LABEL],
    [
        {"image": images.encode(np.full((20 + n, 30, 3), (200 * (n % 2), 10 * n, 50), np.uint8)), "label": n % 2}
        for n in range(20)
    ],
)
ANSWERS = (
    [Column("question", "text", "prompt"), Column("answer", "text", "completion")],
    [{"question": f"count {n}", "answer": "ab" * (n + 1)} for n in range(20)],
)
TABLE = ([Column("x", "number"), LABEL], [{"x": n % 2 + n / 100, "label": n % 2} for n in range(20)])


@pytest.fixture(scope="module")
def ipfs(tmp_path_factory):
    with serving(BlockStore(tmp_path_factory.mktemp("store"))) as server, IpfsClient(server.api) as client:
        yield client


@pytest.fixture
def notes():
    return []


@pytest.fixture
def draft(ipfs, tmp_path, notes):
    def draft(model, data, **options):
        if model in ("bert", "llama", "gpt2", "vit", "resnet"):
            model = str(save_model(model, tmp_path / model))
        cid = sharded.write(ipfs, *data, license_name="CC0-1.0")
        return planner.draft(ipfs, model, cid, TrainingOptions(**options), notes.append)

    return draft


def train(ipfs, spec):
    """Return the trained model and its loss on all samples."""
    task = open_task(ipfs, spec)
    samples = open_samples(ipfs, task)
    parameters = train_single(task, *samples.split(spec)).parameters
    trained = export.TrainedModel(7, spec, ipfs.add(checkpoint(task, parameters, spec.steps)))
    return trained, evaluate(task, parameters, samples).loss


def initial_loss(ipfs, spec) -> float:
    task = open_task(ipfs, spec)
    return evaluate(task, FlatModel(task).vector(), open_samples(ipfs, task)).loss


def plain_loss(folder: Path, task: str, rows) -> float:
    """Return the mean loss of a saved model, computed by transformers alone."""
    if task == "causal-lm":
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
        form = "<user>{}</s><assistant>" if tokenizer.chat_template else "{}\n"
        prompts = [form.format(row["question"]) for row in rows]
        texts = [f"{prompt}{row['answer']}</s>" for prompt, row in zip(prompts, rows, strict=True)]
        inputs = tokenizer(texts, padding=True, return_tensors="pt")
        labels = inputs.input_ids.masked_fill(inputs.attention_mask == 0, -100)
        for index, prompt in enumerate(prompts):
            labels[index, : len(tokenizer(prompt).input_ids)] = -100
        return transformers.AutoModelForCausalLM.from_pretrained(folder)(**inputs, labels=labels).loss.item()
    pipeline = transformers.pipeline(task, str(folder))
    if task == "image-classification":
        inputs = pipeline.image_processor([images.decode(row["image"]) for row in rows], return_tensors="pt")
    else:
        columns = [[row[name] for row in rows] for name in ("topic", "text") if name in rows[0]]
        inputs = pipeline.tokenizer(*columns, padding=True, return_tensors="pt")
    labels = torch.tensor([pipeline.model.config.label2id[LABEL.names[row["label"]]] for row in rows])
    return pipeline.model(**inputs, labels=labels).loss.item()


def decoded(ipfs, spec, folder: Path) -> list[tuple[str, str]]:
    """Return the text and the targets of each preprocessed sample."""
    data, decode = (
        sharded.open_dataset(ipfs, Cid.parse(spec.dataset)),
        transformers.AutoTokenizer.from_pretrained(folder).decode,
    )
    rows = data.take(range(len(data)))
    return [(decode(row["input"]), decode([each for each in row["label"][1:] if each >= 0])) for row in rows]


@pytest.mark.parametrize(
    ("kind", "data", "options"),
    [
        ("bert", TEXTS, {}),
        ("bert", PAIRS, {"lora": 2}),
        ("gpt2", TEXTS, {"head_only": True}),
        ("gpt2", ANSWERS, {"lora": 2}),
        ("llama", ANSWERS, {}),
        ("llama", ANSWERS, {"head_only": True}),
        ("vit", PHOTOS, {"lora": 2}),
        ("resnet", PHOTOS, {"image_size": 24}),
    ],
)
def test_exported_model_has_the_trained_loss_in_plain_transformers(ipfs, draft, tmp_path, kind, data, options):
    spec = planner.finalize(ipfs, draft(kind, data, steps=10, lr=0.02, **options)).spec
    trained, loss = train(ipfs, spec)
    metrics = export.write_folder(ipfs, trained, tmp_path / "out")
    assert loss < initial_loss(ipfs, spec) and metrics["after"] != metrics["before"]
    assert plain_loss(tmp_path / "out", spec.model.task, data[1]) == pytest.approx(loss, rel=1e-4, abs=1e-6)
    assert bool(spec.model.frozen) == bool({"lora", "head_only"} & options.keys())
    card = (tmp_path / "out" / "README.md").read_text()
    assert all(part in card for part in (spec.provenance.dataset, "CC0-1.0", "license: mit", "after training"))


def test_every_token_has_the_same_weight_however_a_step_is_divided(ipfs, draft):
    task = open_task(ipfs, draft("llama", ANSWERS))
    model, batch = FlatModel(task), next(open_samples(ipfs, task).batches(20))
    parts = [batch.take(part) for part in np.split(np.arange(20), [3, 4])]
    mean = sum(len(part) * model.gradient(part).vector for part in parts) / 20
    plain, ids = task.build(), torch.from_numpy(batch.features[:, 0])
    plain(ids.clamp(min=0), labels=torch.from_numpy(batch.labels)).loss.backward()
    expected = torch.cat([parameter.grad.flatten() for parameter in plain.parameters()]).numpy()
    assert np.linalg.norm(mean - expected) < 1e-5 * np.linalg.norm(expected)


@pytest.mark.parametrize("kind", ["llama", "gpt2"])
def test_only_assistant_turns_are_targets(ipfs, draft, tmp_path, notes, kind):
    turns = [("system", "S"), ("user", "a?"), ("assistant", "A."), ("user", "b?"), ("assistant", "Bé.")]
    chat = [{"role": role, "content": content} for role, content in turns]
    spec = draft(kind, ([Column("chat", "messages")], [{"chat": chat}, {"chat": chat[:2]}]))
    assert [targets for _, targets in decoded(ipfs, spec, tmp_path / kind)] == ["A.</s>Bé.</s>"]
    assert "1 row skipped because no assistant message follows a prompt" in notes


def test_long_text_is_split_without_loss_and_truncation_is_reported(ipfs, draft, tmp_path, notes):
    text = " ".join(map(str, range(100)))
    spec = draft("gpt2", ([Column("text", "text")], [{"text": text}]), max_length=32)
    assert "".join(targets for _, targets in decoded(ipfs, spec, tmp_path / "gpt2")) == text[1:] + "</s>"
    draft("bert", TEXTS, max_length=6)
    assert "4 rows truncated to 6 tokens (see --max-length)" in notes


def test_short_job_publishes_only_the_rows_that_it_needs(ipfs, draft):
    plan = planner.finalize(ipfs, draft("bert", TEXTS, steps=2, batch=3))
    assert (plan.train, plan.validation) == (6, 2)


def test_initial_adapters_do_not_depend_on_the_process(ipfs, draft):
    task = open_task(ipfs, draft("bert", TEXTS, lora=2))
    first = FlatModel(task).vector()
    torch.manual_seed(123)
    assert (FlatModel(task).vector() == first).all()


@pytest.mark.parametrize(("kind", "data"), [("bert", TEXTS), ("mlp", TABLE)])
def test_job_starts_where_an_earlier_one_ended(ipfs, draft, kind, data):
    trained, loss = train(ipfs, draft(kind, data, steps=10, lr=0.02))
    if kind == "bert":  # classes are matched by name
        label = Column("label", "category", "label", names=LABEL.names[::-1])
        data = [data[0][0], label], [row | {"label": 1 - row["label"]} for row in data[1]]
    assert initial_loss(ipfs, draft(trained, data)) == pytest.approx(loss, rel=1e-4)


@pytest.mark.parametrize(
    ("kind", "data", "options", "reason"),
    [
        ("bert", ANSWERS, {}, "is an encoder model"),
        ("bert", PHOTOS, {}, "do not support the task image-classification"),
        ("bert", TABLE, {}, "use --model mlp"),
        ("bert", TEXTS, {"max_length": 500}, "at most 96"),
        ("resnet", PHOTOS, {"lora": 2}, "no linear layers"),
        ("gpt2", ANSWERS, {"max_length": 4}, "no row can be trained on"),
        ("mlp", TABLE, {"lora": 2}, "need a pretrained model"),
    ],
)
def test_mismatched_request_is_refused_with_the_reason(draft, kind, data, options, reason):
    with pytest.raises(HydraError, match=reason):
        draft(kind, data, **options)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"hidden_size": 1 << 20}, "that the job declares"),
        ({"num_labels": 10**10}, "num_labels"),
        ({"model_type": "mine", "auto_map": {"AutoConfig": "evil/repo--code.Config"}}, "never run remote code"),
        ({"quantization_config": {"quant_method": "fp8"}}, "not supported"),
        ({"_attn_implementation_internal": "evil/kernel", "attn_implementation": "evil/kernel"}, ""),
        ({"attribute_map": {"x": "_attn_implementation_internal"}, "x": "evil/kernel"}, ""),
        ({"model_type": "detr", "backbone": "evil/repo", "use_timm_backbone": False}, "backbone by name"),
    ],
)
def test_hostile_config_allocates_and_downloads_nothing(ipfs, draft, tmp_path, change, reason):
    spec, config = draft("bert", TEXTS), tmp_path / "job" / "config.json"
    ipfs.get(Cid.parse(spec.weights), config.parent, 1 << 24)
    config.write_text(json.dumps(json.loads(config.read_text()) | change))
    task = load_task(spec, config.parent.iterdir())
    if reason:
        with pytest.raises(HydraError, match=reason):
            task.build()
    else:
        assert task.build().config._attn_implementation == "sdpa"


@pytest.mark.parametrize(
    "rope",
    [
        {"rope_type": "dynamic"},
        {"rope_type": "longrope", "short_factor": [1.0] * 4, "long_factor": [8.0] * 4},
    ],
    ids=lambda rope: rope["rope_type"],
)
def test_gradient_depends_on_neither_micro_batches_nor_earlier_batches(ipfs, draft, tmp_path, rope):
    spec = draft(str(save_model("llama", tmp_path / "model", initializer_range=0.5)), ANSWERS)
    config = tmp_path / "job" / "config.json"
    ipfs.get(Cid.parse(spec.weights), config.parent, 1 << 24)
    rope = rope | {"factor": 8.0, "rope_theta": 100.0, "original_max_position_embeddings": 32}
    config.write_text(
        json.dumps(json.loads(config.read_text()) | {"max_position_embeddings": 32, "rope_parameters": rope})
    )
    task = load_task(spec, config.parent.iterdir())
    samples, auditor = open_samples(ipfs, task), FlatModel(task)
    auditor.gradient(samples.take(np.array([19])))
    batch = samples.take(np.array([8, 0, 1]))  # shorter than the last batch, and on both sides of the 32 positions
    trained = FlatModel(task, micro_batch_size=1).gradient(batch)
    assert relative_error(trained.vector, auditor.gradient(batch).vector) < 1e-5
    assert (
        relative_error(*(model.gradient(samples.take(np.array([8]))).vector for model in (auditor, FlatModel(task))))
        == 0
    )


def test_endless_forward_pass_is_refused(ipfs, draft, monkeypatch):
    task = open_task(ipfs, draft("llama", ANSWERS))
    monkeypatch.setattr(profiler, "MAX_OPERATIONS", 10_000)
    monkeypatch.setattr(
        task, "loss", lambda _module, features, _labels: any(features.sum() < 0 for _ in itertools.count())
    )
    with pytest.raises(HydraError, match="10,000 operations"):
        profiler.build_model_within_memory(task, open_samples(ipfs, task), "cpu", None)


def test_throughput_is_not_measured_on_samples_that_the_sponsor_can_predict(ipfs, draft):
    task = open_task(ipfs, draft("mlp", TABLE, batch=2))
    samples, seen = open_samples(ipfs, task), set()

    def read(indices):
        seen.update(indices.tolist())
        return samples.take(indices)

    for _ in range(20):
        profiler.measure(FlatModel(task), task.spec, LazySamples(len(samples), read))
    assert len(seen) > 8


def test_model_folder_may_link_only_into_the_hub_cache(draft, tmp_path):
    folder = save_model("llama", tmp_path / "snapshots" / "main")
    (tmp_path / "blobs").mkdir()
    (template := folder / "chat_template.jinja").symlink_to(template.rename(tmp_path / "blobs" / "1"))
    draft(str(folder), ANSWERS)
    template.unlink()
    template.symlink_to((tmp_path / "blobs" / "1").rename(tmp_path / "private"))
    with pytest.raises(HydraError, match="private, outside the model's folder"):
        draft(str(folder), ANSWERS)


def test_machine_whose_library_computes_another_model_declines_the_job(ipfs, draft, monkeypatch):
    task = open_task(ipfs, planner.finalize(ipfs, draft("bert", TEXTS, lora=2)).spec)
    samples, _ = open_samples(ipfs, task).split(task.spec)
    check_calibration(FlatModel(task), samples)
    monkeypatch.setitem(transformers.activations.ACT2FN, "gelu", transformers.activations.QuickGELUActivation)
    with pytest.raises(UnauditableJobError, match=r"sponsor's versions .*transformers"):
        check_calibration(FlatModel(task), samples)


@pytest.mark.parametrize(("file", "key"), [("tokenizer_config", "vocab"), ("special_tokens_map", "vocab_file")])
def test_tokenizer_cannot_publish_the_sponsors_files(draft, tmp_path, file, key):
    folder, private = save_model("bert", tmp_path / "model"), tmp_path / "private"
    private.write_text("[UNK]\nsecret\n")
    (folder / "tokenizer.json").unlink()
    (folder / f"{file}.json").write_text(json.dumps({key: str(private)}))
    with pytest.raises(HydraError, match="outside the model"):
        draft(str(folder), TEXTS)


def test_model_with_several_chat_templates_can_be_loaded(ipfs, draft, tmp_path):
    tokenizer = transformers.AutoTokenizer.from_pretrained(save_model("llama", tmp_path))
    tokenizer.chat_template = {"default": tokenizer.chat_template, "tool_use": "tools"}
    tokenizer.save_pretrained(tmp_path)
    assert initial_loss(ipfs, draft(str(tmp_path), ANSWERS)) > 0


def test_class_names_are_not_taken_for_loader_settings(ipfs, draft):
    label = Column("label", "category", "label", names=("__label__a", "quantization_config"))
    spec = draft("bert", ([TEXTS[0][0], label], TEXTS[1]))
    assert tuple(open_task(ipfs, spec).build().config.label2id) == label.names


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces RLIMIT_DATA")
def test_sample_too_large_for_the_machine_is_never_allocated(ipfs, draft, monkeypatch):
    task = open_task(ipfs, draft("llama", ANSWERS))
    memory = psutil.virtual_memory()._replace(available=1 << 28)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: memory)
    monkeypatch.setattr(task, "loss", lambda *_: torch.empty(1 << 29))
    with pytest.raises(HydraError, match="memory"):
        profiler.build_model_within_memory(task, open_samples(ipfs, task), "cpu", None)
    torch.empty(1 << 27)  # the limit is lifted again


def test_oversized_columns_are_refused_before_they_are_encoded(ipfs, draft, monkeypatch):
    columns = [Column(str(n), "text", shape=(1 << 26,)) for n in range(1000)]
    task = open_task(ipfs, draft("mlp", TABLE))
    monkeypatch.delattr("hydra_node.datasets.features._encode")
    with pytest.raises(HydraError, match="features per sample"):
        task.collate(columns, [{column.name: "" for column in columns}])


def test_exported_table_model_classifies_raw_rows(ipfs, draft, tmp_path):
    export.write_folder(ipfs, train(ipfs, draft("mlp", TABLE, lr=0.05))[0], tmp_path / "out")
    assert classify(tmp_path / "out", [{"x": "0.05"}, {"x": 1.1}]) == ["negative", "positive"]
    with pytest.raises(HydraError, match="row 1, column 'x': absent"):
        classify(tmp_path / "out", [{"y": 1}])


def test_job_too_large_for_the_machine_is_refused_from_its_spec(draft, tmp_path):
    spec = draft("bert", TEXTS, lora=2)
    with pytest.raises(profiler.InsufficientMemoryError):
        profiler.check_memory(spec.model_copy(update={"model": spec.model.model_copy(update={"frozen": 10**13})}), None)
    with pytest.raises(estimate.InsufficientDiskError):
        estimate.check_disk(spec, 10**18, tmp_path)


def test_default_rate_spends_almost_the_whole_budget(draft):
    spec, budget = draft("mlp", TABLE), 475 * 10**18
    assert 0.99 * budget < estimate.sample_rate(spec, budget) * spec.steps * spec.global_batch <= budget


def test_audit_window_covers_slow_machines_and_large_inputs(draft):
    spec = draft("mlp", TABLE)
    assert estimate.audit_window(spec, 0.01) >= spec.audit_rate * spec.steps * spec.global_batch / 0.01
    assert estimate.audit_window(spec, 1e9, 10**10) >= 10**10 / spec.min_link_speed


def plugin(settings, shape, classes):
    """Return a model whose frozen layer differs with every call, as if only the sponsor had its file."""
    frozen, head = nn.Linear(1, 8).requires_grad_(False), nn.Linear(8, classes)
    frozen.weight.copy_(torch.from_numpy(np.random.default_rng().normal(size=(8, 1))))
    nn.init.constant_(head.bias, 0.25)
    return nn.Sequential(frozen, nn.Dropout(settings["dropout"]), head)


def test_plugin_keeps_the_sponsors_weights_and_must_be_reproducible(ipfs, draft, tmp_path, monkeypatch):
    point = EntryPoint("mine", f"{__name__}:plugin", factory.PLUGINS)
    monkeypatch.setattr(factory, "entry_points", lambda **wanted: EntryPoints([point]).select(**wanted))

    def plan(dropout):
        model = PluginSpec(family="plugin", name="mine", settings={"dropout": dropout}, size=18)
        return planner.finalize(ipfs, draft("mlp", TABLE, steps=2).model_copy(update={"model": model})).spec

    spec = plan(0.0)
    start = open_task(ipfs, spec).build().state_dict()
    assert (start["2.bias"] == 0.25).all()
    export.write_folder(ipfs, train(ipfs, spec)[0], tmp_path / "out")
    end = load_exported(tmp_path / "out").state_dict()
    assert torch.equal(start["0.weight"], end["0.weight"]) and not torch.equal(start["2.weight"], end["2.weight"])
    with pytest.raises(UnauditableJobError, match="Dropout"):
        plan(0.5)
