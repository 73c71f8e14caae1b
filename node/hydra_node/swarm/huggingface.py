"""Training of a Hugging Face `Trainer`'s model in a swarm."""

import contextlib
import math
import time
from collections.abc import Sized
from pathlib import Path
from typing import Any

from torch.utils.data import DataLoader
from transformers import Trainer

from hydra_node.swarm.errors import UnsupportedLoopError
from hydra_node.swarm.job import SwarmJob
from hydra_node.swarm.member import Swarm

_REPLACED_METHODS = ("_run_epoch", "training_step", "get_batch_samples", "get_train_dataloader", "_get_train_sampler")


def train(
    trainer: Any,
    name: str,
    *,
    listen: str = "",
    folder: Path | str | None = None,
    resume_from_checkpoint: str | bool | None = None,
    check_loss: bool = True,
    **job: Any,
) -> Any:
    """Replace `trainer.train()`: train its model in the swarm `name`, and print this member's address.

    The trainer's batch size and number of steps describe the whole swarm, however many members there are. Only its loop
    over batches is replaced, so it prepares, logs, evaluates, saves and finishes as configured.

    Args:
        trainer: A `transformers.Trainer`.
        name: Name of the training run.
        listen: `HOST:PORT` to listen on; see `Swarm.join`.
        folder: Directory for the peer key, peer addresses and checkpoints; see `Swarm.join`.
        resume_from_checkpoint: As for `trainer.train`. All members must load a checkpoint of the same step.
        check_loss: Whether to refuse a loss whose gradient depends on how a batch is split.
        **job: Further fields of `SwarmJob`, such as `bootstrap`.

    Returns:
        The result of `trainer.train`.

    Raises:
        UnsupportedLoopError: The trainer uses a feature that a swarm cannot reproduce.
    """
    _check_supported(trainer)
    args = trainer.args
    args.average_tokens_across_devices = False  # the swarm weights all micro-batches

    def run_all_epochs(*, train_dataloader: Any, ignore_keys_for_eval: Any, **_: object) -> None:
        defaults = {"seed": args.seed, "start_step": trainer.state.global_step}
        terms = SwarmJob(name, trainer.state.max_steps, trainer.get_total_train_batch_size(args), **defaults | job)
        with Swarm.join(terms, listen=listen, folder=folder) as swarm:
            if swarm.address:
                print("address", swarm.address, flush=True)  # noqa: T201
            _TrainerLoop(trainer, swarm, train_dataloader, ignore_keys_for_eval).run(check_loss=check_loss)
        trainer.control.should_training_stop = True

    trainer._run_epoch = run_all_epochs
    try:
        return trainer.train(resume_from_checkpoint)
    finally:
        del trainer._run_epoch


def _check_supported(trainer: Any) -> None:
    for name in _REPLACED_METHODS:
        if not hasattr(Trainer, name):
            raise UnsupportedLoopError(f"this Trainer has no {name}", remedy="install transformers 5.27")
    args = trainer.args
    features = {
        "DeepSpeed or FSDP": args.deepspeed or args.fsdp,
        "auto_find_batch_size": args.auto_find_batch_size,
        "a scheduler that reads metrics": args.lr_scheduler_type in ("reduce_lr_on_plateau", "greedy"),
        "grouping by length": args.train_sampling_strategy not in ("random", "sequential"),
        **{f"its own {name}": _overrides(trainer, name) for name in _REPLACED_METHODS},
    }
    for feature, used in features.items():
        if used:
            raise UnsupportedLoopError(f"the Trainer uses {feature}", remedy="turn it off, or use Swarm directly")


def _overrides(trainer: Any, method: str) -> bool:
    return getattr(type(trainer), method) is not getattr(Trainer, method)


class _EarlyStopError(Exception):
    """A callback has ended the training."""


class _TrainerLoop:
    """Trains on the data of a prepared `loader`, and reports the steps as the trainer's own loop would."""

    def __init__(self, trainer: Any, swarm: Swarm, loader: Any, ignore_keys: Any) -> None:
        self._trainer = trainer
        self._swarm = swarm
        self._ignore_keys = ignore_keys
        self._started_at = time.time()
        args = trainer.args
        is_sized = isinstance(loader.dataset, Sized)
        self._per_epoch = math.ceil(len(loader) / args.gradient_accumulation_steps) if is_sized else swarm.job.steps
        self._learning_rate = trainer._get_learning_rate()
        self._loader = DataLoader(
            loader.dataset,
            args.per_device_train_batch_size,
            shuffle=(is_sized and args.train_sampling_strategy == "random") or None,
            collate_fn=loader.collate_fn,
            num_workers=args.dataloader_num_workers,
            drop_last=args.dataloader_drop_last,
        )

    def run(self, *, check_loss: bool) -> None:
        trainer = self._trainer
        optimizer = trainer.optimizer.optimizer
        scaler = trainer.accelerator.scaler
        fixed = {"max_grad_norm": trainer.args.max_grad_norm or None, "scaler": scaler}
        with (
            optimizer.register_step_pre_hook(lambda *_: self._notify("on_pre_optimizer_step")),
            optimizer.register_step_post_hook(lambda *_: self._notify("on_optimizer_step")),
            contextlib.suppress(_EarlyStopError),
        ):
            self._notify("on_step_begin")
            for batch in self._swarm.batches(self._loader, after_step=self._report_step, check_loss=check_loss):
                inputs = trainer._prepare_inputs(batch)
                items = trainer._get_num_items_in_batch([inputs], trainer.args.device)
                loss = trainer.compute_loss(trainer.model.train(), inputs, num_items_in_batch=items)
                (scaler.scale(loss) if scaler else loss).backward()
                # A subclass's loss may ignore the count.
                weight = None if _overrides(trainer, "compute_loss") else items
                self._swarm.step(optimizer, trainer.lr_scheduler, weight=weight, metrics={"loss": loss}, **fixed)

    def _notify(self, event: str) -> None:
        trainer = self._trainer
        trainer.control = getattr(trainer.callback_handler, event)(trainer.args, trainer.state, trainer.control)

    def _report_step(self) -> None:
        trainer = self._trainer
        state = trainer.state
        steps = self._swarm.steps
        loss = self._swarm.metrics["loss"]
        if math.isfinite(loss):
            trainer._tr_loss += loss * (steps - state.global_step)
        ends_epoch = steps // self._per_epoch > state.global_step // self._per_epoch
        state.global_step = steps
        state.epoch = steps / self._per_epoch
        self._finish("on_step_end")
        if ends_epoch or trainer.control.should_training_stop:
            self._finish("on_epoch_end")
        if trainer.control.should_training_stop:
            raise _EarlyStopError
        self._learning_rate = trainer._get_learning_rate()
        if ends_epoch:
            self._notify("on_epoch_begin")
        self._notify("on_step_begin")

    def _finish(self, event: str) -> None:
        """Notify the callbacks, then log, evaluate and save if they ask for it."""
        self._notify(event)
        trainer = self._trainer
        norm = self._swarm.metrics.get("grad_norm")
        context = trainer.state.epoch, self._ignore_keys, self._started_at, self._learning_rate
        trainer._maybe_log_save_evaluate(trainer._tr_loss, norm, trainer.model, None, *context)
