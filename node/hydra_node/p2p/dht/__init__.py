"""A Kademlia DHT with signed records, in which peers publish their addresses and their content.

From `transport`, it imports only the limits and the state files. Start reading at `service`.
"""
