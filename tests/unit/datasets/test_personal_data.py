"""Personal data stops a publication, and numbers of other kinds do not. All names and numbers are invented."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.personal_data import PersonalData, find
from hydra_node.datasets.readers.table import open_table
from tests.support.ipfs.datasets import create, write_files

PERSONAL = {
    PersonalData.CARD: (
        "4111 1111 1111 1111 12/29", "in 2024 5555-5555-5555-4444.", "3782 822463 10005", "卡号4111111111111111",
        "4111\u200e 1111\u200e 1111\u200e 1111",
    ),
    PersonalData.EMAIL: ("Write to a.b+c@mail.example.co.uk.", "请写信给li@example.cn谢谢", "ADA@EXAMPLE.ORG"),
    PersonalData.PHONE: (
        "+1 202 555 0100", "+254712123456", "+44 (0)20 7946 0958", "0049 30 23125 123", "(202) 555-0100 24 hours",
        "202.555.0100", "020 7946 0958", "06 39 98 12 34", "030/23125123", "090-1234-5678", "(11) 96123-4567",
        "81234 56789", "8 (912) 345-67-89", "call me on 07700900123", "我的电话是13123456789", "Tel. 612 345 678",
        "٠١٠ ٠١٢٣ ٤٥٦٧", "my number is 555-0100", "202-555-0100/202-555-0101", "Ada-202-555-0100", "02 1234 5678",
    ),
    PersonalData.POSITION: (
        "we live at -1.28638, 36.81722.", "0.0512345 0.0712345 1650.0 4.9", "POINT (36.8172 -1.2863)", "lat=48.858",
        "maps/@48.8583701,2.2944813,17z", "48°51'30.1\"N 2°17'40.1\"E", "48.8583° N, 2.2944° E",
    ),
    PersonalData.DEVICE: ("collect:Zx81Qw72Er63Ty54", "3C:22:FB:0A:1B:9E", "490154203237518", "IMEI: 49015420323751"),
}  # fmt: skip
HARMLESS = (
    "2024-03-01 10:30:00+01:00", "01.02.2024 10:30", "call on 01/02/2024", "call at 1709289000", "20240301103000",
    "1 234 567 890", "$2,025,550,100", "the phone costs 1249999", "5+12025550100=12025550105", "900-250-1000=-350",
    "order 202-555-0100", "2025550100", "4111 1111 1111 1112", "0.4111111111111111", "+33.612345678", "02134-1234",
    "ISBN 0-306-40615-2", "192.168.100.200", "550e8400-0291-4114-a716-446655440000", "@ada.hello", "icon@2x.png",
    "2019-2020", "10 20 30 40 50", "112-2025550-1234567", "INV-202-555-0100", "01 02 03 04 05 06",
    "0.1234, 0.8766", "[1.2345, 2.3456, 3.4567, 4.5678]", "12.50, 13.75", "10:20:30:40:50:60", "my device is broken",
)  # fmt: skip


def test_what_is_found():
    assert [text for kind, texts in PERSONAL.items() for text in texts if find(text) != {kind}] == []
    assert list(filter(find, HARMLESS)) == []


@pytest.mark.parametrize(
    "row",
    [
        {"text": "hi", "unused": "ada@example.com"},
        {"text": "hi", "label": "a", "tools": [{"ada@example.com": 1}]},
        {"label": "a", "paid_with": 4111111111111111.0},
        {"label": "a", "homePhone": 2025550100},
        {"label": "a", "_plot_latitude": 0.0555123},
        {"label": "a", "Breitengrad": "48,5551"},
        {"label": "a", "纬度": 31.5551},
        {"label": "a", "LATNUM": 1.5551},
        {"label": "a", "LONGNUM": 36.5551},
        {"label": "a", "latitudeE7": 525551715},
        {"label": "a", "lat_wgs84": "N 48.5551"},
        {"label": "a", "Northing": 5551234},
        {"label": "a", "pickupLng": -73.5551},
        {"text": "hi", "label": "a", "_geolocation": [-1.5551, 36.8172]},
        {"text": "hi", "ID del dispositivo": "a555b7c9"},
        {"text": "hi", "_submitted_by": "nurse555"},
        {"messages": [{"role": "user", "content": "Hi,\n202-555-0100"}]},
        {"text": "hi", "label": "a", "tokens": ["020", "7946", "0958"]},
    ],
)
def test_publication_stops_with_the_place_but_not_the_value(tmp_path, row):
    path = write_files(tmp_path, {"a.jsonl": json.dumps(row)})
    with pytest.raises(InvalidDataError, match=f"column '{[*row][-1]}' in .*line 1.*--personal-data keep") as stopped:
        create(path)
    message = str(stopped.value).replace(str(path), "")
    assert not any(part in message for part in ("ada@", "4111", "555", "7946"))
    assert len(create(path, personal_data="keep")[0]) == 1
    with open_table(path, ReadOptions(), print) as local:
        assert len(list(local.rows(local.infer_columns(keep_unused=True)))) == 1


def test_skipped_rows_leave_no_trace_in_the_columns(tmp_path):
    rows = "by,amount,x,label\nada@example.com,1,,a\npost,2,,a\npost,4111111111111111,,b\nshop,4,,b\n"
    data, report = create(write_files(tmp_path, {"a.csv": rows}), personal_data="skip", drop=("x",))
    assert (len(data), data.columns[0].names, data.columns[1].mean) == (2, ("post", "shop"), 3)
    assert "left out 2 of 4 row(s)" in report and "ada@" not in report


def test_identifiers_that_pass_the_checksum_by_chance_are_no_cards(tmp_path):
    rows = "key,label\n" + "".join(f"{4111111111111100 + n},a\n" for n in range(30))
    assert len(create(write_files(tmp_path, {"a.csv": rows}))[0]) == 30


def test_texts_in_a_binary_column_are_searched(tmp_path):
    pq.write_table(pa.table({"text": ["hi"], "label": ["a"], "by": [b"ada@example.com"]}), tmp_path / "a.parquet")
    with pytest.raises(InvalidDataError, match="personal data: column 'by'"):
        create(tmp_path / "a.parquet")


def test_a_nested_field_is_known_by_its_own_name(tmp_path):
    path = write_files(tmp_path, {"a.json": '{"text": "hi", "meta": {"username": "nurse555"}}'})
    with pytest.raises(InvalidDataError, match=r"personal data: column 'meta\.username'"):
        create(path)


@pytest.mark.parametrize(
    "files",
    [{"a.csv": "text,ada@example.com\nhi,yes\n"}, {"a.json": '{"text": "hi", "votes": {"ada@example.com": 1}}'}],
)
def test_the_names_of_columns_are_searched(tmp_path, files):
    path = write_files(tmp_path, files)
    with pytest.raises(InvalidDataError, match="in the name of a column"):
        create(path, personal_data="skip")
    assert len(create(path, personal_data="keep")[0]) == 1
