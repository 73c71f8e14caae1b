"""The review of a running campaign, which 0.7.0 has only in a database, moves whole into a collection."""

import pytest

from hydra_node import Client, Config, HydraError
from hydra_node.daemon import background
from tests.integration.formats import homes
from tests.integration.formats.releases import OldRelease

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.timeout(900)]


def test_drops_and_corrections_hold_and_the_database_is_untouched(tmp_path):
    homes.write_tables(tmp_path)
    printed = OldRelease.unpack("0.7.0", tmp_path / "sources").run("public_0_7.py", tmp_path)
    [database] = (tmp_path / "home/reviews").glob("*.sqlite")
    written = database.read_bytes()
    sponsor = Client(Config(home=tmp_path / "home", wallet="sponsor"), password=(tmp_path / "password").read_text())
    try:
        sponsor.devnet.up(bare=True)  # so no validator can repeat its checks
        database.write_bytes(written[:5000])
        with pytest.raises(HydraError, match="restore it from a backup"):
            sponsor.campaign(1).review()
        database.write_bytes(written)

        review = sponsor.campaign(1).review()
        assert review.totals() == printed["totals"] and review.submission(2).is_dropped
        assert homes.pull(sponsor, "campaign:1", tmp_path) == homes.read_rows(tmp_path / "expected.parquet")
        assert database.read_bytes() == written

        review.restore(2)
        assert not sponsor.campaign(1).review().submission(2).is_dropped, "the database overrules no later decision"
        database.unlink()
        assert sponsor.campaign(1).review().submission(1).dropped == 1
    finally:
        background.stop(sponsor.session.node_folder)
        sponsor.devnet.down()
