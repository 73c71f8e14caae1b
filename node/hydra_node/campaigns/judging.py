"""Open a campaign in which people judge pairs of answers. Start at `open_judging`.

Nothing that is published tells which model has written an answer. The order of a pair's answers, and that of the
pairs, follow from hashes of their texts. The models' names go only into the record of the sponsor's own collection.
"""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import msgspec

from hydra_node.campaigns import answer_pairs, create, data_sources, rounds
from hydra_node.campaigns.answer_pairs import Answerer, PairToJudge
from hydra_node.campaigns.control_pairs import control_pairs
from hydra_node.campaigns.prompts import require_size
from hydra_node.campaigns.request import CampaignRequest
from hydra_node.campaigns.reviews import Reviews
from hydra_node.collection.entries import AnswerModels
from hydra_node.datasets import items, judgments
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.judgments import ANSWER_A, ANSWER_B, POSTED, PROMPT
from hydra_node.datasets.lineage import Lineage
from hydra_node.escrow.idempotency import request_key, resume_opening
from hydra_node.events import Busy, Listener
from hydra_node.ipfs.blocks import Blocks
from hydra_node.protocol.campaigns import wording
from hydra_node.protocol.campaigns.agreement import ADVISED_JUDGMENTS, JUDGES_PER_PAIR
from hydra_node.protocol.campaigns.documents import download_policy, policy_source
from hydra_node.protocol.campaigns.policy import MIN_ITEMS
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.session.session import Session
from hydra_node.system import filesystem
from hydra_node.system.terminal import pluralize

_UNOPENED_FOLDER = "unopened"
"""The folder of a Hydra home that keeps a request's pairs until its campaign has them, so no model answers twice."""
_MAX_TEXT_BYTES = 100_000
_CHOICE_BYTES = 100  # what a usual judgment adds to its pair


def open_judging(session: Session, request: CampaignRequest, answer: Answerer, *, wait: bool) -> int:
    """Open a campaign for a request that `is_judging`, and return its ID. `create.open_campaign` says the rest.

    `answer` lets a model answer prompts.
    """
    # 1. If an equal request has opened a campaign, follow that one.
    client, source = session.signer, data_sources.resolve(session, request.pairs or request.prompts)
    named = {"pairs" if request.pairs else "prompts": source}
    key = request_key(request, client.currency, "pairs", "prompts", "answers_from", **named)
    saved = session.config.home / _UNOPENED_FOLDER / f"{key}.json"
    if resumed := resume_opening(session, key):
        return create.open_and_follow(session, partial(_record_models, session, saved, resumed), wait=wait)

    # 2. Read or write the answers.
    session.report(Busy("reading the prompts"))
    if request.pairs:
        pairs = answer_pairs.read_pairs(session, request, source)
    elif saved.exists():
        session.note("using the answers that were written for this request before")
        pairs = _load(saved)
    else:
        pairs = answer_pairs.write_pairs(session, request, source, answer)
    if controls := control_pairs(pairs):
        session.note(
            f"one model's answers are nearly always longer, so judges also get {pluralize(len(controls), 'pair')} with "
            "an answer to another prompt; those show who reads, and count for neither model"
        )
    prompts = _post(session, request, [*pairs, *controls])
    filesystem.private_directory(saved.parent)
    filesystem.write_private(saved, msgspec.json.encode(pairs))

    # 3. Choose the limits and the price, and ask the sponsor.
    policy = create.first_policy(session, request, prompts.view, Lineage(), wording.JUDGING_TITLE)
    wanted = request.items or max(JUDGES_PER_PAIR * len(prompts), MIN_ITEMS)
    item_bytes = sum(map(len, prompts.posted)) / len(prompts) + _CHOICE_BYTES
    inputs = create.CampaignInputs(policy, (), prompts, wanted, item_bytes)
    planned = create.plan_campaign(session, request, inputs, session.note)
    _advise(session, len(prompts), wanted)
    create.confirm(session, planned)

    # 4. Publish the pairs, escrow the reward, and follow the campaign.
    def publish(ipfs: Blocks, report: Listener) -> int:
        return _record_models(session, saved, create.publish_planned(session, planned, key, ipfs, report), ipfs, report)

    return create.open_and_follow(session, publish, wait=wait)


def _load(saved: Path) -> list[PairToJudge]:
    return msgspec.json.decode(filesystem.read_shared(saved), type=list[PairToJudge])


def _to_cells(pairs: Sequence[PairToJudge]) -> list[dict[str, object]]:
    """Return pairs as they are posted. If any prompt is a conversation, all are."""
    has_chats = any(isinstance(each.prompt, list) for each in pairs)
    return [
        judgments.blind_pair(judgments.as_messages(prompt) if has_chats else prompt, *answers)
        for prompt, answers, _ in pairs
    ]


def _post(session: Session, request: CampaignRequest, pairs: Sequence[PairToJudge]) -> Prompts:
    """Return the distinct pairs as a campaign's prompts, with columns that fit them."""
    distinct = {judgments.pair_key(each): each for each in _to_cells(pairs)}.values()
    if len(distinct) < len(pairs):
        session.note(f"left out {pluralize(len(pairs) - len(distinct), 'repeated pair')}")
    rows = [each for each in distinct if max(_size(each[name]) for name in POSTED) <= _MAX_TEXT_BYTES]
    if len(rows) < len(distinct):
        session.note(f"left out {pluralize(len(distinct) - len(rows), 'pair')} with a text that is too long to read")
    if not rows:
        raise InvalidDataError("no pair of answers is left to judge", remedy="use other prompts or answers")
    columns = judgments.judging_columns(
        "messages" if isinstance(rows[0][PROMPT], list) else "text",
        max(1, *(_size(each[PROMPT]) for each in rows)),
        max(_size(each[name]) for each in rows for name in (ANSWER_A, ANSWER_B)),
        request.judge_groups(),
        is_sealed=session.host_key is None,
    )
    posted = tuple(sorted((items.encode(columns[: len(POSTED)], each) for each in rows), key=items.item_hash))
    require_size("the campaign", posted)
    return Prompts(RowView(columns), POSTED, posted)


def _size(cell: object) -> int:
    return len(cell.encode() if isinstance(cell, str) else msgspec.json.encode(cell))


def _advise(session: Session, pairs: int, wanted: int) -> None:
    session.note(f"{pluralize(pairs, 'pair')} of answers, each for about {wanted / pairs:.2g} judges")
    session.note(
        f"a judge is paid for agreeing with others, so find at least {JUDGES_PER_PAIR} people, and ask each for "
        f"{ADVISED_JUDGMENTS} pairs or more"
    )
    if pairs < ADVISED_JUDGMENTS:
        session.note("WARNING: with so few pairs, care cannot be told from luck, and honest judges may earn little")
    if session.host_key is None:
        session.note("you can review the judgments once the campaign has closed; until then only validators get them")


def _record_models(session: Session, saved: Path, number: int, ipfs: Blocks, _report: Listener) -> int:
    """Move the names of the models from the `saved` pairs into the collection of a campaign, and return its ID."""
    pairs = _load(saved) if saved.exists() else []
    models: dict[str, tuple[str, str]] = {}
    for pair, cells in zip(pairs, _to_cells(pairs), strict=True):
        if pair.models:
            first, second = pair.models
            is_in_order = cells[ANSWER_A] == pair.answers[0]
            models.setdefault(judgments.pair_key(cells).hex(), (first, second) if is_in_order else (second, first))
    if models:
        client = session.signer
        client.history.refresh()
        reviews = Reviews.of(session.config.home, client)
        policy = download_policy(ipfs, *policy_source(client.history, number))
        is_bought = not reviews.is_own_host
        collection = rounds.open_collection(reviews.folder, client, ipfs, number, policy, is_bought=is_bought)
        collection.record(lambda state: [] if state.answer_models else [AnswerModels(pairs=models)])
    filesystem.remove(saved)
    return number
