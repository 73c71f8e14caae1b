"""A search finds a text whose accents the keyboard lacks."""

import pytest

from hydra_node.web.searching import matcher, searchable


@pytest.mark.parametrize(
    ("search", "text", "is_found"),
    [
        ("omo", "Ọmọ náà", True),
        ("ọmọ", "Ọ́mọ", True),
        ("naa omo", "Ọmọ náà", True),
        ("كتب", "كَتَبَ", True),
        ("ọmọ", "omo", False),
        ("कम", "काम", False),
        ("o.o", "omo", False),
        ("", "omo", True),
    ],
)
def test_a_text_may_have_further_accents(search: str, text: str, is_found: bool) -> None:
    assert matcher(search)(searchable(text)) is is_found
