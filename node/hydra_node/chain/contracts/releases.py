"""Decide what this release of Hydra can do with a network's contracts: everything, only withdraw funds, or nothing."""

from hydra_node.chain.contracts import plan
from hydra_node.chain.deployment import Deployment
from hydra_node.system import release


def is_of_this_release(deployment: Deployment) -> bool:
    """Return whether a deployment's contracts have this release's code, by recomputing their addresses from that code.

    Raises:
        HydraError: One of the deployment's parameters is invalid.
    """
    origin = deployment.origin
    if origin is None or origin.parameters.keys() != set(plan.parameter_names()):
        return False
    return plan.addresses_of(origin.factory, plan.parse_values(origin.parameters)) == deployment.addresses


def usable_deployment(deployment: Deployment, *, only_to_withdraw: bool = False) -> Deployment:
    """Check that this release of Hydra can use a deployment's contracts, and return the deployment to connect with.

    Contracts of an older release are accepted `only_to_withdraw` funds. The result then has `is_older` set, which
    limits a client to the functions in `chain.frozen_abi`.

    Raises:
        OtherReleaseError: The contracts are another release's, whose calls would revert without a reason.
    """
    if deployment.origin is None and not deployment.is_older:  # nothing tells whose they are
        return deployment
    if is_of_this_release(deployment):
        return deployment.replace(release=release.current())
    if only_to_withdraw and deployment.is_older:
        return deployment.replace(origin=None)  # this release may not understand its parameters
    raise deployment.mismatch()
