"""What the box to try a model shows."""

from pathlib import Path

import pytest

from hydra_node.dashboard.answers import MAX_SHOWN_ROWS, describe_rows, shorten_table


@pytest.mark.parametrize(
    ("printed", "shown"),
    [
        ('label,"p(Oak, red)",p(Birch)\n"Oak, red",0.919,0.081\nBirch,0.25,0.75', "Oak, red (92%)\nBirch (75%)"),
        ("label, said the speaker", "label, said the speaker"),
    ],
)
def test_probabilities_become_one_line_for_each_row(printed: str, shown: str) -> None:
    assert shorten_table(printed) == shown


def test_all_rows_of_a_long_table_are_in_the_download(tmp_path: Path) -> None:
    printed = "label,p(=Oak),p(Ọmọ)" + "\n=Oak,0.9,0.1\nỌmọ,0.25,0.75" * MAX_SHOWN_ROWS
    described = describe_rows(printed, tmp_path / "a.csv")
    assert described == {"answers": ["=Oak (90%)", "Ọmọ (75%)"] * (MAX_SHOWN_ROWS // 2), "rows": 2 * MAX_SHOWN_ROWS}
    lines = (tmp_path / "a.csv").read_text(encoding="utf-8-sig").splitlines()
    assert lines[:2] == ["row,label,p(=Oak),p(Ọmọ)", "1,'=Oak,0.9,0.1"] and lines[-1] == "2000,Ọmọ,0.25,0.75"


def test_numbers_stay_numbers_and_one_row_needs_no_download(tmp_path: Path) -> None:
    assert describe_rows("value\n-1.5", tmp_path / "a.csv") == {"answer": "-1.5"} and not list(tmp_path.iterdir())
    assert describe_rows("value\n-1.5\n2.0", tmp_path / "a.csv")["answers"] == ["-1.5", "2.0"]
    assert (tmp_path / "a.csv").read_text(encoding="utf-8-sig").split() == ["row,value", "1,-1.5", "2,2.0"]
