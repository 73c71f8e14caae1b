"""The HTTP building blocks that Hydra's two web pages share: the gateway's page for phones, and the dashboard.

Start at `server`, an aiohttp server that rejects other sites and limits what one client can hold. `cache` fetches
documents from IPFS in the background, so that no request waits for a peer. This package has no page of its own.
"""
