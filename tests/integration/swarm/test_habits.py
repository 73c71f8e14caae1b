"""Each habit of a PyTorch loop gives the result of one plain process, or an error that names it."""

import copy
import itertools
import random
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, WeightedRandomSampler, default_collate

from hydra_node import Swarm
from hydra_node.allreduce.runtime.driver import Collective
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.engine.shares import SamplePlanner
from hydra_node.swarm import network
from hydra_node.swarm.data import BatchSource
from hydra_node.swarm.errors import CallOrderError, SetupMismatchError, UnsupportedLoopError
from hydra_node.swarm.network import LocalCheckpoint
from hydra_node.swarm.workload import LocalBatch
from tests.support.training import loops
from tests.support.training.loops import BATCH, IMAGES, JOB, LABELS, STEPS, Loop, distance, make_model, train_together

pytestmark = pytest.mark.slow

MASKED = TensorDataset(IMAGES, torch.where(IMAGES[:, 0, 0, 0] > 0, -100, LABELS))
ALONE = replace(JOB, min_trainers=1)


class Samples(IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return zip(IMAGES[:50], LABELS, strict=False)


@pytest.fixture
def unequal_shares(monkeypatch: pytest.MonkeyPatch) -> None:
    def plan(planner: SamplePlanner, state: Any, members: tuple[str, ...], _: object) -> Any:
        return state.plan(dict.fromkeys(members[1:], 5) | {members[0]: planner._batch.total - 5 * len(members[1:])})

    monkeypatch.setattr(SamplePlanner, "plan", plan)


def global_batches(data: Any) -> list[list[Any]]:
    if isinstance(data, DataLoader):
        epoch = DataLoader(data.dataset, BATCH, collate_fn=list, drop_last=data.drop_last)
        return list(itertools.islice(itertools.cycle(epoch), STEPS))
    samples = list(data)
    indices = range if isinstance(data, IterableDataset) else Sampler(JOB.seed, len(samples)).indices
    return [[samples[i % len(samples)] for i in indices(step * BATCH, (step + 1) * BATCH)] for step in range(STEPS)]


def with_unused_parameter() -> Loop:
    (model := make_model()).spare = nn.Parameter(torch.ones(50))
    return Loop(model)


def unfreeze(model: Any, batch: Any, step: int) -> Tensor:
    model[0].requires_grad_(step >= 4)
    return loops.cross_entropy(model, batch, step)


def drop_some(samples: list[Any]) -> Any:
    kept = [sample for sample in samples if sample[1] != 0]
    return default_collate(kept) if kept else None


def squared_error(model: Any, batch: Any, _step: int) -> Tensor:
    return (model(batch[0])[:, 0] - batch[1]).square().mean() / 10  # type: ignore[no-any-return]


def with_sparse_embedding() -> Loop:
    model = nn.Embedding.from_pretrained(IMAGES[:40, 0, 0, :3].clone(), freeze=False, sparse=True)
    data = TensorDataset(torch.arange(len(LABELS)) % 40, LABELS)
    return Loop(model, lambda model: torch.optim.SparseAdam(model.parameters(), 0.1), data=data)


def with_overflow() -> Loop:
    """The first steps overflow, so the scaler skips them."""
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**126, backoff_factor=2.0**-30, growth_interval=3)
    return Loop(loss=lambda *given: 1000 * loops.cross_entropy(*given), options={"scaler": scaler, "max_grad_norm": 1})


def with_lora() -> Loop:
    import peft

    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = peft.inject_adapter_in_model(peft.LoraConfig(r=2, target_modules=["3"]), make_model())
    return Loop(model, lambda model: torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 0.01))


def with_teacher(*, registered: bool = True) -> Loop:
    def loss(model: Any, batch: Any, step: int) -> Tensor:
        return loops.cross_entropy(model[0], batch, step) + nn.functional.mse_loss(*(each(batch[0]) for each in model))

    def follow(*_: object) -> None:
        for student, teacher in zip(*(each.parameters() for each in model), strict=True):
            teacher.data.lerp_(student.detach(), 0.2)

    model = nn.ModuleList([make_model(), make_model(seed=1).requires_grad_(False)])
    options = {"extra_state": model[1]} if registered else {}
    loop = Loop(model, lambda model: torch.optim.SGD(model[0].parameters(), 0.03), loss=loss, options=options)
    loop.optimizers[0].register_step_post_hook(follow)
    return loop


def with_temperature() -> Loop:
    def heat(*_: object) -> None:
        model.temperature *= 1.2

    model: Any = make_model()
    model.register_buffer("temperature", torch.tensor(1.0))
    loop = Loop(model, loss=lambda m, b, _: nn.functional.cross_entropy(m(b[0]) / float(m.temperature), b[1]))
    loop.optimizers[0].register_step_post_hook(heat)
    return loop


HABITS: dict[str, Callable[[], Loop]] = {
    "unused parameter": with_unused_parameter,
    "masked labels": lambda: Loop(data=MASKED),
    "clipping": lambda: Loop(options={"max_grad_norm": 0.05}),
    "unfreezing": lambda: Loop(loss=unfreeze),
    "stream": lambda: Loop(data=Samples()),
    "class weights": lambda: Loop(loss=lambda m, b, _: nn.CrossEntropyLoss(torch.tensor([1.0, 5, 0.2]))(m(b[0]), b[1])),
    "collate that drops": lambda: Loop(collate=drop_some, loss=squared_error),
    "loader with workers": lambda: Loop(data=DataLoader(TensorDataset(IMAGES, LABELS), 8, num_workers=2)),
    "short last batch": lambda: Loop(data=DataLoader(TensorDataset(IMAGES[:50], LABELS[:50]), BATCH)),
    "drop_last": lambda: Loop(data=DataLoader(TensorDataset(IMAGES[:50], LABELS[:50]), BATCH, drop_last=True)),
    "teacher": with_teacher,
    "buffer in a hook": with_temperature,
    "checkpointing": lambda: Loop(
        loss=lambda m, b, step: loops.cross_entropy(lambda x: checkpoint(m, x, use_reentrant=False), b, step)  # type: ignore[arg-type]
    ),
    "sparse gradients": with_sparse_embedding,
    "scaler": with_overflow,
    "lora": with_lora,
}
QUICK = 5
LIKE_DDP: dict[str, Callable[[], Loop]] = {
    "batch norm": lambda: Loop(make_model(nn.BatchNorm2d(4))),
    "autocast": lambda: Loop(loss=torch.autocast("cpu", torch.bfloat16)(loops.cross_entropy)),
    "bfloat16": lambda: Loop(make_model().bfloat16(), data=TensorDataset(IMAGES.bfloat16(), LABELS)),
}
"""Habits whose result depends on how the batch is split."""


@pytest.mark.usefixtures("unequal_shares")
@pytest.mark.parametrize(
    "habit", [pytest.param(name, marks=[pytest.mark.slow] * (index >= QUICK)) for index, name in enumerate(HABITS)]
)
def test_habit_matches_one_plain_process(habit: str) -> None:
    plain, *members = (HABITS[habit]() for _ in range(3))
    start, found = plain.values(), train_together(members, micro_batch_size=4)
    assert distance(found, plain.train_alone(global_batches(plain.data)), start) < 1e-5


@pytest.mark.usefixtures("unequal_shares")
@pytest.mark.parametrize("habit", [*HABITS, *LIKE_DDP])
def test_habit_survives_a_crash(habit: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After four steps, a member stops without notice and without a checkpoint. It returns with a new model."""
    submit = LocalBatch.submit
    monkeypatch.setattr(Collective, "leave", lambda _: None)
    monkeypatch.setattr(LocalBatch, "submit", lambda batch, vector, declined=False: declined or submit(batch, vector))
    monkeypatch.setattr(network, "LEAVE_TIMEOUT_SECONDS", 0)
    monkeypatch.setattr(LocalCheckpoint, "read", lambda _: None)
    plain, first, crashing, returning = ((HABITS | LIKE_DDP)[habit]() for _ in range(4))
    start, returned = plain.values(), []
    with Swarm.join(JOB) as swarm:

        def start_other(work: Callable[[Swarm], Tensor]) -> Future[Tensor]:
            return loops.start_member(JOB, swarm, work, folder=tmp_path)

        crashed = start_other(lambda other: crashing.train(other, lambda _: other.steps == 4))
        crashed.add_done_callback(lambda _: returned.append(start_other(returning.train)))
        found = first.train(swarm)
    assert torch.equal(returned[0].result(loops.HUNG_SECONDS), found)
    if habit in HABITS:
        assert distance(found, plain.train_alone(global_batches(plain.data)), start) < 1e-5


@pytest.mark.parametrize("last_step", [4, STEPS - 1])
def test_the_share_of_a_member_that_leaves_is_made_up(last_step: int) -> None:
    plain, staying, leaving = Loop(), Loop(), Loop()
    with Swarm.join(JOB) as swarm:
        other = loops.start_member(JOB, swarm, lambda other: leaving.train(other, lambda _: other.steps == last_step))
        start, found = staying.values(), staying.train(swarm)
    other.result(loops.HUNG_SECONDS)
    assert distance(found, plain.train_alone(global_batches(plain.data)), start) < 1e-5


def test_a_swarm_resumes_from_the_users_own_checkpoint() -> None:
    def make() -> Loop:
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR
        return Loop(make_model(), lambda m: torch.optim.Adam(m.parameters(), 0.01), lambda o: schedule(o, STEPS))

    plain, *members = (make() for _ in range(3))
    start = plain.train_alone((batches := global_batches(plain.data))[:4])
    for member in members:
        for own, saved in zip(*((x.model, *x.optimizers, x.scheduler) for x in (member, plain)), strict=True):
            own.load_state_dict(copy.deepcopy(saved.state_dict()))
    with pytest.raises(UnsupportedLoopError, match="start_step"):
        train_together(members[:1], ALONE)
    assert distance(train_together(members, replace(JOB, start_step=4)), plain.train_alone(batches[4:]), start) < 1e-5


def test_training_starts_from_the_member_that_the_other_bootstraps_from() -> None:
    for _ in range(6):  # the members' order is random
        members = [Loop(make_model(seed=seed), lambda model: torch.optim.SGD(model.parameters(), 0)) for seed in (0, 1)]
        assert torch.equal(members[0].values(), train_together(members, replace(JOB, steps=1)))


def test_a_loop_may_be_left_and_entered_again() -> None:
    loop, plain, reported = Loop(), Loop(), list[int]()
    with Swarm.join(ALONE) as swarm:
        for count in (5, 5, None):
            batches = swarm.batches(loop.data, micro_batch_size=10, after_step=lambda: reported.append(swarm.steps))
            for batch in itertools.islice(batches, count):
                loop.backward(batch, 0)
                swarm.step(loop.optimizers)
    assert reported == [*range(1, STEPS + 1)]
    assert distance(loop.values(), plain.train_alone(global_batches(plain.data)), Loop().values()) < 1e-5


def test_a_stream_shuffles_alike_on_all_members() -> None:
    class Shuffled(IterableDataset[int]):
        def __iter__(self) -> Iterator[int]:
            return iter(random.sample(range(48), 48))

    first, second = (next(BatchSource(Shuffled(), JOB, None, None).load([np.arange(96)]))[0] for _ in range(2))
    assert torch.equal(first, second) and not torch.equal(first[:48], first[48:])


def test_a_buffer_may_start_at_infinity() -> None:
    class Minimum(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.lowest = nn.Buffer(torch.tensor(torch.inf))

        def forward(self, inputs: Tensor) -> Tensor:
            self.lowest.copy_(self.lowest.minimum(inputs.detach().min()))
            return inputs

    plain, member = (Loop(make_model(Minimum())) for _ in range(2))
    assert torch.allclose(train_together([member], ALONE), plain.train_alone(global_batches(plain.data)), atol=1e-5)


def test_bfloat16_parameters_keep_updates_below_their_precision() -> None:
    def make(dtype: torch.dtype) -> Loop:
        data, model = TensorDataset(IMAGES.bfloat16().to(dtype), LABELS), make_model().bfloat16().to(dtype)
        return Loop(model, lambda model: torch.optim.Adam(model.parameters(), 4e-4), data=data)

    exact, rounded, *members = make(torch.float32), *(make(torch.bfloat16) for _ in range(3))
    start, expected = exact.values(), exact.train_alone(global_batches(exact.data)).bfloat16().float()
    error = distance(train_together(members), expected, start)
    assert members[0].model[0].weight.dtype == torch.bfloat16
    assert error < 0.5 * distance(rounded.train_alone(global_batches(rounded.data)), expected, start)


@pytest.mark.usefixtures("unequal_shares")
def test_metrics_are_means_over_the_swarm() -> None:
    def work(swarm: Swarm) -> dict[str, float]:
        loop = Loop()
        for batch in swarm.batches(loop.data):
            loop.backward(batch, 0)
            swarm.step(loop.optimizers, metrics={"label": batch[1].float().mean(), "absent": None})
        return swarm.metrics

    with Swarm.join(JOB) as swarm:
        other, own = loops.start_member(JOB, swarm, work), work(swarm)
    expected = default_collate(global_batches(Loop().data)[-1])[1].float().mean()
    assert own["label"] == other.result(loops.HUNG_SECONDS)["label"] == pytest.approx(float(expected))
    assert np.isnan(own["absent"])


def test_private_data_is_used_once_per_epoch_by_its_owner() -> None:
    seen: list[list[int]] = [[], []]

    def make(owner: int) -> Loop:
        def loss(model: Any, batch: Any, step: int) -> Tensor:
            seen[owner] += batch[2].tolist()
            return loops.cross_entropy(model, batch, step)

        part = slice(0, 30) if owner else slice(30, None)
        return Loop(loss=loss, data=TensorDataset(IMAGES[part], LABELS[part], torch.arange(len(LABELS))[part]))

    train_together([make(0), make(1)], replace(JOB, private_data=True))
    assert sorted(seen[1][16:46]) == [*range(30)] and sorted(seen[0][16:58]) == [*range(30, 72)]


@pytest.mark.parametrize(("codec", "error"), [("int8", 0.05), ("int4", 0.4)])
def test_compression_stays_near_the_exact_result(codec: Any, error: float) -> None:
    start = Loop(make_model(nn.BatchNorm2d(4))).values()
    exact, lossy = (
        train_together([Loop(make_model(nn.BatchNorm2d(4))) for _ in range(2)], each)
        for each in (JOB, replace(JOB, codec=codec))
    )
    assert 0 < distance(lossy, exact, start) < error


MISTAKES: dict[str, tuple[Callable[[Any], object], str]] = {
    "local clipping": (lambda loop: nn.utils.clip_grad_norm_(loop.model.parameters(), 1e9), "max_grad_norm"),
    "clamping .data": (lambda loop: loop.model[0].weight.grad.data.clamp_(-1e-3, 1e-3), "max_grad_norm"),
    "optimizer.step": (lambda loop: loop.optimizers[0].step(), "modifies parameters"),
    "manual schedule": (
        lambda loop: loop.optimizers[0].param_groups[0].update(lr=loop.model[0].bias.sum().item()),
        "LambdaLR",
    ),
    "two masked losses": (
        lambda loop: [loop.backward((IMAGES[:n], MASKED.tensors[1][:n]), 0) for n in (9, 20)],
        "weight=",
    ),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_what_would_differ_silently_is_an_error(mistake: str) -> None:
    loop, (make_mistake, cause) = Loop(), MISTAKES[mistake]
    with pytest.raises(UnsupportedLoopError, match=cause), Swarm.join(ALONE) as swarm:
        for batch in swarm.batches(loop.data):
            loop.backward(batch, 0)
            make_mistake(loop)
            swarm.step(loop.optimizers)
    assert swarm.steps <= 1


def with_gradient_hook() -> Loop:
    (model := make_model()).get_parameter("0.weight").register_hook(lambda gradient: gradient.clamp(-0.01, 0.01))  # type: ignore[no-untyped-call]
    return Loop(model)


def masked_by_product(model: Any, batch: Any, _step: int) -> Tensor:
    mask = batch[0][:, 0, 0, 0] > 0
    return (nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="none") * mask).sum() / mask.sum().clamp(1)


def with_forgotten_scaler() -> Loop:
    (loop := Loop()).scaler = torch.amp.GradScaler("cpu")
    return loop


def summed(model: Any, batch: Any, _step: int) -> Tensor:
    return nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="sum")


REFUSED: dict[str, tuple[Callable[[], Loop], str]] = {
    "sum": (lambda: Loop(make_model(nn.Dropout(), nn.BatchNorm2d(4)), loss=summed), "mean over its parts"),
    "mask": (lambda: Loop(loss=masked_by_product), "weight="),
    "two means": (
        lambda: Loop(data=MASKED, loss=lambda m, b, _: loops.cross_entropy(m, b, 0) + m(b[0]).square().mean()),
        "check_loss=False",
    ),
    "gradient hook": (with_gradient_hook, "hooks that clip"),
    "forgotten scaler": (with_forgotten_scaler, "as scaler"),
    "unregistered teacher": (lambda: with_teacher(registered=False), "extra_state"),
}


@pytest.mark.parametrize("habit", REFUSED)
def test_a_loop_that_cannot_be_split_is_refused(habit: str) -> None:
    make, cause = REFUSED[habit]
    with pytest.raises(UnsupportedLoopError, match=cause):
        train_together([make()], ALONE)


def test_the_dry_run_may_have_no_labels() -> None:
    train_together([Loop(data=TensorDataset(IMAGES, torch.where(torch.arange(len(LABELS)) == 1, 0, -100)))], ALONE)


def test_the_loss_check_can_be_waived_but_not_the_backward_pass() -> None:
    train_together([loop := Loop(loss=summed)], ALONE, check_loss=False)
    with pytest.raises(CallOrderError, match="backward"), Swarm.join(ALONE) as swarm:
        for _ in swarm.batches(loop.data):
            swarm.step(loop.optimizers)


def test_another_optimizer_and_a_custom_sampler_are_errors() -> None:
    weighted = DataLoader(MASKED, 4, sampler=WeightedRandomSampler([1.0] * len(MASKED), 9))
    with Swarm.join(ALONE) as swarm:
        with pytest.raises(UnsupportedLoopError, match="sampler"):
            next(swarm.batches(weighted))
        with pytest.raises(CallOrderError, match="another optimizer"):
            for _ in swarm.batches(MASKED):
                swarm.step(Loop().optimizers)


def test_members_that_freeze_different_layers_stop() -> None:
    with pytest.raises(SetupMismatchError, match="frozen in step 0"):
        train_together([Loop(), Loop(loss=unfreeze)])
