"""The published report of a campaign as a summary for programs and as one HTML page for people."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from html import escape
from typing import Any

from hydra_node.chain.amounts import format_hydra
from hydra_validator.scoring.report import Report
from hydra_validator.scoring.rule import BUCKETS

_STEP = 8  # buckets in one bar
_STYLE = (
    "body{font:15px/1.5 system-ui,sans-serif;max-width:60rem;margin:2rem auto;padding:0 1rem;color:#222}"
    "table{border-collapse:collapse;width:100%}td,th{padding:.2rem .6rem;text-align:left;border-bottom:1px solid #ddd}"
    "td.n{text-align:right}.bar{background:#2a6f97;height:.8rem}"
)


def summary(report: Report) -> dict[str, Any]:
    """Reasons, score distribution, and by class: its share of the reference and of the accepted items, and how much
    of what was submitted was accepted. `acceptance_gap` is the widest difference between two classes."""
    reasons = Counter(report.reasons[reason] or "accepted" for entry in report.submissions for reason in entry.reasons)
    buckets = [bucket for entry in report.submissions for bucket in entry.buckets if bucket]
    known, accepted = (sum(getattr(group, name) for group in report.groups) for name in ("reference", "accepted"))
    groups = [
        {
            "class": group.label,
            "reference_share": round(group.reference / max(1, known), 4),
            "accepted_share": round(group.accepted / max(1, accepted), 4),
            "acceptance": round(group.accepted / group.submitted, 4) if group.submitted else None,
        }
        for group in report.groups
    ]
    rates = [group["acceptance"] for group in groups if group["acceptance"] is not None]
    return {
        "campaign": report.job,
        "rule": report.rule,
        "items": dict(reasons.most_common()),
        "scores": {
            f"{low}-{low + _STEP - 1}": sum(low <= bucket < low + _STEP for bucket in buckets)
            for low in range(1, BUCKETS + 1, _STEP)
        },
        "groups": groups,
        "acceptance_gap": round(max(rates) - min(rates), 4) if rates else None,
        "submissions": [
            {
                "submission": entry.id,
                "contributor": entry.contributor,
                "items": len(entry.buckets),
                "accepted": sum(bucket > 0 for bucket in entry.buckets),
                "amount_wei": int(entry.amount),
                "fault": entry.fault,
            }
            for entry in report.submissions
        ],
    }


def page(title: str, facts: Mapping[str, Any]) -> str:
    """One self-contained page of a `summary`."""
    groups = [
        (g["class"], *(_percent(g[name]) for name in ("reference_share", "accepted_share", "acceptance")))
        for g in facts["groups"]
    ]
    submissions = [
        (s["submission"], s["contributor"], s["items"], s["accepted"], format_hydra(s["amount_wei"]), s["fault"])
        for s in facts["submissions"]
    ]
    body = "".join(
        [
            f"<h1>{escape(title)}</h1><p>Campaign {facts['campaign']}, rule {escape(facts['rule'])}</p>",
            "<h2>What became of the items</h2>" + _bars(facts["items"]),
            "<h2>Scores of accepted items</h2>" + _bars(facts["scores"]),
            f"<h2>Classes</h2><p>Widest gap in acceptance: {_percent(facts['acceptance_gap'])}</p>",
            _table(("class", "of the reference", "of the accepted", "accepted of its submitted"), groups),
            "<h2>Submissions</h2>",
            _table(("number", "contributor", "items", "accepted", "reward", "fault"), submissions),
        ]
    )
    head = f'<meta charset="utf-8"><title>{escape(title)}</title><style>{_STYLE}</style>'
    return f'<!doctype html><html lang="en"><head>{head}</head><body>{body}</body></html>\n'


def _percent(share: float | None) -> str:
    return "" if share is None else f"{share:.1%}"


def _bars(counts: Mapping[str, int]) -> str:
    most = max(counts.values(), default=0) or 1
    rows = "".join(
        f'<tr><td>{escape(name)}</td><td class="n">{count}</td>'
        f'<td style="width:60%"><div class="bar" style="width:{100 * count / most:.1f}%"></div></td></tr>'
        for name, count in counts.items()
    )
    return f"<table>{rows}</table>"


def _table(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    head = "".join(f"<th>{escape(column)}</th>" for column in columns)
    lines = "".join("<tr>" + "".join(f"<td>{escape(str(cell))}</td>" for cell in row) + "</tr>" for row in rows)
    return f"<table><tr>{head}</tr>{lines}</table>"
