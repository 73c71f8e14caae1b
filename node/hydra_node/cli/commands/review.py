"""`hydra-node campaign review`: look at a campaign's submissions, and decide what its dataset holds."""

from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.cli.console.options import NumberArgument
from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client
from hydra_node.errors import InvalidOptionError
from hydra_node.roles.sponsor.campaigns.review import display
from hydra_node.roles.sponsor.campaigns.review.ledger import DROP_REASONS, ItemState, ItemVerdict
from hydra_node.roles.sponsor.campaigns.review.submissions import PAGE_ITEMS, Review, ReviewedItem, ReviewedSubmission


def review(
    number: NumberArgument,
    submission: Annotated[
        int | None, typer.Option(help="The one to show or change, by its number in the list.")
    ] = None,
    item: Annotated[list[int] | None, typer.Option(help="Change only this item. Repeatable.")] = None,
    drop: Annotated[bool | None, typer.Option("--drop/--restore", help="Leave it out, or keep it.")] = None,
    reason: Annotated[str, typer.Option(help=f"Why it is dropped: {', '.join(DROP_REASONS)}.")] = "",
    correct: Annotated[str | None, typer.Option(help="The right transcript or label of the item.")] = None,
    column: Annotated[str | None, typer.Option(help="What to correct. Default: the label or the only text.")] = None,
    doubted: Annotated[bool, typer.Option("--doubted", help="Show all items, the most doubted first.")] = False,
    state: Annotated[ItemState | None, typer.Option(help="Show only these items, and hide no content.")] = None,
    page: Annotated[int, typer.Option(min=1, help=f"Which page of {PAGE_ITEMS} rows to show.")] = 1,
    sheet: Annotated[Path | None, typer.Option(help="Write what each person gave and checked to this CSV.")] = None,
    *,
    client: Client,
    output: Output,
) -> None:
    """Review a campaign's data, also while it is open. This changes its dataset, and nobody's pay.

    Flagged items stay in the dataset unless you drop them. Items with personal data are withheld unless you restore
    them. The dashboard offers the same, and also shows photos and plays recordings.

    Example: hydra-node campaign review 1 --submission 2 --item 17 --restore
    """
    decides = drop is not None or correct is not None
    lists_items = submission is not None or doubted or state is not None
    is_one_item = len(item or ()) == 1 and drop is None
    mistakes = {
        "no submission was named; pass --submission": submission is None and decides,
        "--doubted lists the items of all submissions; remove --submission": doubted and submission is not None,
        "--item needs --drop, --restore or --correct": item and not decides,
        "--correct needs one --item, and neither --drop nor --restore": correct is not None and not is_one_item,
        "--reason needs --drop": reason and not drop,
        "--sheet covers the whole campaign; remove the other options": sheet and lists_items,
        "--column needs --correct": column and correct is None,
        "--state and --page only choose what is shown; name items with --item": decides and (state or page > 1),
    }
    for mistake in filter(mistakes.get, mistakes):
        raise InvalidOptionError(mistake)

    opened = client.campaign(number).review()
    if sheet:
        opened.write_sheet(sheet)
        output.event(
            "sheet", f"wrote {sheet}; it says who is behind each pseudonym, so keep it private", path=str(sheet)
        )
        return
    start = (page - 1) * PAGE_ITEMS
    if submission is not None and decides:
        if item and correct is not None:
            opened.correct(submission, item[0], correct, column=column)
        elif drop:
            opened.drop(submission, item or None, reason=reason or ItemVerdict.OTHER)
        else:
            opened.restore(submission, item or None)
        _show_submissions(output, opened, [opened.submission(submission)])
        return
    if not lists_items:
        _show_submissions(output, opened, opened.submissions(start=start, count=PAGE_ITEMS))
        output.note("to see the items, add --submission N or --doubted, or run: hydra-node dashboard")
        has_more = opened.totals()["submissions"] > start + PAGE_ITEMS
    else:
        items = opened.items(submission, state=state, start=start, count=PAGE_ITEMS + 1)
        rows = [_row(each, hides=state is None) for each in items[:PAGE_ITEMS]]
        output.table("items", ("submission", "item", "state", "flags", "content"), rows, "no such items")
        has_more = len(items) > PAGE_ITEMS
    if has_more:
        output.note(f"for more, pass --page {page + 1}")


def _show_submissions(output: Output, review: Review, submissions: list[ReviewedSubmission]) -> None:
    if output.as_json:
        output.event("submissions", items=[asdict(submission) for submission in submissions])
        return
    rows = [
        (
            submission.number,
            review.label_of(submission.contributor),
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


def _row(item: ReviewedItem, *, hides: bool) -> tuple[int, int, str, list[str], str]:
    content = "\n".join(f"{cell.name}: {cell.text}" for cell in display.item_cells(item))
    if content and hides and display.is_sensitive(item):
        content = f"(hidden; pass --state {item.state})"
    return item.submission, item.index, item.state, [*item.flags, *display.remarks(item)], content
