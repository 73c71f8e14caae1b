"""Compute a round's cumulative rewards and bans. Deterministic, so that honest validators attest the same outcome."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from hydra_node.chain.rewards.tree import Reward, RewardTree
from hydra_node.datasets import merkle
from hydra_node.storage.ipld import dag
from hydra_validator.rewards import split

MAX_CHEATS = 32  # of one attestation, as in the contract; more wait for the next round
# These keep the document within one block.
MAX_UNDRAWN = 20_000
MAX_MISSING = 10_000


@dataclass(frozen=True, slots=True)
class Terms:
    """The terms that determine rewards. Amounts are in wei."""

    chain_id: int
    job_id: int
    rate_per_sample: int
    audit_fee: int
    reserved: int = 0  # the pay for all of the job's samples, which fees may not use


@dataclass(frozen=True, slots=True)
class Work:
    """A trainer's audited work.

    `credited` and `pending` count the accepted samples of closed and open pay periods by step, and `unpaid` all others
    by reason. `offence` describes proven cheating. `undrawn` lists the record IDs of deletable contributions.
    """

    wallet: str
    peer: str
    credited: Mapping[int, int]
    counts: Mapping[str, int]  # contributions by verdict
    offence: str = ""
    pending: Mapping[int, int] = field(default_factory=dict)
    unpaid: Mapping[str, int] = field(default_factory=dict)
    undrawn: Sequence[int] = ()
    left_out: Mapping[str, int] = field(default_factory=dict)  # in how many steps, by leader

    @property
    def samples(self) -> int:
        return sum(self.credited.values())


@dataclass(frozen=True, slots=True)
class Settlement:
    """The outcome that a validator attests, and its document."""

    round_number: int
    tree: RewardTree
    cheats: tuple[str, ...]
    last: bool
    document: dict[str, Any]


def settle(
    terms: Terms,
    round_number: int,
    work: Sequence[Work],
    auditors: Sequence[Collection[str]],
    *,
    previous: Mapping[str, int],
    cap: int,
    banned: Collection[str],
    last: bool,
    covered: int,
    missing: Sequence[bytes] = (),
) -> Settlement:
    """Settle round `round_number`.

    Cumulative rewards never decrease. A cheater keeps what was already settled and earns nothing more. Fees are
    reduced first if funds are short, then all new rewards in proportion.

    Args:
        auditors: The validators that earn each round's fee.
        previous: Cumulative rewards of the previous round, in wei by account.
        cap: The job's total funds, in wei.
        banned: Wallets that are already banned on chain.
        last: Whether this round ends the job, which closes all pay periods.
        covered: Number of replayed steps.
        missing: Digests of the evidence that could not be fetched.
    """
    out = {wallet.lower() for wallet in banned}
    cheats = out | {entry.wallet.lower() for entry in work if entry.offence}
    work = sorted(work, key=lambda entry: entry.wallet.lower())
    if last:
        work = [replace(entry, credited={**entry.credited, **entry.pending}, pending={}) for entry in work]
    earned: dict[str, int] = {}
    reasons: dict[str, list[bytes]] = {}

    def earn(who: str, amount: int, reason: list[str | int]) -> None:
        if who not in cheats:
            earned[who] = earned.get(who, 0) + amount
            reasons.setdefault(who, []).append(dag.encode(list(reason)))

    for entry in work:
        for step, samples in sorted(entry.credited.items()):
            earn(entry.wallet.lower(), samples * terms.rate_per_sample, ["samples", step, samples])
    budget = max(0, cap - terms.reserved)
    for number, paid in enumerate(auditors):
        fee = min(terms.audit_fee, budget // max(1, len(paid)))
        budget -= fee * len(paid)
        for auditor in paid if fee else ():
            earn(auditor.lower(), fee, ["audit", number, str(fee)])
    amounts = _affordable(earned, previous, cap)
    tree = RewardTree(
        terms.job_id, [Reward(who, amount, merkle.root(reasons.get(who, []))) for who, amount in amounts.items()]
    )
    fresh = sorted(cheats - out)[:MAX_CHEATS]
    document = {
        "version": 1,
        "kind": "training",
        "chain": terms.chain_id,
        "job": terms.job_id,
        "round": round_number,
        "steps": covered,
        "last": last,
        "rate": str(terms.rate_per_sample),
        "fee": str(terms.audit_fee),
        "trainers": [_statement(entry, cheats, amounts, terms, MAX_UNDRAWN // len(work)) for entry in work],
        "auditors": dict(Counter(who.lower() for each in auditors for who in each)),
        "missing": list(missing[:MAX_MISSING]),
        "cheats": fresh,
        "leaves": tree.leaves(),
        "total": str(tree.total),
    }
    return Settlement(round_number, tree, tuple(fresh), last, document)


def _affordable(earned: Mapping[str, int], previous: Mapping[str, int], cap: int) -> dict[str, int]:
    """Return cumulative rewards that are at least the previous ones and total at most `cap`."""
    accounts = sorted({*earned, *previous})
    rises = [max(0, earned.get(who, 0) - previous.get(who, 0)) for who in accounts]
    left = max(0, cap - sum(previous.values()))
    if sum(rises) > left:
        rises = split(left, rises)
    return {who: previous.get(who, 0) + rise for who, rise in zip(accounts, rises, strict=True)}


def _statement(
    entry: Work, cheats: Collection[str], amounts: Mapping[str, int], terms: Terms, max_undrawn: int
) -> dict[str, Any]:
    account = entry.wallet.lower()
    unpaid = Counter({**entry.unpaid, "pending": sum(entry.pending.values())})
    samples = entry.samples + unpaid.total()
    paid = amounts.get(account, 0) // terms.rate_per_sample if terms.rate_per_sample else entry.samples
    paid = min(paid, samples if account in cheats else entry.samples)
    unpaid["unfunded"] = entry.samples - paid
    return {
        "account": account,
        "peer": entry.peer,
        "cheat": account in cheats,
        "offence": entry.offence,
        "samples": samples,
        "samples_paid": paid,
        "unpaid": {"banned": samples - paid} if account in cheats else dict(+unpaid),
        "undrawn": list(entry.undrawn)[-max_undrawn:],
        "verdicts": dict(entry.counts),
        "left_out": dict(entry.left_out),
    }
