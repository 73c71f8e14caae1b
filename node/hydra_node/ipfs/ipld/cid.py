"""Content identifiers (github.com/multiformats/cid), limited to SHA2-256 over raw, dag-pb and dag-cbor blocks."""

import hashlib
import re
from base64 import b32decode, b32encode
from dataclasses import dataclass
from enum import IntEnum
from typing import Self

import multiformats
from multiformats import multihash

from hydra_node.ipfs.errors import CorruptBlockError, InvalidCidError

DIGEST_BYTES = 32
MAX_BLOCK_BYTES = 2 * 1024 * 1024
"""The largest block that IPFS peers exchange. Larger content is chunked into a UnixFS file."""
MAX_TEXT = 128
_SHA2_256 = 0x12
_BASE32_V1 = re.compile("b[a-z2-7]{58}")


class Multicodec(IntEnum):
    """The format of an IPFS block: raw file data, a dag-pb node of a file or directory, or a dag-cbor document."""

    RAW = 0x55
    DAG_PB = 0x70
    DAG_CBOR = 0x71


# Hold a strong reference: multiformats fails if its cached hash function is collected during another thread's lookup.
_HASH_FUNCTION = multihash.get("sha2-256")
_HASH_FUNCTION.digest(b"")  # force lazy initialization, which is not thread-safe either

_PREFIXES = {bytes((1, codec, _SHA2_256, DIGEST_BYTES)): (codec, 1) for codec in Multicodec}
_PREFIXES[bytes((_SHA2_256, DIGEST_BYTES))] = (Multicodec.DAG_PB, 0)


@dataclass(frozen=True, slots=True, order=True)
class Cid:
    """The content identifier of a block.

    Attributes:
        codec: Format of the block.
        digest: 32-byte SHA2-256 digest of the block.
        version: 1 (printed in base32), or 0 (base58, dag-pb only), preserved for content from older Kubo nodes.
    """

    codec: Multicodec
    digest: bytes
    version: int = 1

    def __post_init__(self) -> None:
        if len(self.digest) != DIGEST_BYTES:
            raise InvalidCidError(f"a CID's digest has {len(self.digest)} bytes", expected=f"{DIGEST_BYTES}")
        if self.version not in (0, 1) or (self.version == 0 and self.codec is not Multicodec.DAG_PB):
            raise InvalidCidError(
                f"unsupported CIDv{self.version} with {self.codec.name}", expected="CIDv1, or CIDv0 with dag-pb"
            )

    @classmethod
    def of(cls, codec: Multicodec, data: bytes, version: int = 1) -> Self:
        """Compute the CID of the block `data`."""
        return cls(codec, hashlib.sha256(data).digest(), version)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a CIDv1 in any multibase encoding, or a CIDv0.

        Raises:
            InvalidCidError: The text is malformed or uses an unsupported codec or hash function.
        """
        if len(text) > MAX_TEXT:
            raise InvalidCidError(f"invalid CID: {len(text)} characters", expected=f"at most {MAX_TEXT}")
        if _BASE32_V1.fullmatch(text):
            # Fast path for canonical base32. Other encodings fall through to multiformats.
            cid = cls.from_bytes(b32decode(text[1:].upper() + "======"))
            if str(cid) == text:
                return cid
        try:
            data = bytes(multiformats.CID.decode(text))
        except MemoryError:
            raise
        except Exception as error:  # the library's errors for malformed input have no common base class
            raise InvalidCidError(f"{text!r} is not a valid CID", expected="a full CID (bafkrei...)") from error
        return cls.from_bytes(data)

    @classmethod
    def from_bytes(cls, data: bytes) -> Self:
        """Parse a binary CID, as used in dag-pb links.

        Raises:
            InvalidCidError: The CID is malformed or unsupported.
        """
        # Varints have one valid encoding, so the prefix decides. multiformats would take 300 us per CID.
        prefix = data[:-DIGEST_BYTES]
        if prefix not in _PREFIXES:
            raise InvalidCidError(
                f"invalid or unsupported CID {data[:MAX_TEXT].hex()}", expected="raw, dag-pb or dag-cbor with sha2-256"
            )
        codec, version = _PREFIXES[prefix]
        return cls(codec, data[-DIGEST_BYTES:], version)

    def __bytes__(self) -> bytes:
        """Return the binary CID. The codec and hash codes each fit in one varint byte."""
        multihash = bytes((_SHA2_256, DIGEST_BYTES)) + self.digest
        return multihash if self.version == 0 else bytes((1, self.codec)) + multihash

    def __str__(self) -> str:
        if self.version == 0:
            return str(multiformats.CID("base58btc", 0, "dag-pb", bytes(self)))
        # Lower-case base32 without padding is multibase "b"; the standard library is 100 times faster at it.
        return "b" + b32encode(bytes(self)).decode("ascii").rstrip("=").lower()

    def matches(self, data: bytes) -> bool:
        """Return whether `data` hashes to this CID."""
        return hashlib.sha256(data).digest() == self.digest

    def verify(self, data: bytes) -> None:
        """Raise CorruptBlockError unless `data` hashes to this CID."""
        if not self.matches(data):
            raise CorruptBlockError(f"{len(data)} bytes do not hash to {self}", remedy="fetch it again")
