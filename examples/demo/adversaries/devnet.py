"""The client of a participant that must run only on a devnet."""

import signal

from hydra_node import Client, Config, HydraError, events
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.system.processes import on_stop_request


def open_client(*, as_json: bool, on_event: events.Listener = lambda _: None) -> Client:
    """Return a client that prints its events, and let SIGTERM stop its work as Ctrl-C does.

    It also passes each event to `on_event`.

    Raises:
        HydraError: The configured chain is not a devnet.
    """
    show = _print_json if as_json else events.print_event

    def report(event: events.Event) -> None:
        show(event)
        on_event(event)

    client = Client(Config.load(), on_event=report)
    require_devnet(client)
    on_stop_request(signal.default_int_handler)
    return client


def require_devnet(client: Client) -> None:
    """Raise HydraError on a chain where an attack would cost real stake and other people's time."""
    chain_id = client.session.reader.deployment.chain_id
    if chain_id not in LOCAL_CHAINS:
        raise HydraError(
            f"cheats do not run on chain {chain_id}", expected="a devnet", remedy="start one: hydra-node devnet up"
        )


def _print_json(event: events.Event) -> None:
    print(event.to_json() + "\n", end="", flush=True)  # one write, because events come from several threads
