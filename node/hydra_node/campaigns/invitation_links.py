"""The secret link with which a campaign's sponsor invites a contributor whose address it does not know.

The link holds a private key, and the sponsor invites that key's address on chain. The contributor then uses the key to
sign the invitation over to their own account.
"""

import re
import secrets

from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.errors import HydraError

_LINK = re.compile(r"#invite=([0-9]{1,18})-([0-9a-f]{64})\b")


def new_invitation_link(campaign: int, gateway: str) -> str:
    """Return a link to the page at the URL `gateway` that holds a new private key for an invitation to `campaign`.

    The key is in the URL's fragment, which browsers do not send, so no server or proxy sees it. With an empty
    `gateway`, the result is the fragment alone.
    """
    return f"{gateway.partition('#')[0]}#invite={campaign}-{secrets.token_hex(32)}"


def invitation_key(link: str, campaign: int) -> Wallet:
    """Extract the private key from an invitation link to `campaign`. The link may be surrounded by other text.

    Raises:
        HydraError: The link is incomplete, or for another campaign. The message never quotes the link.
    """
    match = _LINK.search(link)
    if match is None:
        raise HydraError("the invitation is incomplete", expected="the whole link, including the part from #invite=")
    if int(match[1]) != campaign:
        raise HydraError(f"the invitation is for campaign {match[1]}, not for campaign {campaign}")
    return Wallet.from_key(match[2])
