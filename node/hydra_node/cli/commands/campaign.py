"""`hydra-node campaign`: create and manage data campaigns."""

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import segno
import typer

from hydra_node.campaigns.request import CampaignRequest
from hydra_node.cli.console.options import InvitationOption, NumberArgument, read_invitation
from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client

if TYPE_CHECKING:
    from hydra_node.collection.review.submissions import Review
    from hydra_node.protocol.campaigns.invitations import CampaignInvitation

_SHOWN_PAIRS, _SHOWN_CHARACTERS = 20, 100


def create(
    request: CampaignRequest,
    *,
    wait: Annotated[bool, typer.Option(help="Wait for scoring and build the dataset.")] = True,
    client: Client,
) -> None:
    """Create a data campaign. On a public chain, this escrows its reward.

    Waits for the scores and builds a dataset from the accepted items. Once validators hold the reference set, you may
    go offline. Repeating the command resumes the same campaign.

    Example: hydra-node campaign create --prompts sentences.txt --hours 10 --language yo

    Example: hydra-node campaign create --reference clean.npz --reward 1000 --title "handwritten digits"

    Example: hydra-node campaign create --prompts questions.txt --answers-from 3 --answers-from 5
    """
    client.create_campaign(request, wait=wait)


def invite(
    number: NumberArgument,
    address: Annotated[str | None, typer.Argument(help="Address or wallet. Default: make a link.")] = None,
    *,
    count: Annotated[int | None, typer.Option(min=1, max=100, help="Make this many links. Include spares.")] = None,
    max_items: Annotated[
        int | None,
        typer.Option(min=1, help="Items that each covers. Default: an equal share, or 1/30 without --count."),
    ] = None,
    gateway: Annotated[str, typer.Option(help="URL of the public gateway that a link opens.")] = "",
    revoke: Annotated[bool, typer.Option("--revoke", help="Revoke the unused invitation with this key.")] = False,
    client: Client,
    output: Output,
) -> None:
    """Invite a contributor that you trust, by address or by link.

    An invitation sets the price of its items aside, and earns at most that, bonuses included. Its holder may submit
    several times, for the lowest fee. A link is shown only once, and serves the first account that uses it. The
    people on a host's page need none.

    Example: hydra-node campaign invite 1 --count 30 --gateway https://gateway.example.org
    """
    if revoke and (address is None or max_items or gateway):
        raise typer.BadParameter("--revoke takes only an invitation's key, as listed by `job show`")
    if count and address:
        raise typer.BadParameter("--count makes links, so it takes no address")
    campaign = client.campaign(number)
    if revoke and address is not None:
        campaign.revoke_invitation(address)
        output.event("revoked", f"revoked invitation {address}", key=address)
        return
    if count:
        invitations = campaign.invite_group(count, max_items=max_items, gateway=gateway)
    else:
        invitations = [campaign.invite(address, max_items=max_items, gateway=gateway)]
    for made in invitations:
        _show_invitation(output, made)
    if gateway.startswith("http:") and not output.as_json:
        output.note(
            "phones give this page no microphone, because it is not encrypted. To give speech, people record with "
            "their phone's own app and pick the file. To record on the page, the gateway needs HTTPS"
        )


def _show_invitation(output: Output, made: CampaignInvitation) -> None:
    output.event("invitation", f"invitation {made.key} covers {made.max_items:,} items", **asdict(made))
    if made.link and not output.as_json:
        output.note(f"give this secret link to one contributor: {made.link}")
        if made.link.startswith("http"):
            segno.make_qr(made.link).terminal(compact=True)
        else:
            output.note("append it to a gateway's URL, or save it in a file for: data submit --invitation FILE")


def pairs(
    number: NumberArgument,
    out: Annotated[Path, typer.Option(help="New .csv or .jsonl file for the pairs.")],
    *,
    count: Annotated[int | None, typer.Option(min=1, help="Default: as many as your invitation covers.")] = None,
    invitation: InvitationOption = None,
    client: Client,
    output: Output,
) -> None:
    """Download pairs of answers to judge in a spreadsheet.

    Write a, b or tie into each row's column `choice`, and any better answer into `own_answer`. Then send the file with
    `data submit`.

    Example: hydra-node campaign pairs 1 --out pairs.csv
    """
    rows = client.campaign(number).pairs(count, out=out, invitation=read_invitation(invitation))
    output.event("pairs", f"wrote {len(rows):,} pairs of answers to {out}", path=out, pairs=len(rows))
    output.note(
        f"write a, b or tie into the column choice, and run: hydra-node data submit --campaign {number} --file FILE"
    )


def review(
    number: NumberArgument,
    sheet: Annotated[Path | None, typer.Option(help="Write what each person gave and checked to this CSV.")] = None,
    *,
    client: Client,
    output: Output,
) -> None:
    """Download and list what a campaign has received, also while it is open.

    It marks the submissions whose labels or answers contradict the others. Of judged answers, it shows where groups
    disagree, and which model wins.
    To see the items, and to drop, restore or correct them, use `hydra-node dashboard`.

    Example: hydra-node campaign review 1 --sheet people.csv
    """
    from hydra_node.collection.review.display import escape_invisible
    from hydra_node.collection.status import ItemState

    opened = client.campaign(number).review()
    if sheet:
        opened.write_sheet(sheet)
        output.event("sheet", f"wrote {sheet}; it says who is behind each pseudonym, so keep it private", path=sheet)
        return
    rows = []
    submissions = opened.submissions()
    for each in submissions:
        counts = [getattr(each, state) for state in ItemState]
        rows.append(
            [each.number, opened.label_of(each.contributor), *counts, each.unchecked, escape_invisible(each.reasons)]
        )
    output.table("submissions", ("submission", "from", *ItemState, "unchecked", "reasons"), rows, "no submissions")
    for each in submissions:
        if each.contradicts and not each.is_dropped:
            text = f"submission {each.number} contradicts {each.contradicts}: {each.comparison}"
            output.event("contradiction", text, submission=each.number, contradicts=each.contradicts)
    _show_judgments(output, opened)
    output.note("to see the items, and to drop, restore or correct them, run: hydra-node dashboard")


def _show_judgments(output: Output, opened: Review) -> None:
    from hydra_node.collection.review.display import escape_invisible
    from hydra_node.datasets.judgments import prompt_text

    for account, count in opened.guessers().items():
        text = f"left out {count:,} judgments of {opened.label_of(account)}, which are no better than guesses"
        output.event("guesses", text, contributor=account, judgments=count)
    for each in opened.model_shares():
        interval = f"95% interval {each.low:.0%} to {each.high:.0%}, on {each.prompts:,} prompts"
        text = f"{escape_invisible(each.model)} has {each.share:.0%} of the wins ({interval})"
        output.event("model_share", text, **each._asdict())
    contested = opened.disagreements()
    if contested:
        prompts = {prompt_text(each.prompt) for each in contested if each.opposed_groups}
        counts = f"{len(contested):,} of {len(opened.pairs()):,} pairs, and groups on {len(prompts):,} prompts"
        output.note(f"people disagree on {counts}")
    for pair in contested[: None if output.as_json else _SHOWN_PAIRS]:
        prompt, votes = prompt_text(pair.prompt), {"all": pair.votes, **pair.votes_by_group()}
        texts = {"groups differ" if pair.opposed_groups else "people differ": prompt}
        texts |= dict(zip(("  a", "  b"), pair.answers, strict=True))
        lines = [f"{name}: {' '.join(text.split())[:_SHOWN_CHARACTERS]}" for name, text in texts.items()]
        for group, counted in votes.items():
            lines.append(
                f"  {group}: {', '.join(f'{count} for {choice}' for choice, count in sorted(counted.items()))}"
            )
        details = {"prompt": prompt, "answers": pair.answers, "groups": pair.opposed_groups}
        output.event("disagreement", "\n".join(map(escape_invisible, lines)), **details, votes=votes)


def appeal(number: NumberArgument, client: Client) -> None:
    """Pay all validators to score a campaign again. Keep serving your data meanwhile.

    Example: hydra-node campaign appeal 1
    """
    client.campaign(number).appeal()
