"""Deterministic sums, digests, sharding and quantization. Start with `vectors`. It imports only `errors`."""
