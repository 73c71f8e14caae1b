"""A Kademlia DHT with signed records."""
