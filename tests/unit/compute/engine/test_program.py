"""A program defines micro-batches to the bit, and a hostile one is rejected before it costs anything."""

import functools
import itertools
import json
import tracemalloc
import weakref
from collections.abc import Callable, Mapping
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest
from torch import Tensor, nn
from torch.nn import functional

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.samples import InvalidSamplesError, LazySamples, Samples
from hydra_node.compute.engine import serialization
from hydra_node.compute.engine.manifest import Bucket, split_into_micro_batches
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.profiler import (
    InsufficientMemoryError,
    build_model_within_memory,
    mean_operations,
    measure_throughput,
    state_bytes,
    working_bytes,
    worst_step_operations,
)
from hydra_node.compute.engine.program import Program, load_program
from hydra_node.compute.exact.graph import DType, Graph, Node, Operator, View
from hydra_node.compute.exact.seeding import seeded
from hydra_node.datasets.columns import Column
from hydra_node.errors import HydraError
from tests.support.training.programs import MemoryFile, digits_program, trace_program, with_spec

PADDING = -1
TEXT_COLUMNS = [Column("input", "tokens"), Column("label", "category", "label")]
DIGIT_COLUMNS = [Column("X", "array"), Column("y", "category", "label")]


def classify_text(module: nn.Module, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
    embedding, head = module.children()
    present = batch["input"] != PADDING
    total = (embedding(batch["input"].clamp(min=0)) * present[..., None]).sum(1)
    return {"loss": functional.cross_entropy(head(total), batch["label"], reduction="none")}


@functools.cache
def text_program() -> Program:
    """Return a bag of words with frozen embeddings, for up to 8 tokens in micro-batches of 3."""
    with seeded(0):
        module = nn.ModuleList([nn.Embedding(20, 6).requires_grad_(False), nn.Linear(6, 2)])
    feeds = [
        Feed(name="input", dtype="int32", minimum=0, maximum=19, padding=PADDING),
        Feed(name="label", dtype="int32", minimum=0, maximum=1),
    ]
    return trace_program(module, feeds, classify_text, micro_batch=3, buckets=(4, 8))


def texts(*lengths: int) -> Samples:
    """Return texts of the given lengths. Text i repeats the token i."""
    rows = [{"input": np.full(length, index, np.int32), "label": index % 2} for index, length in enumerate(lengths)]
    return text_program().collate(TEXT_COLUMNS, rows)


def test_micro_batches_are_sorted_padded_and_weighted_as_documented() -> None:
    samples = replace(texts(5, 2, 8, 2, 4), keys=np.arange(5, dtype=np.uint64) + np.uint64(2**63 + 2**32 - 1))
    short, long = text_program().micro_batches(samples)
    assert (short.bucket, short.samples, long.bucket, long.samples) == (4, 3, 8, 2)
    assert short.inputs["batch/input"].tolist() == [[1, 1, -1, -1], [3, 3, -1, -1], [4, 4, 4, 4]]
    assert long.inputs["batch/input"].tolist() == [[0] * 5 + [-1] * 3, [2] * 8, [0] * 5 + [-1] * 3]
    assert long.inputs["key"].tolist() == [-1, 1, -1]
    assert long.inputs["weight"].tolist() == [np.float32(0.2), np.float32(0.2), 0]


def with_buckets(*buckets: Bucket) -> Program:
    """Return the text program with other buckets in its manifest. Its graphs stay as they are."""
    program = text_program()
    return replace(program, manifest=program.manifest.replace(buckets=buckets))


def test_a_long_text_drags_along_neither_short_ones_nor_copies_of_itself() -> None:
    program = with_buckets(Bucket.of(4, rows=3), Bucket.of(8, rows=1))
    batches = list(program.micro_batches(texts(8, 2, 3)))
    assert [(batch.inputs["batch/input"].shape, batch.samples) for batch in batches] == [((3, 4), 2), ((1, 8), 1)]


def test_of_equally_cheap_cuts_the_one_that_starts_with_the_shorter_bucket_is_taken() -> None:
    short, long = Bucket(length=4, rows=1, cost=5), Bucket(length=8, rows=2, cost=10)
    assert list(split_into_micro_batches([short, long], np.array([1, 2]))) == [
        (short, slice(0, 1)),
        (short, slice(1, 2)),
    ]


def test_no_choice_of_buckets_is_cheaper_than_the_cut() -> None:
    random = np.random.default_rng(0)
    for _ in range(30):
        buckets = [Bucket(length=each, rows=random.integers(1, 5), cost=random.integers(1, 20)) for each in (2, 5, 9)]
        lengths = np.sort(random.integers(1, 10, 6))
        sufficient_costs = []
        for count in range(1, 7):
            for chosen in itertools.combinations_with_replacement(buckets, count):
                slots = [bucket.length for bucket in chosen for _ in range(bucket.rows)]
                if len(slots) >= 6 and (lengths <= slots[-6:]).all():
                    sufficient_costs.append(sum(bucket.cost for bucket in chosen))

        found = list(split_into_micro_batches(buckets, lengths))
        assert sum(bucket.cost for bucket, _ in found) == min(sufficient_costs)
        assert [index for _, part in found for index in range(6)[part]] == list(range(6))
        assert all(len(lengths[part]) <= each.rows and lengths[part].max() <= each.length for each, part in found)


@pytest.mark.parametrize("long_cost", [1, 11, 13, 1000])
def test_no_stated_cost_hides_the_work_of_a_contribution_from_a_validator(long_cost: int) -> None:
    """At a cost of 11, whole steps never select the long graph, but a share of one sample does."""
    program = with_buckets(Bucket(length=4, rows=3, cost=12), Bucket(length=8, rows=1, cost=long_cost))
    program = with_spec(program, global_batch=3)
    step_operations = 3 * mean_operations(program, np.full(30, 4))
    for share in (texts(4), texts(4, 4), texts(4, 4, 4)):
        spent = sum(program.graphs[batch.bucket].gradient.operations for batch in program.micro_batches(share))
        assert spent <= round(step_operations)


@pytest.mark.parametrize("long_cost", [1, 11, 1000])
def test_no_choice_of_samples_or_shares_exceeds_the_worst_step(long_cost: int) -> None:
    program = with_buckets(Bucket(length=4, rows=3, cost=12), Bucket(length=8, rows=2, cost=long_cost))
    program = with_spec(program, global_batch=4, min_trainers=2)
    for lengths, first in itertools.product(itertools.product((4, 8), repeat=4), (1, 2, 3)):
        selected = program.buckets_of(texts(*lengths[:first])) + program.buckets_of(texts(*lengths[first:]))
        assert sum(program.gradient_operations(each.length) for each in selected) <= round(
            worst_step_operations(program)
        )


def test_a_graph_that_only_large_batches_select_lowers_the_measured_speed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The timing ends after one slow sample. Only three or more select the graph that takes 1,000 times as long."""
    program = with_buckets(Bucket(length=4, rows=3, cost=29), Bucket(length=8, rows=1, cost=10))
    graphs: Any = {
        length: SimpleNamespace(gradient=SimpleNamespace(operations=n)) for length, n in {4: 1000, 8: 1}.items()
    }
    program = with_spec(replace(program, graphs=graphs), global_batch=3)
    clock = 0.0

    def gradient(samples: Samples) -> None:
        nonlocal clock
        clock += sum(graphs[batch.bucket].gradient.operations for batch in program.micro_batches(samples))

    monkeypatch.setattr("time.perf_counter", lambda: clock)
    model = cast(
        FlatModel, SimpleNamespace(device="cpu", program=program, gradient=gradient, cpu_seconds=lambda: clock)
    )
    speed = measure_throughput(model, LazySamples(30, lambda indices: texts(*[4] * len(indices))))
    assert speed <= 4.01 * 3 / 1000


def test_large_shapes_do_not_make_a_job_look_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """The timing ends after one sample, which takes as long as the 16 that fill a micro-batch."""
    program = with_buckets(Bucket(length=4, rows=16, cost=10), Bucket(length=8, rows=1, cost=20))
    program = with_spec(program, global_batch=256, min_trainers=1)
    clock = 0.0

    def gradient(samples: Samples) -> None:
        nonlocal clock
        clock += len(program.buckets_of(samples))

    monkeypatch.setattr("time.perf_counter", lambda: clock)
    model = cast(
        FlatModel, SimpleNamespace(device="cpu", program=program, gradient=gradient, cpu_seconds=lambda: clock)
    )
    assert measure_throughput(model, LazySamples(30, lambda indices: texts(4).take(0 * indices))) == pytest.approx(16)


def test_a_validator_counts_the_empty_rows_of_a_step() -> None:
    program = with_spec(text_program(), global_batch=1)
    assert round(mean_operations(program, np.full(30, 8))) >= program.graphs[8].gradient.operations


def test_a_gradient_does_not_depend_on_what_else_was_collated() -> None:
    model = FlatModel.of(text_program())
    alone = model.gradient(texts(3, 2)).vector
    assert alone.any()
    assert model.gradient(texts(3, 2, 8).take(np.arange(2))).vector.tobytes() == alone.tobytes()


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"input": np.zeros(0, np.int32)}, "1 to 8 elements"),
        ({"input": np.zeros(9, np.int32)}, "1 to 8 elements"),
        ({"input": np.zeros((2, 2), np.int32)}, "1 to 8 elements"),
        ({"input": np.array([20], np.int32)}, "expected 0 to 19"),
        ({"input": np.array([PADDING], np.int32)}, "expected 0 to 19"),
        ({"input": np.array([0.5], np.float32)}, "expected integers"),
        ({"label": 2}, "expected 0 to 1"),
        ({"label": 2**32}, "expected 0 to 1"),
        ({"label": None}, "missing"),
    ],
)
def test_rejects_texts_that_do_not_match_the_manifest(row: dict[str, Any], message: str) -> None:
    valid = {"input": np.ones(3, np.int32), "label": 0}
    with pytest.raises(InvalidSamplesError, match=message):
        text_program().collate(TEXT_COLUMNS, [valid, valid | row])


@pytest.mark.parametrize("pixels", [np.zeros((7, 8)), np.full((8, 8), np.nan), np.full((8, 8), 1e300)])
def test_rejects_arrays_that_do_not_match_the_manifest(pixels: np.ndarray) -> None:
    with pytest.raises(InvalidSamplesError, match="column 'X'"):
        digits_program().collate(DIGIT_COLUMNS, [{"X": pixels, "y": 0}])


def test_rejects_a_column_that_would_need_a_decoder() -> None:
    with pytest.raises(InvalidSamplesError, match="no numeric column 'X'"):
        digits_program().collate([Column("X", "image"), DIGIT_COLUMNS[1]], [{"X": b"\x89PNG", "y": 0}])


def reload(changes: Mapping[str, bytes | None], **fields: Any) -> Program:
    """Load the text program with files replaced or, for None, removed, and with other `fields` in its spec."""
    program = with_spec(text_program(), **fields)
    contents = {name: file.read_bytes() for name, file in program.files.items()} | dict(changes)
    return load_program(program.spec, [MemoryFile(name, data) for name, data in contents.items() if data is not None])


def test_programs_share_a_graph_only_for_as_long_as_one_of_them_exists() -> None:
    unique = {"gradient-8.json": text_program().files["gradient-8.json"].read_bytes() + b" " * 7}
    program = reload(unique)
    graph = weakref.ref(program.graphs[8].gradient)
    assert reload(unique).graphs[8].gradient is graph()
    del program
    assert graph() is None


@pytest.mark.parametrize("name", ["program.json", "gradient-8.json", "evaluation-4.json"])
@pytest.mark.parametrize("data", [None, b"", b"[]", b"[" * 100_000], ids=["missing", "empty", "list", "nested"])
def test_rejects_a_missing_or_malformed_file(name: str, data: bytes | None) -> None:
    with pytest.raises(HydraError, match=name):
        reload({name: data})


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda manifest: manifest["buckets"][0].update(rows=4), "one value for each sample"),
        (lambda manifest: manifest["buckets"].reverse(), "ascending"),
        (lambda manifest: manifest["buckets"][0].update(cost=0), "cost"),
        (lambda manifest: manifest.update(targets_per_sample=0), "targets_per_sample"),
        (lambda manifest: manifest["feeds"].pop(), "no such feed"),
        (lambda manifest: manifest["feeds"][1].update(dtype="float32"), "'batch/label'"),
        (lambda manifest: manifest["parameters"][0].update(shape=[6, 2]), "'gradient/1.weight'"),
        (lambda manifest: manifest["parameters"][0].update(shape=[2**30, 2**30]), "the program trains"),
        (lambda manifest: manifest["parameters"][0].update(name="other"), "disagree about the output"),
        (lambda manifest: manifest["parameters"][0].update(name="1.bias"), "same name"),
    ],
)
def test_rejects_a_manifest_that_does_not_match_the_graphs(change: Callable[[Any], object], message: str) -> None:
    manifest = json.loads(text_program().files["program.json"].read_bytes())
    change(manifest)
    with pytest.raises(HydraError, match=message):
        reload({"program.json": json.dumps(manifest).encode()})


@pytest.mark.parametrize("declared", [{"frozen": 119}, {"frozen_bytes": 479}])
def test_rejects_more_frozen_weights_than_the_spec_declares(declared: dict[str, int]) -> None:
    with pytest.raises(HydraError, match="at most"):
        reload({}, **declared)


@pytest.mark.parametrize("change", [{"frozen-00000.bin": None}, {"frozen-00000.bin": bytes(511)}, {"frozen-1": b"0"}])
def test_rejects_frozen_files_of_another_size(change: dict[str, bytes | None]) -> None:
    with pytest.raises(HydraError, match="frozen tensors take 512 bytes"):
        reload(change, frozen_bytes=1000)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"shape": [6, 20]}, r"state/0\.weight"),
        ({"dtype": "int32"}, r"state/0\.weight"),
        ({"name": "other"}, r"state/0\.weight"),
        ({"name": "state/1.bias"}, "also a frozen tensor"),
        ({"name": "key"}, "also a frozen tensor"),
        ({"dtype": "int32", "encoding": "float16"}, "cannot be stored"),
        ({"encoding": "float16"}, "frozen tensors take"),
    ],
)
def test_rejects_frozen_tensors_that_do_not_match_the_graphs(change: dict[str, Any], message: str) -> None:
    manifest = json.loads(text_program().files["program.json"].read_bytes())
    manifest["frozen"][0].update(change)
    with pytest.raises(HydraError, match=message):
        reload({"program.json": json.dumps(manifest).encode()})


@pytest.mark.parametrize("tensor", [None, np.zeros((2, 6), np.float16), np.zeros((6, 2), np.float32)])
def test_rejects_initial_weights_that_do_not_match_the_graphs(tensor: np.ndarray | None) -> None:
    name = "trainable-00000.safetensors"
    tensors, _ = serialization.load(text_program().files[name].read_bytes())
    del tensors["state/1.weight"]
    if tensor is not None:
        tensors["state/1.weight"] = tensor
    with pytest.raises(HydraError, match=r"state/1\.weight"):
        FlatModel.of(reload({name: bytes(serialization.save(tensors, {}))}))


def evaluation_with_a_product(rows: int, depth: int) -> bytes:
    """Return a valid evaluation graph of a few hundred bytes, whose loss needs a (rows, rows) matrix product."""
    operand = View(0, (1, rows, depth), (0, 0, 0), 0)
    nodes = [
        Node(Operator.INPUT, DType.FLOAT, (3,), name="weight"),
        Node(Operator.MATMUL, DType.FLOAT, (1, rows, rows), (operand, operand)),
    ]
    return Graph.checked(nodes, {"loss": View(1, (3,), (1,), 0)}).to_bytes()


def test_rejects_a_small_graph_that_would_run_for_hours() -> None:
    with pytest.raises(HydraError, match=r"evaluation-8\.json takes [\d,]+ operations"):
        reload({"evaluation-8.json": evaluation_with_a_product(40_000, 40_000)})


def test_a_small_graph_that_needs_gigabytes_is_refused_before_weights_are_read() -> None:
    changes = {"evaluation-8.json": evaluation_with_a_product(40_000, 1), "trainable-00000.safetensors": b"unread"}
    with pytest.raises(InsufficientMemoryError):
        build_model_within_memory(reload(changes), memory_limit=5 * 10**9)


def peak_bytes(work: Callable[[], object]) -> int:
    """Return the most memory that `work` holds at once, when its kernels are already loaded."""
    work()
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def padded_shards() -> dict[str, bytes]:
    """Return files of weights that hold large tensors which no graph reads."""
    shard = bytes(serialization.save({"unread": np.zeros(1 << 22, np.float32)}, {}))
    return {f"trainable-{number}.safetensors": shard for number in (7, 8)}


@pytest.mark.parametrize(
    "changes",
    [lambda: {"evaluation-8.json": evaluation_with_a_product(3000, 1)}, padded_shards],
    ids=["large intermediate", "unread weights"],
)
def test_an_admitted_program_takes_no_more_memory_than_was_counted(changes: Callable[[], dict[str, bytes]]) -> None:
    program = reload(changes())
    counted = state_bytes(program.spec, vectors=0) + working_bytes(program)
    overhead = 1 << 20  # Python's objects, and each thread's scratch space
    assert 16 << 20 < peak_bytes(lambda: list(FlatModel.of(program).score_each(texts(8)))) <= counted + overhead
