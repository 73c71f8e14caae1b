"""Follow an open job or campaign to its end, and collect its result and its refund."""

import asyncio

from hydra_node.chain.enums import Kind
from hydra_node.compute.spec import job_title
from hydra_node.errors import HydraError
from hydra_node.events import (
    Listener,
    ModelPinned,
    Notice,
    Topic,
)
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.jobs.job import pin_model, publish_inputs
from hydra_node.protocol.terms import validator_stake
from hydra_node.roles.participant.documents import fetch_spec
from hydra_node.roles.participant.listing import NOUN
from hydra_node.roles.sponsor.funding import Sponsor
from hydra_node.session.node import Node
from hydra_node.session.operation import if_interrupted
from hydra_node.session.session import Session


async def resume(session: Session, report: Listener, number: int, *, wait: bool = True) -> Cid | None:
    """Start the sponsor's node and `follow` a job or campaign that is already open."""
    node = Node(session)
    async with node.shared(session.signer) as host:
        return await follow(Sponsor(host, session.signer, report), node, report, number, wait=wait)


async def follow(sponsor: Sponsor, node: Node, report: Listener, number: int, *, wait: bool) -> Cid | None:
    """Publish a job's inputs and serve them until it has ended. Then store its model or dataset, and return its CID.

    Without `wait`, return once validators hold the inputs, and leave the rest to a background node.
    """
    client = sponsor.client
    job = await asyncio.to_thread(client.escrow.job, number)
    noun = NOUN[job.kind]
    if job.kind == Kind.TRAINING and job.sponsor == client.address:
        await asyncio.to_thread(publish_inputs, client, sponsor.host.ipfs, number)
    hint = Notice(f"resume with: {client.command(f'{noun} wait {number}')}", Topic.INTERRUPTED, job=number)
    with if_interrupted(report, hint):
        if not wait:
            if await asyncio.to_thread(validator_stake, client):
                await sponsor.wait_for_committee(number)
            await asyncio.to_thread(node.hand_over, report, number)
            return None
        text = f"keep this running until validators have accepted; for its state, run: hydra-node {noun} show {number}"
        if not job.ended_at:
            report(Notice(text, Topic.KEEP_RUNNING, job=number))
        if job.kind == Kind.TRAINING:
            return await _follow_training(sponsor, report, number)
        await sponsor.wait_for_committee(number)
        dataset = await sponsor.build_dataset(number, node.session.config)
        await sponsor.refund(number)
        return dataset


async def _follow_training(sponsor: Sponsor, report: Listener, number: int) -> Cid | None:
    spec = await fetch_spec(sponsor.client, sponsor.host.ipfs, number)
    if spec is None:
        await sponsor.wait_for_settlement(number)
    else:
        await sponsor.wait_for_settlement(number, title=job_title(spec), inner_steps=spec.inner_steps)
    await sponsor.refund(number)
    try:
        cid = await pin_model(sponsor.client, sponsor.host.ipfs, number)
    except HydraError as error:
        report(Notice(str(error), Topic.MODEL_NOT_PINNED, job=number))
        return None
    export = sponsor.client.command(f"job export {number} --out FOLDER")
    report(ModelPinned(f"this node has the model; run: {export}", str(cid), job=number))
    return cid
