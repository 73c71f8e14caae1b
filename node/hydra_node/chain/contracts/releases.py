"""What this release can do with a deployment: everything, only get funds out, or nothing."""

from hydra_node.chain.contracts import plan
from hydra_node.chain.deployment import Deployment
from hydra_node.system import release


def is_of_this_release(deployment: Deployment) -> bool:
    """Return whether this release's code leads to the deployment's addresses. Raises HydraError."""
    origin = deployment.origin
    if origin is None or origin.parameters.keys() != set(plan.parameter_names()):
        return False
    return plan.addresses_of(origin.factory, plan.parse_values(origin.parameters)) == deployment.addresses


def usable_deployment(deployment: Deployment, *, only_to_withdraw: bool = False) -> Deployment:
    """Return the deployment as a client must see it. It `is_older` only if it must be limited to `chain.frozen_abi`.

    Raises:
        OtherReleaseError: Its contracts are another release's, whose calls would revert without a reason.
    """
    if deployment.origin is None and not deployment.is_older:  # nothing tells whose they are
        return deployment
    if is_of_this_release(deployment):
        return deployment.replace(release=release.current())
    if only_to_withdraw and deployment.is_older:
        return deployment.replace(origin=None)  # this release may not understand its parameters
    raise deployment.mismatch()
