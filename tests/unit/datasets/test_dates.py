"""A column of dates is never taken for a text or for categories, and is not left out of a table silently."""

from datetime import UTC, datetime

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from hydra_node.datasets.errors import InvalidDataError
from tests.support.ipfs.datasets import create, named_values, write_files

MOMENT = datetime(2024, 3, 25, 14, 30, tzinfo=UTC)


def dated(folder, *days):
    pq.write_table(pa.table({"day": days, "size": [1] * len(days), "label": ["a"] * len(days)}), folder / "a.parquet")
    return create(folder / "a.parquet")[0]


@pytest.mark.parametrize(
    "written",
    [
        MOMENT,
        "2024-03-25T14:30:00.5+05:30",
        "25.3.2024 14:30",
        "3/25/2024 2:30 PM",
        "25-Mar-2024 14:30",
        "2024年3月25日 14:30",
    ],
)
def test_a_table_with_dates_is_refused_with_a_remedy(tmp_path, written):
    with pytest.raises(InvalidDataError, match=r"cannot read these columns: day.*--drop day"):
        dated(tmp_path, written, None)


def test_a_date_next_to_a_text_is_no_input(tmp_path):
    rows = "at,remark,label\n2024-03-25 14:30:00+00:00,the parcel came a week late,a\n"
    assert list(named_values(create(write_files(tmp_path, {"a.csv": rows}))[0])) == ["remark", "label"]
