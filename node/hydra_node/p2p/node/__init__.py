"""A running peer: transport and DHT, with reachability and liveness probes."""
