"""What a sponsor asks of a data campaign."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from hydra_node.datasets.readers import ReadOptions
from hydra_node.roles.participant.account import Amount
from hydra_node.session.arguments import check_fields, require_type

if TYPE_CHECKING:
    from hydra_node.roles.sponsor.campaigns.names import Source


CONSENT = "I have the right to share this data, and everyone who appears in it has consented."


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
        from hydra_node.roles.sponsor.campaigns.names import Source  # imports pyarrow, which --help should not wait for

        require_type("reference", self.reference, Source)
        check_fields(self)
