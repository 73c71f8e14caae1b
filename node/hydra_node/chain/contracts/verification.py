"""Verify that contracts from an untrusted source, such as a link, are genuine, and list what users must still trust."""

from collections import Counter
from itertools import pairwise
from statistics import median_low

from hydra_node.chain.abi.codec import encode_call
from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings import events
from hydra_node.chain.contracts import plan
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import validator_weights
from hydra_node.chain.contracts.releases import is_of_this_release
from hydra_node.chain.deployment import Deployment, InvalidDeploymentError, Origin
from hydra_node.chain.enums import Role
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.finality import finality_depth
from hydra_node.chain.rpc.client import Rpc

_REMEDY = "use the release of Hydra that deployed the contracts, or ask for a new link"
_SAMPLED_BLOCKS = 6
_ACCOUNTS = {"deployer", "treasury", "guardian", "operator", "token"}
_DRAND_NETWORK = {"drand_key", "drand_genesis", "drand_period"}


def verify(rpc: Rpc, deployment: Deployment) -> None:
    """Check that a deployment's contracts are genuine, and that their voting windows are long enough for the chain.

    Raises:
        WrongChainError: The endpoint serves another chain.
        InvalidDeploymentError: A contract is not genuine, events would be hidden, or the voting windows are too short.
    """
    verify_contracts(rpc, deployment)
    origin = _origin_of(deployment)
    values = plan.parse_values(origin.parameters)
    check_window(rpc, int(values["min_window"]))


def verify_contracts(rpc: Rpc, deployment: Deployment) -> None:
    """Check that a deployment's contracts have this release's code, and that nobody else controls them.

    The addresses prove the creation code and its arguments. The endpoint is trusted to report each contract's
    controllers, which are the only callers of its restricted functions. The deployment's first block must also be early
    enough that no event is missed.

    Raises:
        WrongChainError: The endpoint serves another chain.
        InvalidDeploymentError: A contract is missing, of another origin, older than stated, or has other controllers.
            Or a network that is not hosted has an operator.
    """
    origin = _origin_of(deployment)
    values = plan.parse_values(origin.parameters)
    if not is_of_this_release(deployment):
        raise InvalidDeploymentError("this release's code did not create these contracts", remedy=_REMEDY)
    check_operator(rpc, values)
    try:
        deployment.check(rpc)
    except InvalidDeploymentError as error:
        raise InvalidDeploymentError(error.what, remedy=_REMEDY) from error
    if deployment.block > rpc.w3.eth.block_number:
        raise InvalidDeploymentError(f"the chain has no block {deployment.block}", remedy=_REMEDY)
    scanned_from = rpc.w3.eth.get_block(deployment.block)["timestamp"]
    for contract in plan.contracts_of(origin.factory, values):
        if not contract.controllers:
            continue
        expected = [deployment.address(name) for name in contract.controllers]
        if _read(rpc, contract, "controllers") != rpc.w3.codec.encode(["address[]"], [expected]):
            raise InvalidDeploymentError(
                f"{contract.name} has the wrong controllers, so its deployer could take your funds",
                expected=f"exactly {', '.join(contract.controllers)}",
                remedy="do not use this deployment",
            )
        if int.from_bytes(_read(rpc, contract, "createdAt")) < scanned_from:
            raise InvalidDeploymentError(f"starting at block {deployment.block} would hide events", remedy=_REMEDY)


def check_operator(rpc: Rpc, values: plan.Values) -> None:
    """Raise InvalidDeploymentError if the parameters name an operator, who can cancel any job, on a non-hosted network.

    The members of a hosted network trust its host with everything anyway. The chain's ID does not tell whether there is
    a host, since a link can name any ID.
    """
    if values["operator"] != ZERO_ADDRESS and rpc.host_key is None:
        raise InvalidDeploymentError(
            f"these contracts would let the operator {values['operator']} cancel anybody's job",
            expected="no operator, except on a hosted network",
            remedy="use a deployment without one",
        )


def check_window(rpc: Rpc, window: int) -> None:
    """Raise InvalidDeploymentError if a voting window of `window` seconds is too short for this chain's finality.

    Voters wait until the previous phase of a vote is final, so the window must be at least twice that wait.
    """
    depth = finality_depth(rpc.chain_id)
    latest = rpc.w3.eth.block_number
    if not depth or latest < _SAMPLED_BLOCKS:
        return
    times = [rpc.w3.eth.get_block(latest - age)["timestamp"] for age in range(_SAMPLED_BLOCKS)]
    # The median ignores a single long gap between blocks, which would make a fast chain look slow.
    seconds = depth * median_low(later - earlier for later, earlier in pairwise(times))
    if window < 2 * seconds:
        raise InvalidDeploymentError(
            f"blocks of this chain take {seconds} s to become final, which leaves too little of a window of {window} s",
            remedy=f"deploy with --set min_window={3 * seconds} --set grace_seconds={seconds}, or on a faster chain",
        )


def trusted_parties(client: ChainClient) -> list[str]:
    """Return a phrase for each party that a user of a verified network must still trust, such as the token's issuer."""
    values = plan.parse_values(_origin_of(client.deployment).parameters)
    decimals = client.currency.decimals
    deployer = str(values["deployer"])
    nearest = plan.Parameters.nearest(values, decimals)
    usual = plan.Parameters(nearest.profile).values(deployer, decimals)
    public = plan.Parameters(plan.Profile.PUBLIC).values(deployer)

    parties = [
        "the validators: whoever has or adds over a third of their stake can take what is in jobs, "
        f"your stake included ({_describe_validators(client)})"
    ]
    if values["token"]:
        parties.append(f"the issuer of the token {values['token']}, whose code is not verified: check that address")
    else:
        parties.append(f"the treasury {values['treasury']}, which received all of this network's own token")
    parties.append(f"the guardian {values['guardian']}, who can pause new jobs for one week in four")
    if not values["drand_key"]:
        parties.append("the chain's block producers, who can choose committees")
    elif any(values[name] != public[name] for name in _DRAND_NETWORK):
        parties.append("the deployer, who has replaced drand's key or schedule and so can choose committees")
    else:
        parties.append("drand's League of Entropy, whose signatures draw committees")
    shortest_appeal = int(values["appeal_seconds"]) + int(values["appeal_windows"]) * int(values["min_window"])
    parties.append(
        f"the {nearest.profile} profile: stake counts after {values['maturity_seconds']:,} s, "
        f"and a false result can be final after {shortest_appeal:,} s"
    )
    for name in sorted(nearest.overrides.keys() - _ACCOUNTS - _DRAND_NETWORK):
        parties.append(f"the deployer's choice of {values[name]} for {name}, which is usually {usual[name]}")
    return parties


def _describe_validators(client: ChainClient) -> str:
    """Say how the votes are divided, and how they could be without any further deposit."""
    client.history.refresh()
    weights = Counter(validator_weights(client.history))
    waiting = _validator_deposits(client.history) - weights
    validators = weights.keys() | waiting.keys()
    if not validators:
        return "there are none yet"
    # Each validator's share is taken as if only its own stake matured. Otherwise, deposits that never do would make
    # the owner of today's votes look small.
    largest = max((weights[each] + waiting[each]) / (weights.total() + waiting[each]) for each in validators)
    if not waiting:
        return f"the largest of {len(validators)} has {largest:.0%}"
    waiting_share = waiting.total() / (weights.total() + waiting.total())
    return (
        f"the largest of {len(validators)} could have {largest:.0%}; "
        f"{waiting_share:.0%} of all stake has no vote now, but could get one"
    )


def _validator_deposits(history: EventStore) -> Counter[str]:
    """Return the wei that each validator has in the contract: voting, maturing, lapsed or being withdrawn."""
    deposits: Counter[str] = Counter()
    for staked in history.find(events.Staked, role=Role.VALIDATOR):
        deposits[staked.operator] += staked.amount
    for withdrawn in history.find(events.Withdrawn, role=Role.VALIDATOR):
        deposits[withdrawn.operator] -= withdrawn.amount
    for slashed in history.find(events.Slashed, role=Role.VALIDATOR):
        deposits[slashed.operator] -= slashed.amount
    return deposits


def _origin_of(deployment: Deployment) -> Origin:
    if deployment.origin is None:
        raise InvalidDeploymentError("the deployment file does not say how the contracts were created", remedy=_REMEDY)
    return deployment.origin


def _read(rpc: Rpc, contract: plan.PlannedContract, getter: str) -> bytes:
    call = {"to": contract.address, "data": "0x" + encode_call(contract.name, getter, ()).hex()}
    return bytes.fromhex(rpc.request("eth_call", call, "latest").removeprefix("0x"))
