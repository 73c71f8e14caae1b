"""The all-reduce's arithmetic on gradient vectors, which must give the same bits on every machine.

`vectors` sums, hashes, slices and clips them, and `codec` quantizes and serializes them. `bounds` limits the norm of a
sum, and `sharding` decides which members sum how much. Start with `vectors`. The package imports only `errors`.
"""
