"""A later release can claim and withdraw on a network of this one, as long as nothing in frozen.txt changes.

A release may add lines to that file. If this test fails, keep the old form, and give the new one another name.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from hydra_node.chain import enums, frozen_abi, rewards
from hydra_node.chain.abi import artifacts
from hydra_node.chain.deployment import Deployment, Origin
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.p2p.dht import messages, records
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import BLOCKS_PROTOCOL
from hydra_node.p2p.transport import frames, handshake, relay
from hydra_node.protocol.jobs.registration import binding_message

PROMISED = Path(__file__).with_name("frozen.txt")
TOLERATED_ERRORS = {"BondNotDue", "NothingDue", "NothingToClaim"}  # when somebody else was faster
FORMATS: list[type[msgspec.Struct]] = [
    *(Deployment, Origin, rewards._Published, rewards._PublishedLeaf),
    *(handshake.Challenge, handshake.Proof, handshake.HandshakeResult, frames.MessageHeader),
    *(messages.Contact, messages.Ping, messages.FindRequest, messages.Retry, messages.Signed, messages.Response),
    records.Record,
]


def describe(parameters: list[Any]) -> str:
    def one(each: Any) -> str:
        members = describe(each["components"]) if "components" in each else ""
        return f"{each['type']}{members}{' indexed' * each.get('indexed', False)} {each['name']}".strip()

    return f"({', '.join(map(one, parameters))})"


def contracts() -> Iterator[str]:
    for title in frozen_abi.FUNCTIONS:
        contract, _, name = title.partition(".")
        entry = artifacts.load(contract).function(name)
        yield f"function {title}{describe(entry['inputs'])} -> {describe(entry['outputs'])}"
    for contract in artifacts.names():
        for kind, names in (("event", frozen_abi.EVENTS), ("error", TOLERATED_ERRORS)):
            for entry in artifacts.load(contract).entries(kind):
                if entry["name"] in names:
                    yield f"{kind} {contract}.{entry['name']}{describe(entry['inputs'])}"
    for enum in (enums.Role, enums.Kind, enums.State, enums.Stage, enums.Review, frames.FrameKind, frames.MessageType):
        yield from (f"enum {enum.__name__}.{name} = {member.value}" for name, member in enum.__members__.items())


def formats() -> Iterator[str]:
    for struct in FORMATS:
        config = struct.__struct_config__
        for place, name in enumerate(struct.__struct_encode_fields__):
            yield f"field {config.tag or struct.__name__}.{name}" + (f" at {place}" if config.array_like else "")
    account = "0x" + "11" * 20
    tree = rewards.RewardTree(1, [rewards.Reward(f"0x{each:040x}", each, bytes(32)) for each in range(1, 6)])
    wallet = Wallet.from_key(b"\1" * 32)
    identity = Identity.from_seed(bytes(32))
    yield f"rewards {tree.root.hex()}"
    yield f"hosted account {wallet.for_host(bytes(32)).address}"
    yield f"handshake {handshake.prove(identity, b'server', b'nonce', bytes(16), []).signature.hex()}"
    yield f"record {records.encode(records.make_record(identity, 'key', b'', sequence=1, expires=2)).hex()}"
    yield f"binding {binding_message(1, account, account).decode()}"
    yield f"frame {frames.data_prefix(1, 2).hex()}"
    yield f"protocols {BLOCKS_PROTOCOL} {relay.HOP_PROTOCOL} {relay.STOP_PROTOCOL}"


def test_what_a_withdrawal_needs_has_not_changed() -> None:
    promised = set(PROMISED.read_text(encoding="utf-8").splitlines())
    current = {*contracts(), *formats()}
    assert not promised - current, "users could no longer get their funds out of an older network"
    assert not {line for line in current - promised if line.startswith(("function", "event"))}, "add these to the file"


def test_no_frozen_function_can_spend_a_wallets_tokens() -> None:
    """The contracts of an older network are not verified."""
    assert {each for each in frozen_abi.FUNCTIONS if each.startswith("HydraToken.")} == {"HydraToken.balanceOf"}
