"""Simplify what commands print about a job on a hosted network, whose members need not know about the contracts."""

from collections.abc import Mapping
from typing import Any

from hydra_node.cli.console.output import Output
from hydra_node.session.session import Session

_HIDDEN = {
    *("deposited_wei", "validator_fee_wei", "refunded_wei", "refundable_at", "rate_per_sample_wei", "min_stake_wei"),
    *("bond_wei", "submission_fee_wei", "opening_fee_wei", "price_wei", "window_seconds", "committee", "spec_hash"),
    "certified_state",
    *("launch", "roster", "settled_rounds", "seats", "seated", "invitations"),
}
_ACCOUNTS = {"sponsor", "account", "trainers", "named_trainers", "waiting", "expelled"}
"""The fields that hold an address, or a list of them."""


def simplify_if_hosted(session: Session, output: Output, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return a job's `fields` for printing. On a hosted network, omit fees and stakes, and replace addresses by names.

    On a public chain, and for JSON output, the fields are returned unchanged.
    """
    if output.as_json or session.host_key is None:
        return dict(fields)
    from hydra_node.networks.membership import fetch_name  # imports web3, which --help should not wait for

    shown = {name: value for name, value in fields.items() if name not in _HIDDEN}
    for name in _ACCOUNTS & shown.keys():
        if isinstance(shown[name], str):
            shown[name] = fetch_name(session, shown[name])
        elif shown[name]:
            shown[name] = [fetch_name(session, account) for account in shown[name]]
    return shown
