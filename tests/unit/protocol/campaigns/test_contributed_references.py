"""What people typed about themselves in one campaign does not reach the policy of the next."""

from hydra_node.datasets.lineage import Lineage, RowOrigin
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.table_conversion import infer_columns, nonblank_items


def test_contributed_examples_name_only_their_classes_and_the_wanted_groups(tmp_path):
    file, villages = tmp_path / "rows.csv", ("Ikom", "Ogoja", "Obudu")
    rows = (f"this is the message number {n},{'ab'[n % 2]},{villages[n % 3]}\n" for n in range(60))
    file.write_text("text,label,region\n" + "".join(rows))
    with open_table(file, ReadOptions(), print) as table:
        assert set(infer_columns(table)[-1].names) == set(villages)
        table.lineage = Lineage.of([], [RowOrigin("network", 2**32 + 1)] * 60)
        columns = infer_columns(table, wants=["region=Calabar"])
        assert {each.name: each.names for each in columns} == {"text": (), "label": ("a", "b"), "region": ("Calabar",)}
        assert sum(b"Ikom" in item for _, item in nonblank_items(table, RowView(columns))) == 20
