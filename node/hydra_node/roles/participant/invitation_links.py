"""The secret link with which a sponsor invites a contributor whose address it does not know."""

import re
import secrets

from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.errors import HydraError

_LINK = re.compile(r"#invite=([0-9]{1,18})-([0-9a-f]{64})\b")


def new_invitation_link(campaign: int, gateway: str) -> str:
    """Return a link with a new secret. Browsers do not send a fragment, so no server or proxy sees it."""
    return f"{gateway.partition('#')[0]}#invite={campaign}-{secrets.token_hex(32)}"


def invitation_key(link: str, campaign: int) -> Wallet:
    """Return the key of a link, which may be part of a message. Raises HydraError, which never quotes the link."""
    match = _LINK.search(link)
    if match is None:
        raise HydraError("the invitation is incomplete", expected="the whole link, including the part from #invite=")
    if int(match[1]) != campaign:
        raise HydraError(f"the invitation is for campaign {match[1]}, not for campaign {campaign}")
    return Wallet.from_key(match[2])
