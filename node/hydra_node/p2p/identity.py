"""Peer identity: an Ed25519 key pair and the peer ID that embeds its public key.

Peer IDs use the libp2p format: the base58btc identity multihash of the protobuf-encoded public key, which for Ed25519
always starts with `12D3KooW`. A peer ID is therefore enough to verify its owner's signatures.
"""

import contextlib
import os
from functools import lru_cache
from pathlib import Path
from typing import NewType, Self

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from nacl.exceptions import CryptoError
from nacl.signing import VerifyKey

from hydra_node.p2p.errors import IdentityFileUnusableError, InvalidPeerIdError
from hydra_node.system.filesystem import create_private

PeerId = NewType("PeerId", str)

PUBLIC_KEY_SIZE = 32
SIGNATURE_SIZE = 64

# identity multihash (code 0, 36 bytes) of the protobuf {type: Ed25519 (1), data: 32 bytes}
_PEER_ID_PREFIX = bytes.fromhex("0024" + "0801" + "1220")
_MAX_PEER_ID_TEXT = 64


@lru_cache(maxsize=4096)
def peer_id_of(public_key: bytes) -> PeerId:
    """Return the peer ID of a raw 32-byte Ed25519 public key. Raises InvalidPeerIdError."""
    if len(public_key) != PUBLIC_KEY_SIZE:
        raise InvalidPeerIdError(f"public key has {len(public_key)} bytes", expected=f"{PUBLIC_KEY_SIZE} bytes")
    from multiformats import multibase  # which most commands can do without

    return PeerId(multibase.encode(_PEER_ID_PREFIX + public_key, "base58btc")[1:])


@lru_cache(maxsize=4096)
def public_key_of(peer_id: str) -> bytes:
    """Return the raw 32-byte public key embedded in a peer ID. Raises InvalidPeerIdError."""
    expected = "an Ed25519 peer ID of the form 12D3KooW..."
    if not isinstance(peer_id, str) or not 0 < len(peer_id) <= _MAX_PEER_ID_TEXT:
        raise InvalidPeerIdError("invalid peer ID length", expected=expected)
    from multiformats import multibase

    try:
        raw = multibase.decode("z" + peer_id)
    except (ValueError, KeyError) as error:
        raise InvalidPeerIdError(f"{peer_id!r} is not base58", expected=expected) from error
    key = raw[len(_PEER_ID_PREFIX) :]
    if not raw.startswith(_PEER_ID_PREFIX) or len(key) != PUBLIC_KEY_SIZE or peer_id_of(key) != peer_id:
        raise InvalidPeerIdError(f"{peer_id!r} is not a peer ID", expected=expected)
    return key


def parse_peer_id(text: str) -> PeerId:
    """Validate a peer ID. Raises InvalidPeerIdError."""
    public_key_of(text)
    return PeerId(text)


def _with_domain(domain: str, message: bytes) -> bytes:
    """Prefix the message with its domain, so that a signature cannot be reused for another purpose."""
    name = domain.encode()
    return b"hydra-signature/1:" + len(name).to_bytes(2, "big") + name + message


def verify(peer_id: str, message: bytes, signature: bytes, *, domain: str = "message") -> bool:
    """Return whether `signature` is the peer's signature of `message`. Malformed input returns False.

    `domain` names the signature's purpose, and must equal the one that was passed to `Identity.sign`.
    """
    try:
        # libsodium is twice as fast as OpenSSL here, and rejects weak keys whose signatures match many messages.
        VerifyKey(public_key_of(peer_id)).verify(_with_domain(domain, message), signature)
    except InvalidPeerIdError, CryptoError:
        return False
    return True


class Identity:
    """A peer's Ed25519 key pair, with which it signs messages and authenticates its connections.

    Attributes:
        public_key: Raw 32-byte public key.
    """

    __slots__ = ("_key", "public_key")

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = key
        self.public_key: bytes = key.public_key().public_bytes_raw()

    @property
    def peer_id(self) -> PeerId:
        """The libp2p peer ID, which is derived from the public key."""
        return peer_id_of(self.public_key)  # on demand, since it imports a library that is slow to load

    def __repr__(self) -> str:
        return f"Identity({self.peer_id})"

    @classmethod
    def generate(cls) -> Self:
        """Generate a random identity without saving it."""
        return cls(Ed25519PrivateKey.generate())

    @classmethod
    def from_seed(cls, seed: bytes) -> Self:
        """Return the identity whose private key is these 32 secret bytes."""
        return cls(Ed25519PrivateKey.from_private_bytes(seed))

    @classmethod
    def load_or_create(cls, path: Path) -> Self:
        """Load an identity, creating it first if necessary. Concurrent callers all get the same key.

        Args:
            path: PEM key file. A new file gets mode 600.

        Raises:
            IdentityFileUnusableError: The file cannot be created or loaded.
        """
        if not path.exists():
            pem = Ed25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                with contextlib.suppress(FileExistsError):  # another process has won the race, and its key stays
                    create_private(path, pem)
            except OSError as error:
                what = f"cannot create a file in {path.parent} ({error.strerror})"
                raise IdentityFileUnusableError(what, remedy="choose a writable directory") from error
        return cls.load(path)

    @classmethod
    def load(cls, path: Path) -> Self:
        """Load an identity from the PEM file `path`.

        Raises:
            IdentityFileUnusableError: The file is unreadable, corrupt, not Ed25519, or accessible to other users.
        """
        try:
            mode = path.stat().st_mode
            pem = path.read_bytes()
        except OSError as error:
            raise IdentityFileUnusableError(f"cannot read the peer key {path}: {error.strerror}") from error
        if os.name == "posix" and mode & 0o077:
            raise IdentityFileUnusableError(
                f"the peer key {path} is readable by others",
                expected="mode 600",
                remedy=f"run: chmod 600 {path}",
            )
        try:
            key = load_pem_private_key(pem, password=None)
        except (ValueError, TypeError) as error:
            raise IdentityFileUnusableError(
                f"the peer key {path} is corrupt", remedy="restore it, or move it away to get a new identity"
            ) from error
        if not isinstance(key, Ed25519PrivateKey):
            raise IdentityFileUnusableError(f"the peer key {path} has the wrong key type", expected="an Ed25519 key")
        return cls(key)

    def sign(self, message: bytes, *, domain: str = "message") -> bytes:
        """Sign a message.

        Args:
            message: Bytes to sign.
            domain: Domain separator. The signature verifies only with the same value.

        Returns:
            The 64-byte Ed25519 signature.
        """
        return self._key.sign(_with_domain(domain, message))

    def private_key(self) -> Ed25519PrivateKey:
        """Return the private key, for uses other than `sign`, such as a TLS certificate."""
        return self._key
