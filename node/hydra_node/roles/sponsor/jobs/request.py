"""What a sponsor asks for. A request is also its own idempotency key: an equal one finds the job that it has opened."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from hydra_node.datasets.readers import ReadOptions
from hydra_node.models.options import TrainingOptions
from hydra_node.roles.participant.account import Amount
from hydra_node.session.arguments import check_fields

if TYPE_CHECKING:
    from torch import nn

    from hydra_node.compute.exact.tracing import Loss
    from hydra_node.models.custom import Data
    from hydra_node.roles.sponsor.campaigns.names import Source


@dataclass(frozen=True, kw_only=True)
class PaymentOptions:
    """How a job's reward is divided and secured. Amounts are tokens, such as 500 or "0.5 USDC".

    Attributes:
        rate: Pay per certified sample. Default: the reward, less the validator fee, divided by the samples.
        validator_fee: The validators' part of the reward. Default: 5% to 20%, by their expected computation.
        min_stake: Stake per trainer, lost for cheating. Default: at least 100 tokens (testnet: 10), and up to four
            hours of a trainer's pay if that makes the audits cheaper.
        audit_rate: Fraction of the steps that the committee replays in full. Default: 0.05.
        window: Seconds per phase of a vote. Default: by the job's size.
        duration: Time limit in seconds. Default: by the job's size.
    """

    rate: Amount = ""
    validator_fee: Amount = ""
    min_stake: Amount = ""
    audit_rate: float | None = None
    window: int | None = None
    duration: int | None = None


@dataclass(frozen=True, kw_only=True)
class JobRequest:
    """A model to train, its data and the reward. The rest is inferred. The model and the data become public.

    Attributes:
        model: "mlp" or "cnn" to train from scratch, a hub name or folder to fine-tune, or your own `nn.Module`.
            A module is not modified. It trains in float32 and in its current mode, and parameters that do not require
            grad stay frozen. Seed its initialization, or a repeated request will open a second job.
        data: A file or folder, a hub dataset, a CID, "campaign:N", a `Campaign` or a `Dataset`, or a list of these to
            combine. For a module, it is instead a mapping of arrays with one row per sample, or a map-style
            `torch.utils.data.Dataset` of mappings or tuples. Each item is read once, so random augmentation is frozen.
        test: Labeled rows on which `Job.wait` evaluates the trained model. They never leave this machine, and another
            test set opens no second job.
        group_by: Columns of `test` by whose values the results are divided. The model need not read them.
        reward: The tokens to escrow, such as 500 or "0.5 USDC". What is not spent is refunded. Required, except on a
            devnet.
        title: The job's public name. Default: what it trains.
        loss: For a module: maps it and a batch to one loss per sample, of shape (B,), or to a mapping with that "loss"
            and the "correct" predictions (B,). The batch has the form of a sample, with float32, int64 or bool
            tensors. The loss must not branch on values, and must also work in eval mode.
        padding: For a module: the value that pads each field of integer sequences on the right. The fields of a tuple
            are named "0", "1" and so on.
        columns: How to read a file, such as which column has the labels.
        license_name: The license of the data.
        training: Epochs, batch size, LoRA and the like.
        trainers: The addresses or local wallet names of the only trainers that may join, which makes the job *closed*.
            The list is public and cannot be changed. Default: anyone may join.
        links: The trainers' network. Default: "home", except on a devnet.
        local_steps: Optimizer steps per all-reduce; 1 is synchronous. Default: 1, but for a closed job from `links`.
        spec: Fields of the training spec that replace the planned ones, such as `{"optimizer": {"name": "sgd"}}`.
        payment: Further terms, such as the stake or the audit rate.
        request_id: A new name opens a second job for an otherwise equal request.
    """

    model: "str | Path | nn.Module"
    data: "Source | Sequence[Source] | Data"
    test: "Source | None" = None
    group_by: Sequence[str] = ()
    reward: Amount = ""
    title: str = ""
    loss: "Loss | None" = None
    padding: Mapping[str, int] = field(default_factory=dict)
    columns: ReadOptions = field(default_factory=ReadOptions)
    license_name: str = "none"
    training: TrainingOptions = field(default_factory=TrainingOptions)
    trainers: Sequence[str] = ()
    links: Literal["home", "lan"] | None = None
    local_steps: int | None = None
    spec: Mapping[str, Any] = field(default_factory=dict)
    payment: PaymentOptions = field(default_factory=PaymentOptions)
    request_id: str = ""

    def __post_init__(self) -> None:
        check_fields(self)
