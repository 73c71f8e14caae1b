"""Lying about audits on purpose, so that tests and development networks can show that it does not pay."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from hydra_node.chain.rewards.tree import Reward, RewardTree
from hydra_validator.audit.settlement import Settlement

BELIEVE = "believe-trainers"
"""Recomputes nothing, and calls all work true."""
FALSE_VERDICT = "false-verdict"
SIGN_ANYTHING = "sign-anything"


def false_verdict(true: Settlement, me: str) -> Settlement:
    """Every trainer is a cheat, and what they had earned is the auditor's."""
    mine = Reward(me.lower(), true.tree.total, bytes(32))
    trainers = tuple(str(entry["account"]) for entry in true.document["trainers"])
    return _changed(true, RewardTree(true.tree.job_id, [mine]), trainers, last=true.last)


def copied(true: Settlement, document: Any) -> Settlement:
    """What the document behind somebody else's attestation says, whatever that is."""
    rewards = [Reward(leaf["account"], int(leaf["cumulative"]), leaf["evidence"]) for leaf in document["leaves"]]
    return _changed(true, RewardTree(true.tree.job_id, rewards), tuple(document["cheats"]), last=document["last"])


def _changed(true: Settlement, tree: RewardTree, cheats: tuple[str, ...], *, last: bool) -> Settlement:
    shown = {"cheats": list(cheats), "leaves": tree.leaves(), "total": str(tree.total), "last": last}
    return replace(true, tree=tree, cheats=cheats, last=last, document={**true.document, **shown})
