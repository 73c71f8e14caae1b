"""Dates mean the same however they are written, and a model can use them in later years."""

from datetime import UTC, datetime

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from hydra_node.datasets import exporting
from hydra_node.datasets.columns import Column, to_node
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.features import to_features
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.datasets.readers.values import converter
from hydra_node.evaluation.holdout import HoldoutRows
from tests.support.ipfs.datasets import create, named_values, write_files

MOMENT = datetime(2024, 3, 25, 14, 30, tzinfo=UTC)


def write(folder, *days):
    pq.write_table(pa.table({"day": days, "size": [1] * len(days), "label": ["a"] * len(days)}), folder / "a.parquet")
    return folder / "a.parquet"


def dated(folder, *days):
    return create(write(folder, *days))[0]


def seconds(*days):
    return [datetime.fromisoformat(each).replace(tzinfo=UTC).timestamp() for each in days]


@pytest.mark.parametrize(
    "written",
    [
        MOMENT,
        "2024-03-25T14:30:00.5+05:30",
        "25.3.2024 14:30",
        "3/25/2024 2:30 PM",
        "3/25/24, 2:30\u202fp.m.",
        "25-Mar-2024 14:30",
        "25 March 2024 at 14.30",
        "25/03/2024 14h30",
        "Mon, 25 Mar 2024 14:30:00 GMT",
        "Mon Mar 25 14:30:00 +0000 2024",
        "2024年3月25日 14:30",
    ],
)
def test_moments(tmp_path, written):
    assert named_values(dated(tmp_path, written, None))["day"] == [MOMENT.timestamp(), None]


@pytest.mark.parametrize(
    "layout",
    [
        *("{}-Mar-24", "{}-MAR-2024", "{} Mar 24", "{} Mar '24", "{}Mar2024", "{}/Mar/2024", "{}th of March, 2024"),
        *("Mar {}, 24", "March {}th 2024", "Mar-{}-2024", "Mar. {}, 2024", "Sunday, March {}, 2024", "2024-Mar-{}"),
        *("{}/03/24", "3/{}/24", "{}-3-24", "{}.03.24", "{}. 3. 2024.", "3.{}.2024", "2024/3/{}", "{}/٠٣/٢٠٢٤"),
        *("{}. März 2024", "{} mars 2024", "{} de marzo de 2024", "{} Machi 2024", "{} марта 2024 г."),
    ],
)
def test_days_as_people_type_them_are_no_categories(tmp_path, layout):
    days = [10, 11, 17] * 8
    found = named_values(dated(tmp_path, *map(layout.format, days)))["day"]
    assert found == seconds(*(f"2024-03-{day}" for day in days))


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        (["3.4.2024", "5.6.2024"], ["2024-04-03", "2024-06-05"]),
        (["2024-03", "Sept 2024", "11/2024"], ["2024-03-01", "2024-09-01", "2024-11-01"]),
        (["1-May-68", "1-May-03"], ["1968-05-01", "2003-05-01"]),
        (["10-Mar-24", "2024-03-11", "12 March 2024"], ["2024-03-10", "2024-03-11", "2024-03-12"]),
    ],
)
def test_conventions(tmp_path, written, meant):
    assert named_values(dated(tmp_path, *written))["day"] == seconds(*meant)


@pytest.mark.parametrize(
    ("days", "cause"),
    [
        (["03/04/2024", "05/06/2024"], "whether the day or the month comes first"),
        (["03/04/24", "05/06/24"], "whether the day or the month comes first"),
        (["25/03/2024"] * 20 + ["03/25/2024"], "row 21.*order of day and month"),
        (["24/03/10", "24/03/25", "24/04/01"], "year of two digits comes first or last"),
        (["98/03/10", "99/03/25"], "year of two digits comes first or last"),
        (["10-Mar-47", "10-Mar-52"], "century"),
        (["Mar-24", "Apr-24"], "lacks its year or its day"),
        (["10-Mar-24", "11-Mar-24", "unknown"], "row 3.*is not a date"),
        (["2024-02-28", "2024-02-29", "2024-02-30"], "row 3.*is not a date"),
    ],
)
def test_an_unclear_date_is_refused_with_its_cause(tmp_path, days, cause):
    with pytest.raises(InvalidDataError, match=f"{cause}.*write dates as.*--drop day"):
        dated(tmp_path, *days)
    assert list(named_values(create(write(tmp_path, *days), drop=("day",))[0])) == ["size", "label"]


@pytest.mark.parametrize(
    "names", [["March", "May"], ["2011-12", "2012-13"], ["1/1000", "1/2000"], ["1.2.3", "2.0.11"], ["10 marks 20"]]
)
def test_names_that_resemble_dates_stay_categories(tmp_path, names):
    assert set(dated(tmp_path, *names).columns[0].names) == set(names)


def test_a_later_date_has_the_same_season_and_weekday(tmp_path):
    column = dated(tmp_path, "25/03/2024", "01/10/2024").columns[0]
    rows = [{"day": converter(column)(day)} for day in ("2024-04-01", "01/04/2052", "2024-10-01", None)]
    spring, later, autumn, gap = to_features([column], rows)
    np.testing.assert_allclose(spring[1:], later[1:], atol=0.01)
    assert spring[0] < autumn[0] < later[0] <= 3
    assert np.abs(spring - autumn)[1:].sum() > 3 and np.isfinite(gap).all()


@pytest.mark.parametrize(("written", "meant"), [("03/04/25", "2025-04-03"), ("03/24/2025", "2025-03-24")])
def test_a_test_set_has_the_order_of_training_unless_it_proves_another(tmp_path, written, meant):
    trained = dated(tmp_path, "25/03/2024", "01/10/2024").columns
    with open_table(write(tmp_path, written), ReadOptions(), print) as table:
        rows = HoldoutRows.read(table, trained)
        assert [row["day"] for row in rows] == seconds(meant)
        assert [[str(*group) for group in each] for each in rows.groupings(["day"])] == [[f"day={written}"]]


def test_a_pulled_dataset_has_its_dates(tmp_path):
    data = dated(tmp_path, "25/03/2024 14:30", None)
    exporting.export_parquet(data, tmp_path / "out.parquet")
    assert pq.read_table(tmp_path / "out.parquet")["day"].to_pylist() == [MOMENT.replace(tzinfo=None), None]
    assert named_values(create(tmp_path / "out.parquet")[0]) == named_values(data)


def test_the_stored_form_of_a_column_stays():
    stored = {"name": "day", "kind": "number", "mean": 1.5, "scale": 86400.0, "date": "day first"}
    assert to_node([msgspec.convert(stored, Column)]) == [stored]


def test_a_date_next_to_a_text_is_no_input(tmp_path):
    rows = "at,remark,label\n2024-03-25 14:30:00+00:00,the parcel came a week late,a\n"
    assert list(named_values(create(write_files(tmp_path, {"a.csv": rows}))[0])) == ["remark", "label"]
