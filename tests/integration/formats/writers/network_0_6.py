"""With 0.6.0, host an open campaign for speech and a closed one for rows, end with a crash, and back the network up.

The arguments are two free ports. The files to give are in the current folder.
"""

import asyncio
import importlib
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import psutil

hydra: Any = importlib.import_module("hydra_node")
supervisor: Any = importlib.import_module("hydra_node.system.supervisor")
background: Any = importlib.import_module("hydra_node.daemon.background")
phones: Any = importlib.import_module("harness.scripted_person")
PATIENCE_SECONDS = 180


async def give(link, name, first_prompt, until=None):
    async with phones.ScriptedPerson.opening(link, name) as person:
        offered = await person.wait_for_campaign(1)
        rows = [{"audio": clip} for clip in np.load(f"{name}.npy")]
        answer = await person.submit(offered, phones.encode_upload(offered, rows, [first_prompt, first_prompt + 1]))
        if until:
            await person.poll_until(1, answer["id"], until)
        return {"link": person.link, "commitment": answer["commitment"]}


def ask(person, path, body, **query):
    async def ask():
        async with phones.ScriptedPerson.opening(person["link"]) as phone:
            return await phone.ask(path, json.dumps(body).encode(), **query)

    return asyncio.run(ask())


def collect_speech(owner, network, link):
    names = enumerate(["Ada", "Bola", "Chidi"])
    people = {name: asyncio.run(give(link, name, 2 * index, "revealed")) for index, name in names}
    network.confirm_people(*people)
    ask(people["Chidi"], "/data/withdrawals", {}, campaign=1, commitment=people["Chidi"]["commitment"])
    listen = {"action": "listen", "campaign": 1}
    ticket = supervisor.poll(lambda: ask(people["Chidi"], "/listening", listen).get("ticket"), PATIENCE_SECONDS)
    ask(people["Chidi"], "/listening", {"action": "vote", "campaign": 1, "ticket": ticket, "verdict": "keep"})
    assert supervisor.poll(lambda: len(owner.campaign(1).review().submissions()) >= 2, PATIENCE_SECONDS)
    review = owner.campaign(1).review()
    review.correct(1, 0, "the right words")
    review.drop(2, [0])
    owner.dataset("campaign:1").export("expected-speech.parquet")  # also tells the page of the review
    return people


def collect_rows(owner, member):
    table = owner.create_campaign(hydra.CampaignRequest(reference="examples.csv", items=100))
    given = [member.campaign(2).submit(f"{name}.csv") for name in ("kept", "withdrawn")]
    table.cancel()
    table.wait()
    given[1].cancel()
    table.export("expected.parquet")


def main(port, page_port):
    owner, member = hydra.Client(), hydra.Client(hydra.Config.load(home=Path("member").absolute()))
    network = hydra.HostedNetwork(owner)
    try:
        status = network.start(address="127.0.0.1", port=port, page_port=page_port, at_boot=False)
        link = status.invitations[0].page_link
        member.join(status.invitations[0].link, name="mo")
        owner.create_campaign(hydra.CampaignRequest(prompts="sentences.txt", hours=0.05, items=100, encoder="none"))
        with ThreadPoolExecutor() as pool:
            rows = pool.submit(collect_rows, owner, member)
            people = collect_speech(hydra.Client(), network, link)
            rows.result()
        # The page thanks for one more upload, of which the chain never learns.
        host = psutil.Process(status.pid)
        host.suspend()
        try:
            people["Dayo"] = asyncio.run(give(link, "Dayo", 6))
        finally:
            processes = [host, *host.children(recursive=True)]
            for process in processes:
                process.kill()
            psutil.wait_procs(processes, PATIENCE_SECONDS)
    finally:
        network.stop()
        background.stop(member.session.node_folder)
    network.backup("backup.zip")
    print(json.dumps(people))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
