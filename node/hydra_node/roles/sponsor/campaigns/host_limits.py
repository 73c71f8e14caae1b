"""Refuse a campaign that the host of a network could not hold, before anything is opened.

The host's validator declines a campaign unless the disk could take an item of the usual size in every place, besides
what it has reserved for other jobs. Fewer items really arrive, but they are stored several times on that same disk.
The reservation occupies no space, so the larger of the two amounts decides, and not their sum.
"""

import math
from bisect import bisect_left
from dataclasses import replace

from hydra_node.chain.contracts.ceilings import Ceilings, JobTooLargeError
from hydra_node.chain.rpc.greeting import HostResources
from hydra_node.protocol.campaigns.capacity import Capacity, plan_capacity
from hydra_node.protocol.campaigns.policy import MIN_ITEMS
from hydra_node.roles.sponsor.campaigns.request import CampaignRequest
from hydra_node.system.memory import USABLE_SHARE

COPIES = 4
"""The page, the validator and a sponsor on the host's machine each store every item, and the validator its features."""


def plan_for_host(
    host: HostResources, request: CampaignRequest, empty: Capacity, wanted: int, item_bytes: float
) -> Capacity:
    """Return the result of `plan_capacity` on a host's machine, for `wanted` items of `item_bytes` on average.

    Raises:
        JobTooLargeError: The host cannot hold the campaign. The remedy says how many items or hours fit.
    """
    # The margin leaves room for the chain, and for whatever is written before the validator looks.
    ceilings = Ceilings(host.memory, USABLE_SHARE * host.disk)
    empty = replace(empty, usual_item_bytes=min(math.ceil(item_bytes), empty.view.item_bytes))

    def shortage(count: int) -> str:
        capacity = plan_capacity(empty, count, request.window, ceilings)
        disk = max(capacity.disk_bytes, COPIES * count * item_bytes)
        for name, needed, limit in (("disk", disk, ceilings.disk), ("memory", capacity.memory_bytes, ceilings.memory)):
            if needed > limit:
                return f"{needed / 1e9:,.1f} GB of the host's {name}, which can spare {limit / 1e9:,.1f} GB"
        return ""

    if not shortage(wanted):
        return plan_capacity(empty, wanted, request.window, ceilings)
    # The free space changes all the time, so the largest amount that fits now would be refused a moment later.
    fitting = bisect_left(range(1, wanted), True, key=lambda count: bool(shortage(count))) * 9 // 10
    smaller = f"--items {fitting}"
    if request.hours and request.items is None:
        smaller = f"--hours {float(f'{request.hours * fitting / wanted:.2g}'):g}"
    remedy = f"pass {smaller}, or make room on the host" if fitting >= MIN_ITEMS else "make room on the host"
    raise JobTooLargeError(f"the campaign needs {shortage(wanted)}", remedy=remedy)
