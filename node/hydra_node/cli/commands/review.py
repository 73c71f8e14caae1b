"""`hydra-node campaign review`: look at a finished campaign's submissions, and decide what its dataset holds."""

from dataclasses import asdict
from typing import Annotated

import typer

from hydra_node.cli.console.options import NumberArgument
from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client
from hydra_node.errors import InvalidOptionError
from hydra_node.roles.sponsor.campaigns.review import display
from hydra_node.roles.sponsor.campaigns.review.submissions import (
    PAGE_ITEMS,
    ItemState,
    ReviewedItem,
    ReviewedSubmission,
)


def review(
    number: NumberArgument,
    submission: Annotated[
        int | None, typer.Option(help="The one to show or change, by its number in the list.")
    ] = None,
    item: Annotated[list[int] | None, typer.Option(help="Drop or restore only this item. Repeatable.")] = None,
    drop: Annotated[bool | None, typer.Option("--drop/--restore", help="Leave it out, or keep it.")] = None,
    state: Annotated[ItemState | None, typer.Option(help="Show only these items, and hide no content.")] = None,
    page: Annotated[int, typer.Option(min=1, help=f"Which page of {PAGE_ITEMS} items to show.")] = 1,
    *,
    client: Client,
    output: Output,
) -> None:
    """Review the data of a finished campaign. This changes its dataset, and nobody's pay.

    Flagged items stay in the dataset unless you drop them. Items with personal data are withheld unless you restore
    them. The dashboard offers the same, and also shows photos and plays recordings.

    Example: hydra-node campaign review 1 --submission 2 --item 17 --restore
    """
    decides = drop is not None
    filters = state is not None or page > 1
    if submission is None and (decides or filters):
        raise InvalidOptionError("no submission was named", remedy="pass --submission")
    if item and drop is None:
        raise InvalidOptionError("--item needs --drop or --restore")
    if decides and filters:
        raise InvalidOptionError("--state and --page only choose what is shown", remedy="name items with --item")

    opened = client.campaign(number).review()
    if submission is None:
        _show_submissions(output, opened.submissions())
        output.note("to see the items, add --submission N, or run: hydra-node dashboard")
    elif decides:
        decide = opened.drop if drop else opened.restore
        decide(submission, item or None)
        _show_submissions(output, opened.submissions())
    else:
        items = opened.items(submission, state=state, start=(page - 1) * PAGE_ITEMS, count=PAGE_ITEMS + 1)
        rows = [_row(each, hides=state is None) for each in items[:PAGE_ITEMS]]
        output.table("items", ("item", "state", "flags", "content"), rows, "no such items")
        if len(items) > PAGE_ITEMS:
            output.note(f"for more, pass --page {page + 1}")


def _show_submissions(output: Output, submissions: list[ReviewedSubmission]) -> None:
    if output.as_json:
        output.event("submissions", items=[asdict(submission) for submission in submissions])
        return
    rows = [
        (
            submission.number,
            submission.contributor,
            submission.kept,
            submission.flagged,
            submission.withheld,
            submission.dropped,
            submission.rejected,
            _notes(submission),
        )
        for submission in submissions
    ]
    output.table("submissions", ("submission", "from", *ItemState, "notes"), rows, "no submissions")


def _notes(submission: ReviewedSubmission) -> str:
    applies = {
        "invited": submission.was_invited,
        f"{submission.unchecked:,} unchecked": submission.unchecked > 0,
        display.visible(submission.reasons): submission.reasons != "",
    }
    return ", ".join(note for note in applies if applies[note])


def _row(item: ReviewedItem, *, hides: bool) -> tuple[int, str, list[str], str]:
    content = "\n".join(f"{cell.name}: {cell.text}" for cell in display.cells(item.row or {}))
    if content and hides and display.is_sensitive(item):
        content = f"(hidden; pass --state {item.state})"
    flags = [display.visible(flag) for flag in (*item.flags, item.reason) if flag]
    return item.index, item.state, flags, content
