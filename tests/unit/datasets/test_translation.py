"""Parallel sentences become the prompts and completions of a translator, in a known direction."""

import json

import pytest

from hydra_node.datasets.columns import Column, check_columns, to_node
from hydra_node.datasets.languages import direction, language_of
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.errors import HydraError

TRAINED = (Column("en", "text", "prompt", language="English"), Column("de", "text", "completion", language="German"))


@pytest.fixture
def table(tmp_path):
    def opened(names, nested=False, **options):
        rows = [{name: f"a sentence of {name} with the number {n}" for name in names.split()} for n in range(12)]
        rows = [{"id": f"row-{n}", "translation": row} for n, row in enumerate(rows)] if nested else rows
        (tmp_path / "rows.json").write_text(json.dumps(rows))
        return open_table(tmp_path / "rows.json", ReadOptions(**options), print)

    return opened


@pytest.mark.parametrize(
    ("name", "language"),
    [
        *((each, "German") for each in ("de", "DE", "German", "deu_Latn", "text_de", "translation.de")),
        *(("pt-BR", "Brazilian Portuguese"), ("madurese", "Madurese"), ("Ga", "Ga"), ("ga", "Irish")),
        *((each, "") for each in ("src", "tgt", "text", "label", "question", "is_spam", "")),
    ],
)
def test_a_name_states_a_language(name, language):
    assert language_of(name) == language


@pytest.mark.parametrize(
    ("names", "options", "prompt", "expected"),
    [
        ("indonesian english", {}, "indonesian", "from Indonesian to English"),
        ("indonesian english", {"prompt": "english"}, "english", "from English to Indonesian"),
        ("id en", {"completion": "id"}, "en", "from English to Indonesian"),
        ("de en", {"nested": True}, "translation.de", "from German to English"),
        ("de en fr", {"nested": True, "prompt": "en", "completion": "de"}, "translation.en", "from English to German"),
        ("french mboshi", {"translate": "Mboshi,fr"}, "mboshi", "from Mboshi to French"),
        ("source target", {"translate": "ha, Tiv"}, "source", "from Hausa to Tiv"),
        ("en de", {"translate": "none"}, "en", ""),
        ("source target", {}, "source", ""),
        ("question answer", {}, "question", ""),
    ],
)
def test_the_direction(table, names, options, prompt, expected):
    with table(names, **options) as opened:
        columns = list(opened.infer_columns(keep_unused=False).values())
    assert (columns[0].name, columns[0].role, direction(columns)) == (prompt, "prompt", expected)


def test_a_guessed_direction_is_reported_with_the_other(table, capsys):
    with table("en de") as opened:
        opened.infer_columns(keep_unused=False)
    assert "English to German:'; for the other direction, pass --prompt de --completion en" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("names", "options", "message"),
    [
        ("en de fr", {}, "which two languages.*--prompt and --completion"),
        ("text", {"translate": "en,de"}, "--translate has no effect"),
        ("en de", {"translate": "en"}, "two names or codes"),
        ("en de", {"translate": "en,`x`"}, "two names or codes"),
    ],
)
def test_an_unclear_direction_is_refused(table, names, options, message):
    with pytest.raises(HydraError, match=message), table(names, **options) as opened:
        opened.infer_columns(keep_unused=False)


@pytest.mark.parametrize(("names", "expected"), [("german english", "english german"), ("source target",) * 2])
def test_further_data_is_matched_by_its_languages(table, names, expected):
    with table(names) as opened:
        assert list(opened.columns_like(TRAINED)) == expected.split()


@pytest.mark.parametrize(("names", "options"), [("en fr", {}), ("en de", {"prompt": "de", "completion": "en"})])
def test_data_in_another_direction_is_refused(table, names, options):
    with pytest.raises(HydraError, match="as in the training data"), table(names, **options) as opened:
        opened.columns_like(TRAINED)


def test_other_columns_are_stored_as_before_and_a_strangers_language_is_checked():
    assert to_node([Column("en", "text", "prompt")]) == [{"name": "en", "kind": "text", "role": "prompt"}]
    with pytest.raises(HydraError, match="invalid language"):
        check_columns([Column("en", "text", "prompt", language="English\n```")])
