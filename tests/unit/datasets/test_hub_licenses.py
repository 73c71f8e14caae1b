"""The Hugging Face Hub accepts the license in the header of every card."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.datasets import combining, sharded
from hydra_node.datasets.columns import Column
from hydra_node.datasets.exporting import describe, licenses
from hydra_node.datasets.lineage import GROUP_ONLY, DataTerms, Lineage
from tests.support.ipfs.datasets import Memory

HUB_NAME = re.compile(r"[a-z0-9-.]+")  # from the Hub's refusal of another `license_name`


def other(name: str) -> dict[str, str]:
    return {"license": "other", "license_name": name}


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("CC0-1.0", {"license": "cc0-1.0"}),
        ("CC0", {"license": "cc0-1.0"}),
        ("CC BY-SA 4.0", {"license": "cc-by-sa-4.0"}),
        ("ODbL-1.0", {"license": "odbl"}),
        ("OpenRAIL++", {"license": "openrail++"}),
        ("none", {"license": "unknown"}),
        ("CC-BY", other("cc-by")),
        ("NOODL-1.0", other("noodl-1.0")),
        ("GPL-2.0+", other("gpl-2.0-plus")),
        ("CC0-1.0 AND MIT", other("cc0-1.0-and-mit")),
        ("Только для исследований", other("custom")),
    ],
)
def test_the_card_of_a_dataset(name: str, expected: dict[str, str]) -> None:
    store = Memory()
    cid = sharded.write(store, [Column("x", "number")], [{"x": 1.0}], license_name=name)
    card = describe(sharded.open_dataset(store, cid))
    assert dict(re.findall(r'^(license\w*): "(.*)"$', card, re.MULTILINE)) == expected
    assert f"- License: {name}\n" in card


@pytest.mark.parametrize(
    ("base", "data", "expected"),
    [
        ("", ["none"], {}),
        ("apache-2.0", ["CC0", "Apache-2.0"], {"license": "apache-2.0"}),
        ("MIT", [], {"license": "mit"}),
        ("qwen-research", ["CC0-1.0"], other("qwen-research")),
        ("mit", ["CC-BY-NC-4.0"], other("mit-and-cc-by-nc-4.0") | {"base_model_license": "mit"}),
        ("", ["NOODL-1.0"], other("noodl-1.0")),
        ("", ["Только для исследований"], other("custom")),
    ],
)
def test_the_card_of_a_model(base: str, data: list[str], expected: dict[str, str]) -> None:
    header = licenses.model_header(base, [DataTerms(license=each) for each in data])
    assert {key: value for key, value in header.items() if value} == expected


@given(st.text(min_size=1), st.text(min_size=1))
def test_the_hub_accepts_any_license(first: str, second: str) -> None:
    for header in (licenses.dataset_header(first), licenses.model_header(first, [DataTerms(license=second)])):
        assert header["license"] in licenses.HUB_LICENSES
        assert HUB_NAME.fullmatch(header.get("license_name", "absent"))


def test_data_that_is_only_for_its_group_combines_with_other_data_and_the_cards_say_so() -> None:
    store, columns = Memory(), [Column("text", "text")]
    lineage = Lineage((DataTerms(GROUP_ONLY, "I agree."),))
    ours = sharded.write(store, columns, [{"text": "ours"}], license_name=GROUP_ONLY, lineage=lineage)
    theirs = sharded.write(store, columns, [{"text": "theirs"}], license_name="MIT")
    parts = {str(cid): sharded.open_dataset(store, cid) for cid in (ours, theirs)}
    combined = sharded.open_dataset(store, combining.combine(store, parts, print))

    assert "- License: none (the data is only for the group that has collected it" in describe(parts[str(ours)])
    text = describe(combined)
    assert len(combined) == 2 and "a part of the data is only for the group" in text
    assert "gave data only to their group, under no license" in text
    assert licenses.model_header("mit", combined.lineage.terms)["license_name"] == "mit-and-only-for-this-group"
