"""A wanted group has the members and the pay that its sponsor meant."""

import pytest

from harness.lots import to_items
from hydra_node.campaigns.reference import note_wants
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.coverage import describe_groups
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.table_conversion import infer_columns
from hydra_node.protocol.campaigns.wanted_groups import find_groups, parse_wants
from tests.support.ipfs.datasets import picture, write_files

TABLE = {"a.csv": 'age,sex,home,label\n70,F,Peru,>50K\n65,F,"Korea, South",<=50K\n0.1,M,Peru,<=50K\n,,,>50K\n'}
DATES = {"a.csv": "day,label\n2024-03-01 23:59:59,a\n2024-03-02,b\n,b\n"}
PHOTOS = {name: picture(name[2:-4], (32, 32)) for name in ("a/black.png", "a/navy.png", "b/white.png")}


def read(folder, files):
    with open_table(write_files(folder, files), ReadOptions(), print) as table:
        view = RowView(infer_columns(table))
        return view, to_items(table, view.columns)


@pytest.mark.parametrize(
    ("files", "option", "members", "extra"),
    [
        (TABLE, "Women, 65+: sex = F, age >= 65 +20%", [0, 1], 20),
        (TABLE, "age>65", [0], 50),
        (TABLE, "age=0.1 +0%", [2], 0),
        (TABLE, "home!=Peru", [1], 50),
        (TABLE, 'sex=F,"home=Korea, South"', [1], 50),
        (TABLE, "home=Ecuador", [], 50),
        (TABLE, "label=>50K", [0, 3], 50),
        (TABLE, "class=<=50K,sex=M", [2], 50),
        (DATES, "day<=2024-03-01", [0], 50),
        (PHOTOS, "class=b", [2], 50),
    ],
)
def test_members_and_pay(tmp_path, files, option, members, extra):
    view, found = read(tmp_path, files)
    wants = parse_wants([option], view)
    assert [i for i, groups in enumerate(find_groups(view, wants, found)) if view.classes in groups] == members
    assert wants[0].extra_percent == extra


@pytest.mark.parametrize(
    ("files", "option", "reason"),
    [
        (DATES, "day>03/04/2024", "a day such as"),
        (TABLE, "women", "a group such as"),
        (TABLE, " ", "a group such as"),
        (TABLE, "sex=", "a group such as"),
        (TABLE, "gender=F", "one about class, label, age, sex, home"),
        (TABLE, "sex==F", "a single ="),
        (TABLE, "sex=F and age>3", "commas between"),
        (TABLE, "sex=F 100%", "before a rate"),
        (TABLE, "sex>F", "= or !="),
        (TABLE, "age>old", "a number such as"),
        (TABLE, "age>1e99", "a number such as"),
        (TABLE, "class=rich", "one of the classes"),
        (TABLE, "sex=F +401%", "400"),
    ],
)
def test_mistakes_are_explained(tmp_path, files, option, reason):
    with pytest.raises(HydraError, match=reason):
        parse_wants([option], read(tmp_path, files)[0])


@pytest.mark.parametrize(("option", "is_doubted"), [("label=retired", False), ("home=Preu", True)])
def test_a_declared_class_is_no_spelling_mistake(tmp_path, capsys, option, is_doubted):
    with open_table(write_files(tmp_path, TABLE), ReadOptions(), print) as table:
        view = RowView(infer_columns(table, wants=[option]))
        note_wants(print, view, parse_wants([option], view), to_items(table, view.columns))
    assert ("check the spelling" in capsys.readouterr().out) == is_doubted


def test_the_row_of_a_wanted_class_shows_its_bonus(tmp_path):
    view, _ = read(tmp_path, PHOTOS)
    wants = parse_wants(["class=a +30%", "class=a +10%", "class=b,class!=a +20%"], view)
    rows = describe_groups(view, wants, [(0, 2, None, None), (1, 1, None, None)])
    assert {row.group: row.extra_percent for row in rows} == {"a": 30, "b": 0}
