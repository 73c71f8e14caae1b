"""From a model and data to a spec, its gradients and its export, compared with plain transformers."""

import json
import os
import pickle
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from jinja2 import TemplateError
from sklearn.datasets import load_iris

from harness.planning import plan_request, store_program
from harness.single_process import evaluate, train_single
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.state import checkpoint_buffers
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.datasets import images, items, sharded
from hydra_node.datasets.campaign_manifest import Manifest, save
from hydra_node.datasets.columns import Column
from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs import trained_model
from hydra_node.models import saving
from hydra_node.models.compiler import draft_model
from hydra_node.models.options import TrainingOptions
from hydra_node.protocol.jobs import estimate
from hydra_node.runner import disk
from tests.support.ipfs.datasets import entry_of, picture
from tests.support.model_cards import predictions
from tests.support.sandbox import CONFIG_BOMB
from tests.support.training.exports import export_folder
from tests.support.training.pretrained import CHAT_TEMPLATE, save_model
from tests.support.training.programs import MemoryFile
from tests.support.training.validation import measured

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


@pytest.fixture
def notes():
    return []


@pytest.fixture
def draft(ipfs, tmp_path, notes):
    def draft(model, data, **options):
        if model in ("bert", "llama", "gpt2", "vit", "resnet"):
            model = str(save_model(model, tmp_path / model))
        cid = sharded.write(ipfs, *data, license_name="CC0-1.0")
        chosen = TrainingOptions(**options)
        return store_program(ipfs, draft_model(ipfs, model, cid, chosen, notes.append), chosen)

    return draft


def train(ipfs, spec):
    """Return the trained model and its loss on all samples."""
    program = open_program(ipfs, spec)
    samples = open_samples(ipfs, program)
    parameters = train_single(program, *samples.split(spec)).parameters
    trained = trained_model.TrainedModel(
        7, spec, ipfs.add(b"".join(checkpoint_buffers(program, parameters, spec.steps)))
    )
    return trained, evaluate(program, parameters, samples).loss


def initial_loss(ipfs, spec) -> float:
    program = open_program(ipfs, spec)
    return evaluate(program, program.read_parameters(), open_samples(ipfs, program)).loss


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
        ("vit", PHOTOS, {"lora": 2}),
        ("resnet", PHOTOS, {"image_size": 24}),
    ],
)
def test_exported_model_has_the_trained_loss_in_plain_transformers(ipfs, draft, tmp_path, kind, data, options):
    spec = draft(kind, data, steps=10, lr=0.02, **options)
    trained, loss = train(ipfs, spec)
    trained = measured(ipfs, trained)
    metrics = trained.metrics
    export_folder(ipfs, trained, tmp_path / "out")
    assert loss < initial_loss(ipfs, spec) and metrics["after"]["loss"] != metrics["before"]["loss"]
    program = open_program(ipfs, spec)
    # Exact matrix products round their operands to 12 bits, so they differ from float32 by about 0.1%.
    assert plain_loss(tmp_path / "out", saving.read_recipe(program).task, data[1]) == pytest.approx(loss, rel=1e-2)
    assert (spec.frozen > spec.parameters / 2) == bool({"lora", "head_only"} & options.keys())
    card = (tmp_path / "out" / "README.md").read_text()
    assert all(part in card for part in (spec.provenance.dataset, "CC0-1.0", "license: mit", "after training"))


def test_every_token_has_the_same_weight_however_a_step_is_divided(ipfs, draft, tmp_path):
    program = open_program(ipfs, draft("llama", ANSWERS))
    model, batch = FlatModel.of(program), open_samples(ipfs, program).read_all()
    parts = [batch.take(part) for part in np.split(np.arange(20), [3, 4])]
    mean = sum(len(part) * model.gradient(part).vector for part in parts) / 20
    plain = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "llama", dtype=torch.float32)
    ids, labels = (torch.from_numpy(batch.tensors[name]).long() for name in ("input", "label"))
    plain(ids.clamp(min=0), labels=labels).loss.backward()
    expected = torch.cat([parameter.grad.flatten() for parameter in plain.parameters()]).numpy()
    assert np.linalg.norm(mean - expected) < 1e-2 * np.linalg.norm(expected)


@pytest.mark.parametrize("has_tokenizer", [True, False])
def test_a_config_without_weights_trains_from_scratch(ipfs, draft, tmp_path, notes, has_tokenizer):
    folder = save_model("gpt2", tmp_path / "untrained")
    for file in [*folder.glob("*.safetensors"), *([] if has_tokenizer else folder.glob("tokenizer*"))]:
        file.unlink()
    spec = draft(str(folder), ANSWERS, steps=10, lr=0.02)
    trained, loss = train(ipfs, spec)
    export_folder(ipfs, trained, tmp_path / "out")
    assert f"{folder} has no weights: training from scratch" in notes and loss < 0.7 * initial_loss(ipfs, spec)
    assert plain_loss(tmp_path / "out", "causal-lm", ANSWERS[1]) == pytest.approx(loss, rel=1e-2)


def test_pickled_weights_are_refused_rather_than_ignored(draft, tmp_path):
    folder = save_model("gpt2", tmp_path / "pickled")
    (folder / "model.safetensors").rename(folder / "pytorch_model.bin")
    with pytest.raises(HydraError, match="safetensors"):
        draft(str(folder), ANSWERS)


@pytest.mark.parametrize("kind", ["llama", "gpt2"])
def test_only_assistant_turns_are_targets(ipfs, draft, tmp_path, notes, kind):
    turns = [("system", "S"), ("user", "a?"), ("assistant", "A."), ("user", "b?"), ("assistant", "Bé.")]
    chat = [{"role": role, "content": content} for role, content in turns]
    spec = draft(kind, ([Column("chat", "messages")], [{"chat": chat}, {"chat": chat[:2]}]), validation_split=0)
    assert [targets for _, targets in decoded(ipfs, spec, tmp_path / kind)] == ["A.</s>Bé.</s>"]
    assert "1 row skipped because no assistant message follows a prompt" in notes


def test_long_text_is_split_without_loss_and_truncation_is_reported(ipfs, draft, tmp_path, notes):
    text = " ".join(map(str, range(100)))
    spec = draft("gpt2", ([Column("text", "text")], [{"text": text}]), max_length=32)
    assert "".join(targets for _, targets in decoded(ipfs, spec, tmp_path / "gpt2")) == text[1:] + "</s>"
    draft("bert", TEXTS, max_length=6)
    assert "4 rows truncated to 6 tokens (see --max-length)" in notes


def test_short_job_publishes_only_the_rows_that_it_needs(ipfs, tmp_path):
    data = str(sharded.write(ipfs, *TEXTS, license_name="CC0-1.0"))
    plan = plan_request(ipfs, model=save_model("bert", tmp_path), data=data, training=TrainingOptions(steps=2, batch=3))
    assert (plan.train, plan.validation.samples) == (6, 4)  # two of the ten texts, each with its copy


FIRST_GRADIENTS = """
import json, sys
from harness.planning import plan_request
from hydra_node.models.options import TrainingOptions
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
with IpfsClient(sys.argv[1]) as ipfs:
    for model, dataset, lora in json.loads(sys.argv[2]):
        options = TrainingOptions(lora=lora)
        spec = plan_request(ipfs, model=model, data=dataset, training=options).spec
        print(spec.program, spec.first_gradient)
"""


def test_program_and_first_gradient_do_not_depend_on_the_sponsors_processor(ipfs, tmp_path):
    untrained = save_model("llama", tmp_path / "llama")
    (untrained / "model.safetensors").unlink()
    # A classifier's output layer is fitted in float arithmetic, and so is exempt.
    cases = [(save_model("gpt2", tmp_path / "gpt2"), ANSWERS, 2), (untrained, ANSWERS, 0), ("cnn", PHOTOS, 0)]
    jobs = [(str(model), str(sharded.write(ipfs, *data, license_name="none")), lora) for model, data, lora in cases]
    command = [sys.executable, "-c", FIRST_GRADIENTS, ipfs._given, json.dumps(jobs)]
    native = subprocess.check_output(command, text=True)
    oldest_processor = {"ATEN_CPU_CAPABILITY": "default", "NUMBA_CPU_NAME": "generic"}
    baseline = subprocess.check_output(command, text=True, env=os.environ | oldest_processor)
    assert native == baseline and len(set(native.split())) == 6


def test_job_starts_where_an_exported_one_ended(ipfs, draft, tmp_path):
    trained, loss = train(ipfs, draft("bert", TEXTS, steps=10, lr=0.02))
    export_folder(ipfs, trained, tmp_path / "out")
    label = Column("label", "category", "label", names=LABEL.names[::-1])  # classes are matched by name
    data = [TEXTS[0][0], label], [row | {"label": 1 - row["label"]} for row in TEXTS[1]]
    assert initial_loss(ipfs, draft(str(tmp_path / "out"), data)) == pytest.approx(loss, rel=1e-4)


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
        ("llama", ANSWERS, {"head_only": True}, "no separate head"),
        ("mlp", ([Column("text", "text", shape=(32,)), LABEL], TEXTS[1]), {}, "cannot learn from the text"),
        ("cnn", TABLE, {}, "use --model mlp"),
        ("mlp", (TABLE[0], [*TABLE[1], {"x": 1e300, "label": 0}]), {}, "row 21: a feature is NaN or infinite"),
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
def test_exporting_a_hostile_config_allocates_and_downloads_nothing(ipfs, draft, tmp_path, change, reason):
    program = open_program(ipfs, draft("bert", TEXTS))
    config = json.dumps(json.loads(program.files["config.json"].read_bytes()) | change).encode()
    program = replace(program, files={**program.files, "config.json": MemoryFile("config.json", config)})
    if reason:
        with pytest.raises(HydraError, match=reason):
            saving.save_model(program, program.read_parameters(), tmp_path)
    else:
        saving.save_model(program, program.read_parameters(), tmp_path)
        assert transformers.AutoConfig.from_pretrained(tmp_path)._attn_implementation is None


def test_a_model_with_an_unsupported_operator_is_refused_by_name(draft, tmp_path):
    folder = save_model("bert", tmp_path / "model")
    (folder / "model.safetensors").unlink()
    transformers.FNetConfig(hidden_size=16, num_hidden_layers=1, intermediate_size=16).save_pretrained(folder)
    with pytest.raises(HydraError, match=r"exact arithmetic lacks \(modeling_fnet.py, line"):
        draft(str(folder), TEXTS)


def test_tokens_that_the_model_lacks_are_refused(draft, tmp_path):
    with pytest.raises(HydraError, match="the tokenizer gives 'bad' the ID 6; expected 0 to 5"):
        draft(str(save_model("bert", tmp_path / "model", vocab_size=6)), TEXTS)


def test_a_classifier_without_a_padding_token_is_refused(draft, tmp_path):
    transformers.AutoTokenizer.from_pretrained(save_model("llama", tmp_path), eos_token=None).save_pretrained(tmp_path)
    with pytest.raises(HydraError, match="no padding or end-of-sequence token"):
        draft(str(tmp_path), TEXTS)


def test_an_exported_model_stops_where_its_template_ends_a_response(ipfs, draft, tmp_path):
    base = save_model("llama", tmp_path / "base", vocab_size=258)
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    tokenizer.add_tokens(["<end>"], special_tokens=True)
    tokenizer.chat_template = CHAT_TEMPLATE.replace("</s>", "<end>")
    tokenizer.save_pretrained(base)
    rows = [row | {"answer": "ok"} for row in ANSWERS[1]]
    trained, _ = train(ipfs, draft(str(base), (ANSWERS[0], rows), steps=60, lr=0.02))
    export_folder(ipfs, trained, tmp_path / "out")
    tuned = transformers.pipeline("text-generation", model=str(tmp_path / "out"))
    question = [{"role": "user", "content": "count 1"}]
    prompt = tokenizer.apply_chat_template(question, add_generation_prompt=True, return_tensors="pt")
    (tokens,) = tuned.model.generate(**prompt, max_new_tokens=20, do_sample=False)
    assert tokenizer.decode(tokens) == "<user>count 1<end><assistant>ok<end>"


ENDLESS = "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}"


def with_settings(program, name, **changes):
    document = json.dumps(json.loads(program.files[name].read_bytes()) | changes).encode()
    return replace(program, files={**program.files, name: MemoryFile(name, document)})


def test_an_export_hands_on_no_code_path_or_pickle(ipfs, draft, tmp_path):
    program = with_settings(
        open_program(ipfs, draft("llama", ANSWERS)),
        "tokenizer_config.json",
        auto_map={"AutoTokenizer": ["evil/repo--code.T", None]},
        vocab_file="/evil",
        a_future_setting=["/evil"],
        chat_template="{% if messages[0].content == 'evil' %}" + ENDLESS + "{% endif %}" + CHAT_TEMPLATE,
    )
    program = with_settings(program, "generation_config.json", custom_generate="evil/repo")
    names = ("tokenizer.py", "weights.model", "pytorch_model.bin", "chat_template.jinja", "adapter_config.json")
    program = replace(program, files={**program.files, **{n: MemoryFile(n, pickle.dumps("evil")) for n in names}})
    out = tmp_path / "out"
    out.mkdir()
    saving.save_model(program, program.read_parameters(), out)
    files = [path for path in out.rglob("*") if path.is_file()]
    assert [path.name for path in files if b"evil" in path.read_bytes()] == ["chat_template.original.txt"]
    tokenizer = transformers.AutoTokenizer.from_pretrained(out)
    with pytest.raises(TemplateError, match="if you trust the sponsor"):
        tokenizer.apply_chat_template([{"role": "user", "content": "evil"}], tokenize=False)


def test_an_export_that_would_never_end_is_an_error(ipfs, draft, tmp_path, monkeypatch):
    monkeypatch.setattr(saving, "REBUILDING_SECONDS", 20)
    program = with_settings(open_program(ipfs, draft("llama", ANSWERS)), "config.json", **CONFIG_BOMB)
    with pytest.raises(HydraError, match="took more than 20 s"):
        saving.save_model(program, program.read_parameters(), tmp_path)


def test_model_folder_may_link_only_into_the_hub_cache(draft, tmp_path):
    folder = save_model("llama", tmp_path / "snapshots" / "main")
    (tmp_path / "blobs").mkdir()
    (template := folder / "chat_template.jinja").symlink_to(template.rename(tmp_path / "blobs" / "1"))
    draft(str(folder), ANSWERS)
    template.unlink()
    template.symlink_to((tmp_path / "blobs" / "1").rename(tmp_path / "private"))
    with pytest.raises(HydraError, match="private, outside the model's folder"):
        draft(str(folder), ANSWERS)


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


def test_class_names_are_not_taken_for_loader_settings(ipfs, draft, tmp_path):
    label = Column("label", "category", "label", names=("__label__a", "quantization_config"))
    program = open_program(ipfs, draft("bert", ([TEXTS[0][0], label], TEXTS[1])))
    saving.save_model(program, program.read_parameters(), tmp_path)
    assert tuple(json.loads((tmp_path / "config.json").read_text())["label2id"]) == label.names


def test_oversized_columns_are_refused_before_they_are_encoded(draft):
    columns = [Column(str(n), "image", shape=(1024, 1024, 3)) for n in range(100)]
    with pytest.raises(HydraError, match="features; expected at most"):
        draft("mlp", ([*columns, LABEL], [{column.name: picture() for column in columns} | {"label": 0}]))


def test_exported_table_model_classifies_raw_rows(ipfs, draft, tmp_path):
    export_folder(ipfs, train(ipfs, draft("mlp", TABLE, lr=0.05))[0], tmp_path / "out")
    assert predictions(tmp_path / "out", [{"x": "0.05"}, {"x": 1.1}]) == ["negative", "positive"]
    with pytest.raises(KeyError, match="'x'"):
        predictions(tmp_path / "out", [{"y": 1}])
    card = (tmp_path / "out" / "README.md").read_text(encoding="utf-8")
    assert "Input columns: 'x', number" in card and "negative, positive" in card


def test_a_default_job_learns_a_small_table(ipfs, draft, tmp_path):
    flowers = load_iris()
    named = zip(flowers.feature_names, flowers.data.T, strict=True)
    inputs = [Column(name, "number", mean=float(values.mean()), scale=float(values.std())) for name, values in named]
    label = Column("label", "category", "label", tuple(flowers.target_names.tolist()))
    rows = [dict(zip(flowers.feature_names, values, strict=True)) for values in flowers.data.tolist()]
    labeled = [row | {"label": target} for row, target in zip(rows, flowers.target.tolist(), strict=True)]
    export_folder(ipfs, train(ipfs, draft("mlp", ([*inputs, label], labeled)))[0], tmp_path / "out")
    is_right = flowers.target_names[flowers.target] == predictions(tmp_path / "out", rows)
    assert is_right.mean() > 0.93


def test_a_model_learns_weekends_although_a_declared_class_stayed_empty(ipfs, draft, tmp_path):
    day = Column("day", "number", mean=3, scale=2)
    label = Column("label", "category", "label", names=("open", "closed", "strike"))
    rows = [{"day": float(day % 7), "label": int(day % 7 >= 5)} for day in range(365)]
    export_folder(ipfs, train(ipfs, draft("mlp", ([day, label], rows), lr=0.05))[0], tmp_path / "out")
    assert predictions(tmp_path / "out", [{"day": 3}, {"day": 6}]) == ["open", "closed"]


def test_a_model_learns_from_categories_that_contributors_added(ipfs, tmp_path):
    columns = (Column("country", "category", names=("Peru",), shape=(8,)), LABEL)
    rows = [{"country": "Ecuador"}, {"country": "Chile"}]
    found = [
        items.encode(columns, row | {columns[1].name: columns[1].names[label]}) for label, row in enumerate(rows)
    ] * 10
    entry = entry_of(ipfs.add(items.pack(found)), 1, tuple(range(20)))
    cid = save(ipfs, Manifest(columns=columns, license="", rule="", entries=(entry,)))
    options = TrainingOptions(lr=0.05)
    spec = store_program(ipfs, draft_model(ipfs, "mlp", cid, options, print), options)
    export_folder(ipfs, train(ipfs, spec)[0], tmp_path / "out")
    assert predictions(tmp_path / "out", rows) == ["negative", "positive"]


def test_job_too_large_for_the_machine_is_refused_from_its_spec(draft, tmp_path):
    spec = draft("bert", TEXTS, lora=2)
    with pytest.raises(profiler.InsufficientMemoryError):
        profiler.check_memory(spec.replace(frozen_bytes=10**13), None)
    with pytest.raises(HydraError, match=r"GB free|MB of the disk"):
        disk.require_room(BlockStore(tmp_path), estimate.trainer_disk_bytes(spec, 10**18))


def test_audit_window_covers_slow_machines_and_large_inputs(draft):
    spec = draft("mlp", TABLE)
    assert estimate.audit_window(spec, 0.01) >= spec.global_batch / 0.01
    assert estimate.audit_window(spec, 1e9, 10**10) >= 10**10 / spec.min_link_speed
