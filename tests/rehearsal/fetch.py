"""`fetch LINK CID`: try to fetch a block from a hosted network without asking its chain.

It uses this computer's membership if it has or had one, and otherwise only the host's address and key.
"""

import asyncio
import json
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from hydra_node import Client, HydraError
from hydra_node.chain.rpc.hosted_url import split_address
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.networks.join_link import InvitationLink
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.host import Host
from hydra_node.p2p.identity import peer_id_of
from hydra_node.p2p.node.peer import PeerOptions

FETCH_SECONDS = 20


async def fetch(link: InvitationLink, cid: Cid, folder: Path) -> bool:
    entry = PeerAddress(*split_address(link.addresses[0]), peer_id_of(link.host_key))
    options = PeerOptions(client_mode=True, membership=Client().session.membership())
    async with Host.start(folder, bootstrap=[str(entry)], options=options) as peer:
        try:
            await peer.exchange.fetch(cid, timeout=FETCH_SECONDS)
        except HydraError:
            return False
    return True


if __name__ == "__main__":
    with TemporaryDirectory() as scratch:
        succeeded = asyncio.run(fetch(InvitationLink.parse(sys.argv[1]), Cid.parse(sys.argv[2]), Path(scratch)))
    print(json.dumps({"event": "fetched", "succeeded": succeeded}))
