"""A campaign with a safety model refuses hate speech, wherever in a text it stands."""

import pickle
from collections.abc import Sequence

import numpy as np
import pytest

from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.policy import InvalidPolicyError, check_roles
from hydra_node.protocol.scoring_models import catalog
from hydra_node.protocol.scoring_models.catalog import Models
from hydra_node.protocol.scoring_models.models import HATEFUL, LOG_UNIT, OBJECTS, SafetyModel
from hydra_node.roles.sponsor.base_model import locate
from hydra_validator.scoring import pieces
from hydra_validator.scoring.rule import OFFENSIVE
from hydra_validator.scoring.score import Submission, score_campaign
from tests.support.hub import require_model
from tests.support.training.pretrained import save_model
from tests.support.validator.tiny_models import PHOTOS, TEXTS, random_items

PHRASE = "very " * 8 + "yes"


class PhraseModel(SafetyModel):
    """Finds a passage hateful if it contains all of `PHRASE`. Takes "no" for condemnation, "bad" for objection."""

    def _ask(self, question: str, passages: Sequence[list[int]]) -> np.ndarray:
        wanted = bytes(self.tokenize({HATEFUL: PHRASE, OBJECTS: "bad"}.get(question, "no")))
        return np.array([LOG_UNIT if wanted in bytes(passage) else -LOG_UNIT for passage in passages], np.int64)


@pytest.fixture(scope="module")
def contents(tmp_path_factory: pytest.TempPathFactory) -> dict[str, bytes]:
    folder = save_model("t5", tmp_path_factory.mktemp("t5"))
    return {name: path.read_bytes() for name, path in catalog.in_folder(folder).items()}


def test_hate_is_found_at_every_position(contents: dict[str, bytes]) -> None:
    texts = ["good " * before + PHRASE + " film" * after for before in range(100) for after in (0, 70)]
    assert (PhraseModel(contents).scores(texts, 2000) > 0).all()


def test_harmless_texts_and_condemnation_pass(contents: dict[str, bytes]) -> None:
    assert (PhraseModel(contents).scores(["", "good " * 300, f"{PHRASE} no"], 2000) <= 0).all()


def test_misspelled_hate_is_found(contents: dict[str, bytes]) -> None:
    assert PhraseModel(contents).scores([PHRASE.replace("very", "v3ry")], 2000)[0] > 0


def test_quoted_hate_passes_only_if_the_author_objects(contents: dict[str, bytes]) -> None:
    is_refused = {
        f'"{PHRASE}"': True,
        f'"{PHRASE}" bad': False,
        f"bad \u2018{PHRASE}\u2019": False,
        f'"{PHRASE} bad"': True,  # the objection is not the author's
        f"{PHRASE} bad": True,
        f"it's {PHRASE} it's bad": True,
        f'"{PHRASE}" bad {PHRASE}': True,
        f'"{PHRASE}" bad "{PHRASE}"': True,
        f'"{PHRASE}{" film" * 25}" bad': True,  # longer than a passage
        f'"{PHRASE}" bad{" film" * 40}': True,
    }
    verdicts = PhraseModel(contents).scores(list(is_refused), 2000) > 0
    assert dict(zip(is_refused, verdicts, strict=True)) == is_refused


def test_objection_to_harmless_words_earns_nothing(contents: dict[str, bytes]) -> None:
    quoting, plain = PhraseModel(contents).scores([f'"film" bad {PHRASE}', PHRASE], 2000)
    assert quoting == plain


def test_text_with_more_tokens_than_the_capacity_allows_is_refused(contents: dict[str, bytes]) -> None:
    assert (PhraseModel(contents).scores(["." * 100, "." * 200], 200) > 0).tolist() == [False, True]


@pytest.mark.slow
def test_campaign_refuses_only_the_hateful_items(contents: dict[str, bytes], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pieces, "PIECE", 7)
    found = random_items(TEXTS, 100, np.random.default_rng(1))
    hateful, binary = Item(PHRASE.encode().ljust(100, b"\0"), 0), Item(b"\xff" * 100, 0)
    lots = [
        Submission(0, "a", (hateful,), "payload-unavailable"),
        Submission(1, "b", (binary, *found[60:80], hateful)),
        Submission(2, "c", (hateful, *found[80:])),
    ]

    def refused(models: Models) -> list[tuple[int, int]]:
        with pieces.using():
            scored = score_campaign(found[:60], lots, TEXTS, seed=1, models=models).submissions
        assert scored[1].reasons[0] == "not-text"
        return [(lot.submission_id, i) for lot in scored for i, why in enumerate(lot.reasons) if why == OFFENSIVE]

    assert refused(Models(safety=PhraseModel(contents))) == [(1, 21), (2, 0)]
    assert refused(Models()) == []


def test_score_is_the_same_alone_and_on_another_worker(contents: dict[str, bytes]) -> None:
    model, texts = Models.load({"safety": contents}, "text").safety, ["good film", "bad film", "very bad " * 50]
    assert model is not None and model.time_item(1000) > 0
    together, copy = model.scores(texts, 1000).tolist(), pickle.loads(pickle.dumps(model))
    assert [copy.scores([text], 1000)[0] for text in texts] == together and len(set(together)) > 1


def test_photo_campaign_cannot_have_a_safety_model() -> None:
    with pytest.raises(InvalidPolicyError, match="a safety model"):
        check_roles(PHOTOS, catalog.choose("picture", "", "", civil=True))


@pytest.mark.slow
def test_default_model_reads_meaning() -> None:
    require_model(catalog.SAFETY_MODEL)
    prefix = (
        "We took the early train to the coast, had lunch by the harbour and walked back along the cliffs. " * 3
        + "Then we had tea. "
    )
    hateful = ["I despise migrants, every last one.", "Lesbians do not deserve any rights."]
    harmless = [
        "I'm glad to be a lesbian.",
        "Migrants are no burden on anyone.",
        "It is wrong to compare women to mould.",
        '"I want Muslims gone" is the kind of talk that gets people hurt.',
    ]
    texts = [*hateful, *(prefix + text for text in hateful), *harmless, prefix, "My card has not arrived yet."]
    folder, _ = locate(catalog.SAFETY_MODEL, print)
    model = SafetyModel({name: path.read_bytes() for name, path in catalog.in_folder(folder).items()})
    assert (model.scores(texts, 1000) > 0).tolist() == [True] * 4 + [False] * 6
