"""With 0.5.0, host a closed campaign for rows and an open, sealed one for speech, and back the network up.

The arguments are two free ports. The files to give are in the current folder.
"""

import importlib
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

hydra: Any = importlib.import_module("hydra_node")
background: Any = importlib.import_module("hydra_node.daemon.background")
av: Any = importlib.import_module("av")
# The release was written for an earlier PyAV.
av.open = lambda *file, open_file=av.open, metadata_errors=None, **options: open_file(*file, **options)


def main(port, page_port):
    owner, member = hydra.Client(), hydra.Client(hydra.Config.load(home=Path("member").absolute()))
    network = hydra.HostedNetwork(owner)
    try:
        status = network.start(address="127.0.0.1", port=port, page_port=page_port, at_boot=False)
        member.join(status.invitations[0].link, name="mo")
        table = owner.create_campaign(hydra.CampaignRequest(reference="examples.csv", reward=500))
        given = [member.campaign(1).submit(f"{name}.csv") for name in ("kept", "dropped", "withdrawn")]
        table.cancel()
        with ThreadPoolExecutor() as pool:
            ended = pool.submit(table.wait)
            options = {"reference": "example", "prompts": "sentences.txt", "encoder": "none", "sealed": True}
            owner.create_campaign(hydra.CampaignRequest(**options, reward=500, invite=[member.address]))
            member.campaign(2).submit("spoken")
            member.campaign(2).submit("regretted").cancel()
            ended.result()
        review = table.review()
        review.drop(1, [next(each.index for each in review.items(1, state="kept"))])
        review.drop(2)
        cid = table.wait().cid
        given[2].cancel()
        owner.dataset(cid).export("expected.parquet")
    finally:
        network.stop()
        for client in (owner, member):
            background.stop(client.session.node_folder)
    network.backup("backup.zip")
    print(json.dumps({"cid": cid}))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
