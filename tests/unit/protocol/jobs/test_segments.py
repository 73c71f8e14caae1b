import msgspec
import pytest

from hydra_node.allreduce.core.record import StepRecord
from hydra_node.protocol.jobs.segments import InvalidEvidenceError, SignedStep, decode_segment, encode_segment


def step_with(chunk_bytes: int) -> SignedStep:
    empty = {"int": 0, "bytes": b"", "dict": {}, "tuple": ()}
    required = (each for each in msgspec.structs.fields(StepRecord) if each.required)
    return SignedStep(StepRecord(**{each.name: empty[each.type.__name__] for each in required}), (bytes(chunk_bytes),))


@pytest.mark.parametrize("count", [0, 1, 15, 16])
def test_a_segment_is_read_on_both_sides_of_each_length_at_which_a_header_grows(count):
    overhead = len(msgspec.msgpack.encode(step_with(1000))) - 1000
    for size in (1000, 2**16 - 1, 2**16):
        steps = [step_with(size - overhead)] * count
        assert decode_segment(encode_segment(steps), 16) == steps


def test_a_segment_with_a_needlessly_long_header_is_refused():
    data = encode_segment([step_with(1000)])
    assert data[:2] == b"\x91\xc5"
    for other in (b"\xdc\0\1" + data[1:], b"\xdd\0\0\0\1" + data[1:], b"\x91\xc6\0\0" + data[2:]):
        assert msgspec.msgpack.decode(other) == msgspec.msgpack.decode(data)
        with pytest.raises(InvalidEvidenceError, match="canonical"):
            decode_segment(other, 1)
    with pytest.raises(InvalidEvidenceError, match="trailing"):
        decode_segment(data + b"\0", 1)
