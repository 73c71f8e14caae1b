"""Compute the digests that a job's validators sign to act together, exactly as the `TrainingRegistry` contract does.

The validators of a job can take three joint actions, called *moves*: certify training steps, restart the trainers, or
change which trainers hold the job's limited places (*seats*). Each validator signs `move_digest(...)` with
`ChainClient.sign_message`. Whoever has collected a quorum sends the signatures, in ascending order of signer, to the
contract's `certify`, `restart` or `seat`. The digest then becomes the job's *link*, which the next move's digest
covers. So two moves that follow the same link cannot both succeed.
"""

from enum import IntEnum

from eth_abi.abi import encode
from eth_hash.auto import keccak

from hydra_node.chain.abi.artifacts import load
from hydra_node.chain.abi.codec import encode_params
from hydra_node.chain.bindings.structs import Certificate, Launch, Seating
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.wallet.signatures import is_canonical, recover_signer

Move = Certificate | Launch | Seating

_REGISTRY = "TrainingRegistry"
_DIGEST_TYPES = ("uint256", "address", "uint256", "bytes32", "uint8", "bytes32")


class _Kind(IntEnum):
    """The contract's `Move`. Each name is also that of the function that makes the move."""

    CERTIFY = 0
    RESTART = 1
    SEAT = 2


_KINDS = {Certificate: _Kind.CERTIFY, Launch: _Kind.RESTART, Seating: _Kind.SEAT}


def move_digest(deployment: Deployment, job_id: int, link: bytes, move: Move) -> bytes:
    """Return the digest that a job's validators sign to take a joint action, or *move*, in the training contract.

    Args:
        deployment: The network's contracts, so that the signature is valid nowhere else.
        job_id: The training job.
        link: The digest of the job's previous move, or 32 zero bytes for the first.
        move: A `Certificate`, which certifies training steps; a `Launch`, which restarts the training with a list of
            trainers; or a `Seating`, which changes the trainers that hold the job's limited places.

    Raises:
        HydraError: A field of the move does not fit its Solidity type.
    """
    kind = _KINDS[type(move)]
    function = kind.name.lower()
    _, struct, _ = load(_REGISTRY).function(function)["inputs"]
    content = keccak(encode_params([struct], [move], function))
    values = (deployment.chain_id, deployment.address(_REGISTRY), job_id, link, int(kind), content)
    return keccak(encode(_DIGEST_TYPES, values))


def signer_of(digest: bytes, signature: bytes) -> str | None:
    """Return the address that signed `digest`, or None if the contract would not accept the signature.

    A signature has several encodings, of which the contract accepts one. A validator that sent another could otherwise
    make the transaction with everybody's signatures revert.
    """
    return recover_signer(digest, signature) if is_canonical(signature) else None
