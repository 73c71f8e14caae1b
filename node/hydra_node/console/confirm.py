"""Confirmation prompts for actions that spend tokens or cannot be undone."""

from __future__ import annotations

import typer

from hydra_node.errors import HydraError


class NotConfirmedError(HydraError):
    """Confirmation is required, but `--yes` was not passed and no answer could be read."""


def confirm(question: str, *, yes: bool, as_json: bool) -> None:
    """Prompt for confirmation unless `yes` is set.

    Raises typer.Abort if the user declines, and NotConfirmedError if there is no answer. JSON mode never prompts.
    """
    if yes:
        return
    if as_json:
        raise NotConfirmedError(f"confirmation required: {question}", remedy="pass --yes to confirm")
    try:
        agreed = typer.confirm(question)
    except typer.Abort:
        raise NotConfirmedError("no answer to the confirmation prompt", remedy="pass --yes to confirm") from None
    if not agreed:
        raise typer.Abort
