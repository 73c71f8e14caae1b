"""Hydra: decentralized training on untrusted machines and data.

Use a `Client` to buy or sell data and training, or `Swarm` to train from your own loop with peers you trust.

Each package imports only from those below it:

    cli        the `hydra-node` program
    dashboard  the web page that shows jobs and campaigns, and from which an organizer runs a network
    hosting    a network that one machine hosts for a group
    gateway    the web page through which browsers contribute
    client     the Python API: `Client` and its handles
    web        the HTTP server of both pages
    daemon     the background process that serves and trains for a wallet
    jobs       planning, pricing, following, exporting and verifying a training job
    trainer    staking, computing gradients and claiming the pay
    campaigns  opening a paid call for data, submitting to it, and taking in its scores
    escrow     what jobs and campaigns share: validators, appeals, refunds and listings
    storage    a wallet's datasets, and what withdrawals erase of them
    networks   deploying and joining a network
    funds      a wallet's tokens
    machine    what this computer and its graphics cards can do
    transcription  drafting the transcripts of long recordings with a trained model
    collection what people have given: its record, each item's state, and the review
    evaluation how good a model is, and whether it beats the baseline
    session    a wallet's settings, chain connection and peer
    models     compiling a model and its data for trainers, and exporting the result
    runner     running and replaying a job's steps on this machine, in a sandbox
    swarm      training among peers who trust each other, without a chain
    devnet     local chains for development
    tasks      background work, and how a failed task is retried
    protocol   what roles and validators must agree on: jobs, campaigns and their results
    compute    exact arithmetic, traced graphs and optimizers
    allreduce  the fault-tolerant sum of the trainers' gradients
    datasets   reading and storing data
    batching   how a global batch is divided among unequal machines
    p2p        encrypted connections, peer discovery and block exchange
    ipfs       content-addressed storage and the bridge to Kubo
    chain      wallets, transactions, events and the contracts' bindings
    system     processes, memory and logging

Any package may import `errors` and `events`, which define what Hydra raises and reports to its user.

To follow a paid job, read `jobs.create`, then `trainer.agent`, then `hydra_validator.audit`.
"""

import ast
import importlib
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hydra_node.system import extras

if TYPE_CHECKING:
    from hydra_node import events as events
    from hydra_node.campaigns.contributing.status import SubmissionStatus as SubmissionStatus
    from hydra_node.campaigns.editing import Sentence as Sentence
    from hydra_node.campaigns.request import CampaignRequest as CampaignRequest
    from hydra_node.client.campaigns import Campaign as Campaign
    from hydra_node.client.client import Client as Client
    from hydra_node.client.collections import CollectionSummary as CollectionSummary
    from hydra_node.client.collections import HostedCollection as HostedCollection
    from hydra_node.client.datasets import Dataset as Dataset
    from hydra_node.client.jobs import Job as Job
    from hydra_node.client.storage import Storage as Storage
    from hydra_node.client.submissions import Submission as Submission
    from hydra_node.client.volunteer import Volunteer as Volunteer
    from hydra_node.client.volunteer import VolunteerStatus as VolunteerStatus
    from hydra_node.collection.parts import Part as Part
    from hydra_node.collection.review.submissions import Review as Review
    from hydra_node.collection.review.submissions import ReviewedItem as ReviewedItem
    from hydra_node.collection.review.submissions import ReviewedPerson as ReviewedPerson
    from hydra_node.collection.review.submissions import ReviewedSubmission as ReviewedSubmission
    from hydra_node.collection.texts import TextState as TextState
    from hydra_node.collection.texts import Transcript as Transcript
    from hydra_node.compute.exact.seeding import seeded as seeded
    from hydra_node.daemon.activity import Activity as Activity
    from hydra_node.daemon.activity import Earning as Earning
    from hydra_node.dashboard.server import run_dashboard as run_dashboard
    from hydra_node.datasets.readers import ReadOptions as ReadOptions
    from hydra_node.errors import HydraError as HydraError
    from hydra_node.escrow.listing import JobListing as JobListing
    from hydra_node.escrow.status import CampaignStatus as CampaignStatus
    from hydra_node.escrow.status import JobStatus as JobStatus
    from hydra_node.evaluation.curve import CurvePoint as CurvePoint
    from hydra_node.evaluation.curve import ValidationCurve as ValidationCurve
    from hydra_node.evaluation.results import Outcome as Outcome
    from hydra_node.funds.account import Balance as Balance
    from hydra_node.funds.account import Transaction as Transaction
    from hydra_node.gateway.devices import GatewayDevices as GatewayDevices
    from hydra_node.gateway.pay.invitations import Invitation as Invitation
    from hydra_node.gateway.service import GatewayOptions as GatewayOptions
    from hydra_node.gateway.service import run_gateway as run_gateway
    from hydra_node.hosting.folder import HostOptions as HostOptions
    from hydra_node.hosting.network import HostedNetwork as HostedNetwork
    from hydra_node.hosting.network import HostStatus as HostStatus
    from hydra_node.hosting.network import InvitationLinks as InvitationLinks
    from hydra_node.hosting.network import MemberStatus as MemberStatus
    from hydra_node.hosting.network import PersonStatus as PersonStatus
    from hydra_node.jobs.request import JobRequest as JobRequest
    from hydra_node.jobs.request import PaymentOptions as PaymentOptions
    from hydra_node.machine.diagnostics import Finding as Finding
    from hydra_node.models.options import TrainingOptions as TrainingOptions
    from hydra_node.networks.computers import Computer as Computer
    from hydra_node.networks.computers import ComputerState as ComputerState
    from hydra_node.protocol.campaigns.invitations import CampaignInvitation as CampaignInvitation
    from hydra_node.session.config import Config as Config
    from hydra_node.session.limits import Limits as Limits
    from hydra_node.session.operation import Operation as Operation
    from hydra_node.swarm.job import SwarmJob as SwarmJob
    from hydra_node.swarm.member import Swarm as Swarm


def _find_public_names() -> dict[str, str]:
    """Return the module of each public name. They are read from the imports above, which only type checkers run."""
    source = ast.parse(Path(__file__).read_bytes())
    block = next(each for each in source.body if isinstance(each, ast.If))
    imports = [each for each in block.body if isinstance(each, ast.ImportFrom) and each.module != __name__]
    return {alias.name: str(each.module) for each in imports for alias in each.names}


_MODULES = _find_public_names()
__all__ = list(_MODULES)


def __getattr__(name: str) -> Any:
    # Imported lazily so that processes that do not train never import torch.
    if name in _MODULES:
        with extras.explain_missing_imports():
            return getattr(importlib.import_module(_MODULES[name]), name)
    if name == "events":
        return importlib.import_module("hydra_node.events")
    raise AttributeError(f"module 'hydra_node' has no attribute {name!r}")
