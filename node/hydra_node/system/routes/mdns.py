"""Find a host in the local network by its key, with multicast DNS (RFC 6762).

The host announces a `.local` name that follows from its key. Phones resolve the name's A record, which anybody in the
network can forge. Members instead ask for a TXT record, in which the host has signed its address. A forged answer is
therefore dropped before it costs a connection, and no number of them can displace the true one.
"""

import contextlib
import hashlib
import logging
import socket
import time
from collections.abc import AsyncIterator

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from zeroconf import DNSOutgoing, DNSQuestion, DNSText, RecordUpdate, RecordUpdateListener, ServiceInfo, Zeroconf
from zeroconf import Error as ZeroconfError
from zeroconf.asyncio import AsyncZeroconf

log = logging.getLogger(__name__)
logging.getLogger("zeroconf").setLevel(logging.ERROR)  # it warns with a traceback whenever an address has gone

SERVICE = "_hydra._tcp.local."
SEARCH_SECONDS = 1.5
"""How long a search of the local network waits for the host's answer.

An mDNS responder delays its answer by up to 1.2 s if it has just sent the same one.
"""
_DOMAIN = b"hydra-mdns/1:"
_TXT_PREFIX = b"at="
_ADDRESS_BYTES = 6  # an IPv4 address and a port
_QUERY_FLAGS, _TYPE_TXT, _CLASS_IN = 0, 16, 1


def name_of(host_key: bytes) -> str:
    """Return the mDNS name of the host with this public key, such as "hydra-0123456789ab.local".

    The name is a hash, so it does not reveal the key.
    """
    return f"hydra-{hashlib.sha256(host_key).hexdigest()[:12]}.local"


def _instance_of(host_key: bytes) -> str:
    return name_of(host_key).removesuffix("local") + SERVICE


@contextlib.asynccontextmanager
async def announce_host(key: Ed25519PrivateKey, host: str, port: int) -> AsyncIterator[None]:
    """Announce a hosted network's host in the local network by mDNS, for as long as the context is open.

    The announcement has the IPv4 address `host` and the `port`, signed with the host's `key`. A failure is only logged.
    """
    host_key = key.public_key().public_bytes_raw()
    address = socket.inet_aton(host) + port.to_bytes(2)
    entry = _TXT_PREFIX + address + key.sign(_DOMAIN + address)
    service = ServiceInfo(
        SERVICE,
        _instance_of(host_key),
        port=port,
        properties=bytes([len(entry)]) + entry,
        server=f"{name_of(host_key)}.",
        parsed_addresses=[host],
    )
    async with contextlib.AsyncExitStack() as stack:
        try:
            responder = await stack.enter_async_context(AsyncZeroconf([host]))
            # Without `cooperating_responders`, whoever claims the name first would keep the host from announcing it.
            await responder.async_register_service(service, cooperating_responders=True)
        except (OSError, ZeroconfError) as error:
            log.warning("cannot announce this host in the local network: %s", error)
        yield


def search(host_key: bytes) -> list[tuple[str, int]]:
    """Search the local network for the host with this public key, and return its IPv4 addresses with their ports.

    Only addresses that the host has signed are returned, so the list is empty if the host does not answer. The call
    always blocks for `SEARCH_SECONDS`, because the first answer may be a replay of an earlier address.
    """
    answers = _SignedAddresses(host_key)
    question = DNSOutgoing(_QUERY_FLAGS)
    question.add_question(DNSQuestion(_instance_of(host_key), _TYPE_TXT, _CLASS_IN))
    try:
        with Zeroconf(use_asyncio=False) as zeroconf:
            zeroconf.add_listener(answers, None)
            zeroconf.send(question)
            time.sleep(SEARCH_SECONDS)
    except (OSError, RuntimeError, ZeroconfError) as error:  # a RuntimeError if this machine is in no network
        log.debug("cannot search the local network: %s", error)
    return list(answers.found)


class _SignedAddresses(RecordUpdateListener):
    """Collects the addresses in all answers that the host has signed. A cache would let a forged one replace them."""

    def __init__(self, host_key: bytes) -> None:
        self.found: set[tuple[str, int]] = set()
        self._key = Ed25519PublicKey.from_public_bytes(host_key)

    def async_update_records(self, zc: Zeroconf, now: float, records: list[RecordUpdate]) -> None:
        for text in (each.new.text for each in records if isinstance(each.new, DNSText)):
            signed = text[1:].removeprefix(_TXT_PREFIX)  # the first byte is the length
            address, signature = signed[:_ADDRESS_BYTES], signed[_ADDRESS_BYTES:]
            with contextlib.suppress(InvalidSignature):
                # The prefix keeps a signature that the host has made for another purpose from passing as an address.
                self._key.verify(signature, _DOMAIN + address)
                self.found.add((socket.inet_ntoa(address[:4]), int.from_bytes(address[4:])))
