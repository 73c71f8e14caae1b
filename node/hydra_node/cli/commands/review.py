"""`hydra-node campaign review`: look at a finished campaign's lots, and decide what its dataset holds."""

from dataclasses import asdict
from typing import Annotated

import typer

from hydra_node.cli.console.client_options import NodeOptions, open_client
from hydra_node.cli.console.options import NumberArgument
from hydra_node.cli.console.output import Output
from hydra_node.errors import InvalidOptionError
from hydra_node.roles.sponsor.review import display
from hydra_node.roles.sponsor.review.lots import PAGE_ITEMS, ItemState, Lot, LotItem


def review(
    number: NumberArgument,
    lot: Annotated[int | None, typer.Option(help="Show or change this lot. Default: list the lots.")] = None,
    item: Annotated[list[int] | None, typer.Option(help="Drop or restore only this item. Repeatable.")] = None,
    drop: Annotated[bool | None, typer.Option("--drop/--restore", help="Leave it out, or put it back.")] = None,
    invite: Annotated[
        bool | None, typer.Option("--invite/--uninvite", help="Invite its contributor to your next campaign.")
    ] = None,
    state: Annotated[ItemState | None, typer.Option(help="Show only these items, and hide no content.")] = None,
    page: Annotated[int, typer.Option(min=1, help=f"Which page of {PAGE_ITEMS} items to show.")] = 1,
    *,
    node: NodeOptions,
    output: Output,
) -> None:
    """Review the data of a finished campaign. This changes its dataset, and nobody's pay.

    A lot is one submission. Flagged items stay out of the dataset until you restore them with --item.
    The dashboard offers the same, and shows photos.

    Example: hydra-node campaign review 1 --lot 2 --item 17 --restore
    """
    decides = drop is not None or invite is not None
    filters = state is not None or page > 1
    if lot is None and (decides or filters):
        raise InvalidOptionError("no lot was named", remedy="pass --lot")
    if item and drop is None:
        raise InvalidOptionError("--item needs --drop or --restore")
    if decides and filters:
        raise InvalidOptionError("--state and --page only choose what is shown", remedy="name items with --item")

    opened = open_client(output, node).campaign(number).review()
    if lot is None:
        _show_lots(output, opened.lots())
        output.note("to see the items, add --lot N, or run: hydra-node dashboard")
    elif decides:
        if drop is not None:
            decide = opened.drop if drop else opened.restore
            decide(lot, item or None)
        if invite is not None:
            mark = opened.invite if invite else opened.uninvite
            mark(lot)
        _show_lots(output, opened.lots())
    else:
        items = opened.items(lot, state=state, start=(page - 1) * PAGE_ITEMS, count=PAGE_ITEMS + 1)
        rows = [_row(each, hides=state is None) for each in items[:PAGE_ITEMS]]
        output.table("items", ("item", "state", "flags", "content"), rows, "no such items")
        if len(items) > PAGE_ITEMS:
            output.note(f"for more, pass --page {page + 1}")


def _show_lots(output: Output, lots: list[Lot]) -> None:
    if output.as_json:
        output.event("lots", items=[asdict(lot) for lot in lots])
        return
    rows = [
        (lot.number, lot.contributor, lot.kept, lot.flagged, lot.dropped, lot.rejected, _notes(lot)) for lot in lots
    ]
    output.table("lots", ("lot", "from", *ItemState, "notes"), rows, "no lots")


def _notes(lot: Lot) -> str:
    applies = {
        "invited": lot.was_invited,
        "will be invited": lot.invite_next,
        f"{lot.unchecked:,} unchecked": lot.unchecked > 0,
        display.visible(lot.reasons): lot.reasons != "",
    }
    return ", ".join(note for note in applies if applies[note])


def _row(item: LotItem, *, hides: bool) -> tuple[int, str, list[str], str]:
    content = "\n".join(f"{cell.name}: {cell.text}" for cell in display.cells(item.row or {}))
    if content and hides and display.is_sensitive(item):
        content = f"(hidden; pass --state {item.state})"
    flags = [display.visible(flag) for flag in (*item.flags, item.reason) if flag]
    return item.index, item.state, flags, content
