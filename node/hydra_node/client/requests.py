"""What a sponsor asks for. A request is also its own idempotency key: an equal one finds the job that it has opened."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from hydra_node.client.account import Amount
from hydra_node.client.arguments import check_fields, require_type
from hydra_node.client.quote import PaymentOptions
from hydra_node.datasets.readers import ReadOptions
from hydra_node.roles.sponsor.options import TrainingOptions

if TYPE_CHECKING:
    from torch import nn

    from hydra_node.client.inputs.names import Source
    from hydra_node.compute.exact.tracing import Loss
    from hydra_node.roles.sponsor.custom import Data

CONSENT = "I have the right to share this data, and everyone who appears in it has consented."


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


@dataclass(frozen=True, kw_only=True)
class CampaignRequest:
    """A call for data. Amounts are tokens, such as 1000 or "0.5 USDC".

    Attributes:
        reference: A file or folder of clean examples, which defines what an item is and becomes public. It needs at
            least 22 distinct items, and better 120 or more. An earlier campaign or a dataset can serve as well.
        reward: The total to escrow. What is not spent is refunded.
        title: A short description of the requested data.
        instructions: What contributors should know before they collect it.
        columns: How to read the reference, such as which column has the labels.
        text_bytes: The longest text. Default: room for twice the reference's longest, in any script.
        new_classes: Classes to collect although the reference has no example of them.
        image_size: The side of an image. Default: as in the reference, up to 128.
        encoder: The model that compares items, "multilingual" or "none". Default: DINOv2 or MiniLM.
        language_model: The model that finds word salad, or "none". Default: distilgpt2.
        languages: The ISO 639 codes of languages to accept besides those of the reference, such as "sw".
        wants: Groups to ask for, and their bonus if invited, such as "Older women: sex=Female,age>65 +50%".
        licenses: Those under which contributors may submit.
        consent: The statement that they must accept.
        sealed: Whether submissions are encrypted for the validators and the sponsor.
        items: How many items you want. An ordinary one earns the reward, less the validators' fee, over this number.
            Default: as many as the reference has, and at least 100.
        invite: The addresses of contributors that you trust. See `Campaign.invite`.
        invited_only: Whether only invited contributors may submit.
        max_items: The most items in a submission. Default: by their size.
        max_items_each: The most paid items of one contributor.
        max_submissions: The capacity, from 64 to 4096. Fees rise steeply toward it.
        bond: The deposit for a submission. Default: 2 tokens (testnet: 0.2).
        commit_seconds: For how long contributors can submit.
        reveal_seconds: The time that follows, in which their nodes reveal the data. Default: by the commit phase.
        window: Seconds for each phase of the validators' vote. Default: by size.
        validator_fee: The validators' part of the reward. Default: 5%.
        request_id: A new name opens a second campaign for an otherwise equal request.
    """

    reference: "Source"
    reward: Amount
    title: str = "training data"
    instructions: str = ""
    columns: ReadOptions = field(default_factory=ReadOptions)
    text_bytes: int | None = None
    new_classes: Sequence[str] = ()
    image_size: int | None = None
    encoder: str = ""
    language_model: str = ""
    languages: Sequence[str] = ()
    wants: Sequence[str] = ()
    licenses: Sequence[str] = ("CC0-1.0",)
    consent: str = CONSENT
    sealed: bool = False
    items: int | None = None
    invite: Sequence[str] = ()
    invited_only: bool = False
    max_items: int | None = None
    max_items_each: int | None = None
    max_submissions: int = 64
    bond: Amount = ""
    commit_seconds: int = 3600
    reveal_seconds: int | None = None
    window: int | None = None
    validator_fee: Amount = ""
    request_id: str = ""

    def __post_init__(self) -> None:
        from hydra_node.client.inputs.names import Source  # imports pyarrow, which --help should not wait for

        require_type("reference", self.reference, Source)
        check_fields(self)
