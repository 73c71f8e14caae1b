"""A running peer, built on `transport` and `dht`. Start reading at `peer`."""
