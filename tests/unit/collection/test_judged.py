"""What a collection makes of judgments: preference pairs, disagreements, and each model's share of the wins."""

import hashlib
from types import SimpleNamespace

import pyarrow.parquet as pq
import pytest

from harness.judging import VIEW, Judge, account_of, collect, longer_of
from hydra_node.campaigns.snapshots import CampaignFailedError, store_preferences
from hydra_node.collection.entries import AnswerModels, AuthorsIgnored
from hydra_node.collection.folder import Collections
from hydra_node.collection.index import final_index
from hydra_node.collection.review.submissions import Review
from hydra_node.collection.selection import select_items
from hydra_node.datasets import exporting, items, judgments
from hydra_node.datasets.campaign_manifest import Manifest
from hydra_node.datasets.judgments import Choice
from hydra_node.datasets.sharded import open_dataset
from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.storage.withdrawals import apply_withdrawals
from tests.support.ipfs.datasets import create
from tests.support.judging import posted, right_choice

PAIRS = posted(40)


def judge(choose=right_choice, pairs=PAIRS, group=None):
    return Judge("any", [(pair, choose(pair)) for pair in pairs], group)


def review_of(collection):
    return Review(final_index(collection))


def dataset_of(collection, folder):
    ipfs, index, notes = StoreClient(BlockStore(folder / "store")), final_index(collection), []
    empty = Manifest(columns=VIEW.columns, license="CC0-1.0", network="x", rule="", entries=())
    cid = store_preferences(SimpleNamespace(ipfs=ipfs), index, *select_items(index, empty), notes.append)
    return open_dataset(ipfs, cid), ipfs, " ".join(each.message for each in notes)


def chosen(data):
    return [row["chosen"][0]["content"] for row in data]


def write(collection, number, text):
    found = [items.encode(VIEW.columns, PAIRS[0] | {"choice": right_choice(PAIRS[0]), "own_answer": text})]
    payload, commitment = str(unixfs.cid_of(items.pack(found))), hashlib.sha256(text.encode()).digest()
    return collection.receive(found, account_of(number), payload, commitment)


def test_guesses_are_left_out_before_any_score_and_the_download_has_the_columns_of_trl(tmp_path):
    collection = collect(tmp_path, [judge(), judge(), *[judge(longer_of)] * 3])
    data, _, notes = dataset_of(collection, tmp_path)
    assert len(data) == 40 and all(each.startswith("It is") for each in chosen(data))
    assert "120 that are no better than guesses" in notes
    assert review_of(collection).guessers() == {account_of(number): 40 for number in (2, 3, 4)}

    exporting.export_parquet(data, tmp_path / "pairs.parquet")
    first = pq.read_table(tmp_path / "pairs.parquet").to_pylist()[0]
    assert first["prompt"] == [{"role": "user", "content": "0 and 0?"}]
    assert [first[name][0]["role"] for name in ("chosen", "rejected")] == ["assistant", "assistant"]
    assert (first["agreement"], first["support"]) == ("unanimous", 1)


def test_a_last_judge_cannot_turn_the_others_votes_around_by_exchanging_the_answers(tmp_path):
    votes = [
        (pair | {"answer_a": pair["answer_b"], "answer_b": pair["answer_a"]}, right_choice(pair)) for pair in PAIRS
    ]
    data, _, _ = dataset_of(collect(tmp_path, [judge(), judge(), Judge("any", votes)]), tmp_path)
    assert len(data) == 40 and all(each.startswith("It is") for each in chosen(data))


def test_ties_and_even_splits_are_counted_and_give_no_row(tmp_path):
    votes = [(Choice.TIE, Choice.A), (Choice.TIE, Choice.B)]
    collection = collect(tmp_path, [Judge("any", list(zip(PAIRS, each, strict=False))) for each in votes])
    with pytest.raises(CampaignFailedError, match="1 judged a tie, 1 with evenly split votes"):
        dataset_of(collection, tmp_path)


def test_the_review_shows_the_prompts_on_which_a_group_is_outvoted(tmp_path):
    def own_view(pair):
        return right_choice(pair).opposite if pair in PAIRS[5:9] else right_choice(pair)

    def one_slip(pair):
        return right_choice(pair).opposite if pair is PAIRS[0] else right_choice(pair)

    judges = [judge(one_slip), judge(), judge(), judge(own_view, group="hills"), judge(own_view, group="hills")]
    collection = collect(tmp_path, judges)
    *opposed, slip = review_of(collection).disagreements()
    assert [each.prompt for each in opposed] == [each["prompt"] for each in PAIRS[5:9]]
    assert {each.opposed_groups for each in opposed} == {("group: hills",)}
    assert (slip.prompt, slip.opposed_groups) == (PAIRS[0]["prompt"], ())
    assert review_of(collection).disagreements({account_of(0): "class 2"})[0].opposed_groups == ("class 2",)
    data, *_ = dataset_of(collection, tmp_path)
    assert [data.columns[3].names[row["agreement"]] for row in data].count("groups differ") == 4


def test_a_written_answer_passes_the_gate_and_can_be_corrected_and_withdrawn(tmp_path):
    collection = collect(tmp_path, [judge(pairs=PAIRS[:1])])
    written = write(collection, 5, "Zero, of course")
    write(collection, 6, "Ask ada.lovelace@gmail.com")
    write(collection, 7, PAIRS[0]["answer_a"])
    data, ipfs, notes = dataset_of(collection, tmp_path)
    assert chosen(data)[1:] == ["Zero, of course"] and "1 withheld as" in notes
    assert data.take([1])[0]["rejected"][0]["content"].startswith("It is")

    review = review_of(collection)
    number = review.submissions()[1].number
    with pytest.raises(HydraError, match="name a column that can be corrected"):
        review.correct(number, 0, "tie", column="choice")
    review.correct(number, 0, "Zero")
    corrected, *_ = dataset_of(collection, tmp_path)
    assert chosen(corrected)[1:] == ["Zero"]

    collection.close()
    collection.withdraw([written.number])
    current = apply_withdrawals(ipfs, corrected.cid, None, lambda _: None, Collections(tmp_path))
    rebuilt, *_ = dataset_of(collection, tmp_path)
    assert chosen(open_dataset(ipfs, Cid.parse(current.cid))) == chosen(rebuilt) == chosen(data)[:1]
    assert current.identity == rebuilt.selection, "or a withdrawal would make a repeated request pay again"


def test_the_votes_of_removed_people_do_not_count(tmp_path):
    collection = collect(tmp_path, [judge(pairs=PAIRS[:1]), judge(pairs=PAIRS[:1])])
    assert len(review_of(collection).pairs()[0].judgments) == 2
    collection.record(lambda _: [AuthorsIgnored(accounts=(account_of(0),))])
    assert len(review_of(collection).pairs()[0].judgments) == 1


def test_a_models_share_counts_prompts_and_not_votes(tmp_path):
    collection = collect(tmp_path, [judge()] * 5)
    assert review_of(collection).model_shares() == []
    models = {}
    for number, pair in enumerate(PAIRS):
        is_first_new = (right_choice(pair) is Choice.A) == (number < 30)
        models[judgments.pair_key(pair).hex()] = ("new", "old") if is_first_new else ("old", "new")
    collection.record(lambda _: [AnswerModels(pairs=models)])
    new, old = review_of(collection).model_shares()
    assert (new.model, new.share, new.prompts, old.share) == ("new", 0.75, 40, 0.25)
    assert (new.low, new.high) == pytest.approx((0.598, 0.858), abs=1e-3)  # Wilson's interval for 30 of 40


def test_a_download_for_excel_is_read_back_as_the_same_pairs(tmp_path):
    data, _, _ = dataset_of(collect(tmp_path, [judge(), judge()]), tmp_path)
    exporting.export_csv(data, tmp_path / "pairs.csv")
    assert "0 and 0?,It is" in (tmp_path / "pairs.csv").read_text(encoding="utf-8")
    assert chosen(create(tmp_path / "pairs.csv")[0]) == chosen(data)
