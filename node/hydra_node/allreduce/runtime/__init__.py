"""The asyncio driver that connects the sans-IO member to sockets and a workload."""
