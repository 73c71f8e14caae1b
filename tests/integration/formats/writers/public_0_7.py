"""With 0.7.0, review a campaign on a development chain, and stop while the campaign is still open."""

import importlib
import json
from typing import Any

hydra: Any = importlib.import_module("hydra_node")
supervisor: Any = importlib.import_module("hydra_node.system.supervisor")
background: Any = importlib.import_module("hydra_node.daemon.background")
PATIENCE_SECONDS = 180


def main():
    sponsor, ada = (hydra.Client(hydra.Config.load(wallet=name)) for name in ("sponsor", "ada"))
    try:
        sponsor.devnet.up(user=sponsor.create_wallet(), trainers=0, port=0)
        ada.devnet.fund(ada.create_wallet())
        campaign = sponsor.create_campaign(
            hydra.CampaignRequest(reference="examples.csv", reward=500, commit_seconds=86_400)
        )
        for name in ("kept.csv", "dropped.csv"):
            ada.campaign(campaign.number).submit(name)
        assert supervisor.poll(lambda: len(campaign.review().submissions()) == 2, PATIENCE_SECONDS)
        review = campaign.review()
        first, second, *_ = review.items(1, state="kept")
        review.drop(1, [first.index])
        review.correct(1, second.index, "a" if second.row["label"] == "b" else "b")
        review.drop(2)
        dataset = sponsor.dataset("campaign:1")
        dataset.export("expected.parquet")
        print(json.dumps({"totals": review.totals()}))
    finally:
        for each in (sponsor, ada):
            background.stop(each.session.node_folder)
        sponsor.devnet.down()


if __name__ == "__main__":
    main()
