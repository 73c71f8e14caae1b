"""`hydra-node campaign`: create and manage data campaigns."""

from dataclasses import asdict, dataclass
from typing import Annotated

import segno
import typer

from hydra_node.cli.console.client_options import (
    NodeOptions,
    SignerOptions,
    open_client,
)
from hydra_node.cli.console.data_options import FORMATS, ClassesOption, PersonalDataOption, ScaleOption, SchemaOptions
from hydra_node.cli.console.options import (
    NumberArgument,
    RequestIdOption,
)
from hydra_node.cli.console.output import InteractiveOutput, Output
from hydra_node.cli.console.scoring import ScoringOptions
from hydra_node.roles.sponsor.campaigns.request import CONSENT, CampaignRequest


@dataclass(frozen=True, kw_only=True)
class CampaignOptions:
    """The options that set a campaign's capacity, schedule and fees."""

    max_items: Annotated[int | None, typer.Option(min=12, help="Most items per submission. Default: by size.")] = None
    max_submissions: Annotated[int, typer.Option(min=64, max=4096, help="Capacity. Fees rise steeply toward it.")] = 64
    bond: Annotated[str, typer.Option(help="Deposit per submission. Default: 2 tokens (testnet: 0.2).")] = ""
    commit_seconds: Annotated[int, typer.Option(min=1, help="Length of the commit phase.")] = 3600
    reveal_seconds: Annotated[int | None, typer.Option(min=1, help="Reveal phase. Default: minutes.")] = None
    window: Annotated[int | None, typer.Option(min=1, help="Seconds per phase of a vote. Default: by size.")] = None
    validator_fee: Annotated[str, typer.Option(help="The validators' part of --reward. Default: 5%.")] = ""


def create(
    reference: Annotated[
        str, typer.Option(help=f"Clean examples, which become public: {FORMATS}; a CID; or campaign:N.")
    ],
    reward: Annotated[str, typer.Option(help="Total reward to escrow, such as 1000.")],
    title: Annotated[str, typer.Option(help="Short description of the requested data.")] = "training data",
    *,
    instructions: Annotated[str, typer.Option(help="What contributors should know before they collect.")] = "",
    columns: SchemaOptions,
    personal_data: PersonalDataOption = "stop",
    classes: ClassesOption = None,
    text_bytes: Annotated[
        int | None, typer.Option(min=1, help="Text size limit. Default: twice the longest, in any script.")
    ] = None,
    image_size: Annotated[int | None, typer.Option(min=1, help="Image side. Default: as given, up to 128.")] = None,
    scale: ScaleOption = None,
    scoring: ScoringOptions,
    licenses: Annotated[list[str], typer.Option("--license", help="Each accepted license.")] = ["CC0-1.0"],
    consent: Annotated[str, typer.Option(help="Statement that contributors must accept.")] = CONSENT,
    max_items_each: Annotated[int | None, typer.Option(min=1, help="Maximum paid items per contributor.")] = None,
    items: Annotated[
        int | None, typer.Option(min=12, help="Items wanted, which sets their price. Default: as in the reference.")
    ] = None,
    invite: Annotated[list[str], typer.Option(help="Address or wallet of a trusted contributor. Repeatable.")] = [],
    invited_only: Annotated[bool, typer.Option("--invited-only", help="Accept no submission from strangers.")] = False,
    sealed: Annotated[bool, typer.Option("--sealed", help="Encrypt submissions for validators and you.")] = False,
    options: CampaignOptions,
    request_id: RequestIdOption = "",
    wait: Annotated[bool, typer.Option(help="Wait for scoring and build the dataset.")] = True,
    node: NodeOptions,
    output: InteractiveOutput,
) -> None:
    """Create a data campaign and escrow its reward.

    Waits for the scores and builds a dataset from the accepted items. Once validators hold the reference set, you may
    go offline. Repeating the command resumes the same campaign.

    Example: hydra-node campaign create --reference clean.npz --reward 1000 --title "handwritten digits"
    """
    request = CampaignRequest(
        reference=reference,
        reward=reward,
        title=title,
        instructions=instructions,
        columns=columns.read_options(scale=scale, classes=classes, personal_data=personal_data),
        text_bytes=text_bytes,
        new_classes=tuple(scoring.new_class or ()),
        image_size=image_size,
        encoder=scoring.encoder,
        language_model=scoring.language_model,
        languages=tuple(scoring.language or ()),
        wants=tuple(scoring.want or ()),
        licenses=tuple(licenses),
        consent=consent,
        sealed=sealed,
        items=items,
        invite=tuple(invite),
        invited_only=invited_only,
        max_items_each=max_items_each,
        request_id=request_id,
        **asdict(options),
    )
    open_client(output, node).create_campaign(request, wait=wait)


def invite(
    number: NumberArgument,
    address: Annotated[str | None, typer.Argument(help="Address or wallet. Default: make a link.")] = None,
    *,
    max_items: Annotated[
        int | None, typer.Option(min=12, help="Items that it covers. Default: one submission.")
    ] = None,
    gateway: Annotated[str, typer.Option(help="URL of the gateway that the link opens on a phone.")] = "",
    revoke: Annotated[bool, typer.Option("--revoke", help="Revoke the unused invitation with this key.")] = False,
    signer: SignerOptions,
    output: Output,
) -> None:
    """Invite a contributor that you trust, by address or by link.

    Invited contributors earn bonuses and pay the lowest fee. They are paid first if you invite them before any
    stranger has committed. A link is shown only once, and serves the first account that uses it.

    Example: hydra-node campaign invite 1 --max-items 50 --gateway https://gateway.example.org
    """
    if revoke and (address is None or max_items or gateway):
        raise typer.BadParameter("--revoke takes only an invitation's key, as listed by `job show`")
    campaign = open_client(output, signer).campaign(number)
    if revoke and address is not None:
        campaign.revoke_invitation(address)
        output.event("revoked", f"revoked invitation {address}", key=address)
        return
    made = campaign.invite(address, max_items=max_items, gateway=gateway)
    output.event("invitation", f"invitation {made.key} covers {made.max_items:,} items", **asdict(made))
    if made.link and not output.as_json:
        output.note(f"give this secret link to one contributor: {made.link}")
        if gateway:
            segno.make_qr(made.link).terminal(compact=True)
        else:
            output.note("append it to a gateway's URL, or save it in a file for: data submit --invitation FILE")


def appeal(number: NumberArgument, signer: SignerOptions, output: InteractiveOutput) -> None:
    """Pay all validators to score a campaign again. Keep serving your data meanwhile.

    Example: hydra-node campaign appeal 1
    """
    open_client(output, signer).campaign(number).appeal()
