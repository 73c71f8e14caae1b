"""Training of a Hugging Face `Trainer`'s model in a swarm."""

import math
from collections.abc import Sized
from pathlib import Path
from typing import Any

from torch.utils.data import DataLoader

from hydra_node.training.api.errors import UnsupportedLoopError
from hydra_node.training.api.job import SwarmJob
from hydra_node.training.api.swarm import Swarm


def train(trainer: Any, name: str, *, listen: str = "", folder: Path | str | None = None, **job: Any) -> Swarm:
    """Replace `trainer.train()`: train its model in the swarm `name`, and print this member's address.

    The trainer's arguments describe the whole swarm: the global batch is `per_device_train_batch_size` times
    `gradient_accumulation_steps`, however many members there are. Its data, collator, `compute_loss`, optimizer,
    scheduler, clipping, mixed precision and callbacks are used, and it logs, evaluates and saves as configured.

    Args:
        trainer: A `transformers.Trainer`.
        name: Name of the training run.
        listen: See `Swarm.join`.
        folder: See `Swarm.join`. It replaces `resume_from_checkpoint`.
        **job: Further fields of `SwarmJob`, such as `bootstrap`. They override those from the trainer's arguments.

    Returns:
        The member, after the last step.

    Raises:
        UnsupportedLoopError: The trainer uses a feature that a swarm cannot reproduce.
    """
    args, model = trainer.args, trainer.model
    _check_supported(trainer)
    prepared = trainer.get_train_dataloader()
    batch = job.get("global_batch", args.per_device_train_batch_size * args.gradient_accumulation_steps)
    per_epoch = math.ceil(len(prepared.dataset) / batch) if isinstance(prepared.dataset, Sized) else args.max_steps
    steps = args.max_steps if args.max_steps > 0 else math.ceil(args.num_train_epochs * per_epoch)
    terms = SwarmJob(name, **{"steps": steps, "global_batch": batch, "seed": args.seed, **job})
    loader = DataLoader(
        prepared.dataset,
        args.per_device_train_batch_size,
        shuffle=(isinstance(prepared.dataset, Sized) and args.train_sampling_strategy == "random") or None,
        collate_fn=prepared.collate_fn,
        num_workers=args.dataloader_num_workers,
    )
    if args.gradient_checkpointing:
        model.gradient_checkpointing_enable(gradient_checkpointing_kwargs=args.gradient_checkpointing_kwargs)
    trainer.create_optimizer_and_scheduler(terms.steps)
    scaler, progress = trainer.accelerator.scaler, _Progress(trainer, terms.steps, per_epoch)
    fixed = {"max_grad_norm": args.max_grad_norm or None, "scaler": scaler}
    with Swarm.join(terms, listen=listen, folder=folder) as swarm:
        if swarm.address:
            print("address", swarm.address, flush=True)  # noqa: T201
        for inputs in swarm.batches(loader):
            model.train()
            with trainer.accelerator.autocast():
                loss = trainer.compute_loss(model, trainer._prepare_inputs(inputs))
            (scaler.scale(loss) if scaler else loss).backward()
            swarm.step(trainer.optimizer, trainer.lr_scheduler, metrics={"loss": loss}, **fixed)
            if progress.advance(swarm):
                break
    progress.advance(swarm)
    progress.notify("on_train_end")
    return swarm


def _check_supported(trainer: Any) -> None:
    from transformers import Trainer

    args = trainer.args
    features = {
        "DeepSpeed or FSDP": args.deepspeed or args.fsdp,
        "load_best_model_at_end": args.load_best_model_at_end,
        "NEFTune": args.neftune_noise_alpha,
        "a scheduler that reads metrics": args.lr_scheduler_type in ("reduce_lr_on_plateau", "greedy"),
        "grouping by length": args.train_sampling_strategy not in ("random", "sequential"),
        "its own training_step": type(trainer).training_step is not Trainer.training_step,
    }
    for feature, used in features.items():
        if used:
            raise UnsupportedLoopError(
                f"the Trainer uses {feature}", remedy="turn it off, or write the loop with Swarm"
            )


class _Progress:
    """Reports steps to a trainer's callbacks, and logs, evaluates and saves when they ask for it."""

    def __init__(self, trainer: Any, steps: int, per_epoch: int) -> None:
        self._trainer, self._per_epoch = trainer, per_epoch
        self._losses: list[float] = []
        trainer.state.max_steps, trainer.state.num_train_epochs = steps, math.ceil(steps / per_epoch)
        trainer.state.compute_steps(trainer.args, steps)
        trainer.callback_handler.optimizer = trainer.optimizer
        trainer.callback_handler.lr_scheduler = trainer.lr_scheduler
        self.notify("on_train_begin")

    def notify(self, event: str) -> None:
        trainer = self._trainer
        trainer.control = getattr(trainer.callback_handler, event)(trainer.args, trainer.state, trainer.control)

    def advance(self, swarm: Swarm) -> bool:
        """Report the swarm's latest step if it is new, and return whether a callback wants to stop early."""
        trainer, state = self._trainer, self._trainer.state
        if swarm.steps <= state.global_step:
            return False
        epochs = state.global_step // self._per_epoch
        self.notify("on_step_begin")
        state.global_step, state.epoch = swarm.steps, swarm.steps / self._per_epoch
        self._losses += [swarm.metrics["loss"]] if "loss" in swarm.metrics else []
        self.notify("on_step_end")
        if swarm.steps // self._per_epoch > epochs:
            self.notify("on_epoch_end")
        if trainer.control.should_log and self._losses:
            learning_rate = trainer.lr_scheduler.get_last_lr()[0]
            trainer.log(
                {**swarm.metrics, "loss": sum(self._losses) / len(self._losses), "learning_rate": learning_rate}
            )
            self._losses = []
        if trainer.control.should_evaluate:
            trainer.evaluate()
        if trainer.control.should_save:
            trainer.save_model(str(Path(trainer.args.output_dir) / f"checkpoint-{swarm.steps}"))
            self.notify("on_save")
        return bool(trainer.control.should_training_stop) and swarm.steps < state.max_steps
