"""A Kademlia distributed hash table (DHT), in which peers publish their addresses and the content that they provide.

`service` joins the network, publishes values and looks them up. `rpc` has the routing table and handles single
requests, whose wire format is in `messages`. `records` defines the signed values and stores them, and `udp` opens the
socket. Start reading at `service.Dht`.
"""
