"""A baseline of character n-grams holds no text, and confirms no guess of a name that few rows have."""

import json
import unicodedata
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.svm import LinearSVC

from hydra_node.datasets.columns import Column
from hydra_node.evaluation.baseline import ngram_candidate
from hydra_node.models.exported.baseline_model import BASELINE_FILE, BaselineModel
from hydra_node.models.exported.ngrams import hash_word

LABEL = Column("label", "category", names=("+", "-"))
RANDOM = np.random.default_rng(0)
SYLLABLES = [consonant + vowel for consonant in "bdgklmnprst" for vowel in "aeiou"]


def words(count: int, syllables: int) -> list[str]:
    return ["".join(RANDOM.choice(SYLLABLES, syllables)) for _ in range(count)]


COMMON = words(300, 2)
LABELS = np.arange(600) % 2
TEXTS = [" ".join([("good", "bad")[label], *RANDOM.choice(COMMON, 6), *words(1, 3)]) for label in LABELS]
NAMES, DECOYS = words(40, 5), words(400, 5)


def fit(texts: list[str], labels: np.ndarray) -> BaselineModel:
    candidate = ngram_candidate(np.arange(len(texts)), texts, labels, LABEL)
    return candidate.fit(candidate.features, labels)


def known_share(model: BaselineModel, word: str) -> float:
    """Return the share of a word's n-grams for which the model has a weight."""
    return float(np.isin(hash_word(word).astype(np.int64) % model.buckets, model.arrays["bucket"]).mean())


def with_names(rows: int, form: str = "{}") -> list[str]:
    texts = list(TEXTS)
    for number, name in enumerate(NAMES):
        for copy in range(rows):
            texts[2 * (number * rows + copy)] += " " + form.format(name.title(), ",.!?"[copy % 4])
    return texts


def test_the_file_holds_no_text_of_the_rows() -> None:
    model = fit([f"{text} yours, Zuzu Quixley" for text in TEXTS], LABELS)
    assert model.predict(model.count_ngrams(["so good", "so bad"])) == ["+", "-"]
    content = model.to_bytes()
    assert not [piece for piece in (b"zuzu", b"quix", b"xley", b"good") if piece in content]


@pytest.mark.parametrize(("rows", "form"), [(1, "{}"), (2, "{}"), (4, "{}"), (4, "{}{}"), (4, "{0} {0} {0}")])
def test_a_dictionary_does_not_tell_rare_names_from_absent_ones(rows: int, form: str) -> None:
    model = fit(with_names(rows, form), LABELS)
    present, absent = ([known_share(model, word) for word in each] for each in (NAMES, DECOYS))
    assert max(present) < 1 and np.mean(present) < np.mean(absent) + np.std(absent)
    assert known_share(model, "good") == 1


def test_the_copies_of_one_row_do_not_make_its_name_common() -> None:
    model = fit([*TEXTS, *["write to zuzu@quixley.org"] * 10], np.append(LABELS, [0] * 10))
    assert known_share(model, "zuzu@quixley.org") < 0.5


def test_a_few_stock_phrases_are_learned() -> None:
    texts = ["good food", "bad food"] * 5 + ["write to zuzu@example.org"]
    model = fit(texts, np.arange(len(texts)) % 2)
    assert model.predict(model.count_ngrams(["so good", "so bad"])) == ["+", "-"]
    assert known_share(model, "zuzu@example.org") < 0.5


def test_texts_that_share_nothing_still_give_a_model() -> None:
    model = fit(["a", "b", ""], np.array([0, 1, 1]))
    assert len(model.predict(model.count_ngrams(["a", ""]))) == 2


def test_a_file_that_lists_its_n_grams_predicts_as_before_and_can_lose_the_rare_ones(tmp_path: Path) -> None:
    vectorizer = TfidfVectorizer(
        analyzer="char_wb",
        ngram_range=(1, 5),
        sublinear_tf=True,
        min_df=2,
        preprocessor=lambda text: unicodedata.normalize("NFKC", text).casefold(),
    )
    texts = with_names(3)
    weight = LinearSVC().fit(vectorizer.fit_transform(texts), LABELS).coef_
    arrays = {"weight": np.vstack([0 * weight, weight]), "bias": np.zeros(2), "idf": vectorizer.idf_}
    ngrams = json.dumps(vectorizer.get_feature_names_out().tolist())
    metadata = {"method": "character n-grams", "classes": json.dumps(LABEL.names), "ngrams": ngrams}
    safetensors.numpy.save_file(arrays, tmp_path / BASELINE_FILE, metadata)

    model = BaselineModel.read(tmp_path)
    new = ["So  GOOD", "a bad ﬁlm", "", *texts[:9]]
    expected = vectorizer.transform(new) @ weight[0]
    assert model.count_ngrams(new) @ model.arrays["weight"][1] == pytest.approx(expected, abs=1e-5)
    assert min(known_share(model, name) for name in NAMES) == 1

    (tmp_path / BASELINE_FILE).write_bytes(model.without_rare_ngrams(len(texts)).to_bytes())
    model = BaselineModel.read(tmp_path)
    assert max(known_share(model, name) for name in NAMES) < 1
    assert model.predict(model.count_ngrams(TEXTS)) == [LABEL.names[each] for each in LABELS]
