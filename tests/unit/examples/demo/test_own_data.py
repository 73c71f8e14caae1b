"""A demo on the user's data refuses bad input before it starts anything, and loses no file."""

from pathlib import Path

import pytest

from examples.demo import own_data
from hydra_node.errors import InvalidOptionError


@pytest.mark.parametrize(
    ("data", "options", "message"),
    [
        ("missing.csv", [], "missing.csv does not exist"),
        ("work", [], "each run clears"),
        (".", ["--model=work/model"], "each run clears"),
        (".", ["--local"], "hydra-node job create --local"),
    ],
)
def test_bad_input_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, data: str, options: list[str], message: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("work").mkdir()
    with pytest.raises(InvalidOptionError, match=message):
        own_data.check_inputs(Path(data), options, Path("work"))


def test_an_earlier_model_is_kept(tmp_path: Path) -> None:
    for expected in ("tickets", "tickets-2", "tickets-3"):
        folder = own_data.new_model_folder(tmp_path, Path("tickets.csv.gz"))
        assert folder == tmp_path / expected
        folder.mkdir()
