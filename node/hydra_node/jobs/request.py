"""The options with which a sponsor asks for a training job. Repeating a request resumes its job."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import Meta

from hydra_node.chain.amounts import Amount
from hydra_node.compute.spec import MAX_TITLE_LENGTH
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import InvalidOptionError
from hydra_node.models.options import TrainingOptions, check_overrides
from hydra_node.models.recipe import AUTO_MODEL
from hydra_node.system.options import COMMON, NO_FLAG, Flag, Options

if TYPE_CHECKING:
    from torch import nn

    from hydra_node.campaigns.data_sources import Source
    from hydra_node.compute.exact.tracing import Loss
    from hydra_node.models.custom import Data


@dataclass(frozen=True, kw_only=True)
class PaymentOptions(Options):
    """Further terms of a paid job: pay, stake, audits and deadlines. Amounts are tokens, such as "0.5 USDC"."""

    rate: Amount = ""
    """Pay per certified sample. Default: the reward, less the validator fee, divided by the samples."""
    validator_fee: Amount = ""
    """The validators' part of the reward. Default: 5% to 20%, by their expected computation."""
    min_stake: Amount = ""
    """Stake per trainer, lost for cheating. Default: at least 100 tokens (testnet: 10), and up to four hours of a
    trainer's pay if that makes the audits cheaper."""
    audit_rate: Annotated[float | None, Meta(ge=0, le=1)] = None
    """Fraction of the steps that the committee replays in full. Default: 0.05. On a hosted network, any rate other
    than 0 and 1 means as many steps as the validator has time for."""
    window: Annotated[int | None, Meta(ge=1)] = None
    """Seconds per phase of the validators' vote. Default: by the job's size."""
    duration: Annotated[int | None, Meta(ge=1)] = None
    """Time limit of the job in seconds. Default: by its size."""


@dataclass(frozen=True, kw_only=True)
class JobRequest(Options):
    """A model to train, its data and the reward. The rest is inferred. A paid job publishes the model and data.

    The fields, with those of `columns`, `training` and `payment`, are also the keys of a job file. The common ones are
    flags of `job create` too.
    """

    model: Annotated["str | Path | nn.Module", COMMON] = AUTO_MODEL
    """Hub name, folder, "mlp" or "cnn". Default: by the data.

    "mlp" and "cnn" train from scratch. "auto" chooses "mlp" for a table, and otherwise a small pretrained model.
    With "auto", the export is a baseline, such as character n-grams, unless training does at least as well.
    The exported folder of a fine-tuned model continues from that model.
    It may also be your own `nn.Module`, which is not modified. A module trains in float32 and in its current mode, and
    parameters that do not require grad stay frozen. Seed its initialization, or a repeated request opens a second job.
    """
    data: Annotated["Source | Sequence[Source] | Data", Flag(common=True, repeatable=True)]
    """File, folder, Hub dataset, CID or campaign:N. Several are combined. Beside recordings, a .txt file is a
    written text.

    It may also be a DataFrame, a `datasets.Dataset`, a `Campaign` or a `Dataset`. For a module, it is instead a mapping
    of arrays with one row per sample, or a map-style `torch.utils.data.Dataset` of mappings or tuples. Each item is
    read once, so random augmentation is frozen.
    """
    test: Annotated["Source | None", COMMON] = None
    """Private test set on which to evaluate the model.

    It is checked before anything is paid or trained, stays on this machine, and opens no second job if it changes.
    If `create_job` does not wait for the job, call `evaluate` later.
    """
    group_by: Sequence[str] = ()
    """Columns of `test` by whose values the results are divided. The model need not read them."""
    reward: Annotated[Amount, COMMON] = ""
    """Tokens to escrow, such as 500 or "0.5 USDC". What is not spent is refunded. Only a devnet has a default."""
    title: str = ""
    """Public name of the job. Default: what it trains."""
    loss: Annotated["Loss | None", NO_FLAG] = None
    """For a module: a function of it and a batch that returns one loss per sample, of shape (B,).

    It may instead return a mapping with that "loss" and the "correct" predictions (B,). The batch has the form of a
    sample, with float32, int64 or bool tensors. The loss must not branch on values, and must also work in eval mode.
    """
    padding: Annotated[Mapping[str, int], NO_FLAG] = field(default_factory=dict)
    """For a module: the value that pads each field of integer sequences on the right. A tuple's first field is "0"."""
    columns: ReadOptions = field(default_factory=ReadOptions)
    """How to read the data, such as which column has the labels."""
    license_name: Annotated[str, Flag("--license")] = "none"
    """License of the data, such as CC0-1.0."""
    training: TrainingOptions = field(default_factory=TrainingOptions)
    """Epochs, batch size, LoRA and the like."""
    early_stopping: Annotated[bool, Flag("--early-stopping/--no-early-stopping")] = True
    """Stop once three checkpoints in a row do no better on the held-out rows, and refund the rest. Default: on.

    It has no effect without held-out rows.
    """
    full_ngrams: bool = False
    """Give the exported speech model the n-grams that only one clip has too. They spell out every transcript."""
    details: Annotated[bool, Flag(in_file=False)] = False
    """Show the whole plan, with its steps, traffic, audits and limits."""
    trainers: Annotated[Sequence[str], Flag("--trainer")] = ()
    """Addresses or wallet names of the only trainers that may join. The list is public and final. Default: anyone."""
    links: Literal["home", "lan"] | None = None
    """The connections between trainers to plan for: home internet or a LAN. Default: "home", except on a devnet."""
    spec: Annotated[Mapping[str, Any], NO_FLAG] = field(default_factory=dict)
    """Fields of the training spec that replace the planned ones, such as `{"optimizer": {"name": "sgd"}}`."""
    payment: PaymentOptions = field(default_factory=PaymentOptions)
    """Further terms, such as the stake or the audit rate."""
    request_id: str = ""
    """Repeating a request resumes its job. To escrow a second reward, give a new name here."""

    def _validate(self) -> None:
        check_overrides(self.spec)
        self.training.reject_overridden(self.spec)
        if len(self.title) > MAX_TITLE_LENGTH or not self.title.isprintable():
            raise InvalidOptionError("invalid --title", expected=f"one line of at most {MAX_TITLE_LENGTH} characters")
        if self.group_by and self.test is None:
            raise InvalidOptionError("--group-by has no effect without --test", remedy="remove it, or add --test")
        self._check_model_fits()

    @property
    def test_columns(self) -> ReadOptions:
        """How to read the test set. The other options choose columns, and a dropped one may define its groups."""
        shared = ("encoding", "parts", "tier", "keep_marks", "skip_unlabeled", "skip_unusable")
        pairs = ("prompt", "chosen", "rejected") if self.columns.chosen else ()  # they are stored under other names
        return ReadOptions(**{name: getattr(self.columns, name) for name in (*shared, *pairs)})

    def _check_model_fits(self) -> None:
        """Raise InvalidOptionError if options for a named model and for the sponsor's own module are mixed."""
        from hydra_node.campaigns import data_sources  # imports pyarrow, which --help should not wait for

        sources = data_sources.as_list(self.data)
        if isinstance(self.model, str | Path):
            if self.loss or self.padding:
                raise InvalidOptionError(
                    "a loss and padding need your own module as the model", remedy="pass an nn.Module, or remove them"
                )
            if not sources:
                raise InvalidOptionError("--data is empty", expected="at least one source")
            for source in sources:
                data_sources.check_source("--data", source)
            if self.test is not None:
                data_sources.check_source("--test", self.test)
            return
        if self.loss is None or all(isinstance(each, str | Path | data_sources.DataHandle) for each in sources):
            raise InvalidOptionError("a module needs a loss, and its data as arrays or a torch dataset")
        if self.test is not None:
            raise InvalidOptionError(
                "only your own code can run your module on a test set", remedy="remove --test, and use Job.load_into"
            )
        inapplicable = ("task", "lora", "head_only", "quick", "max_length", "image_size", "target_language")
        self.training.reject_changed("your own module", *inapplicable)
        self.columns.reject_changed("your own module")
