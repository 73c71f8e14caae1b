"""Endpoint selection, without sockets or a real clock."""

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from hydra_node.chain.rpc.provider import INITIAL_COOLDOWN, MAX_BLOCKS_BEHIND, MAX_COOLDOWN, ChainInfo, EndpointPool

HERE = ChainInfo(1337, "0xaa", 100)


def test_primary_is_preferred_after_its_cooldown() -> None:
    endpoints = EndpointPool.create(3, None)
    assert endpoints.select(0.0) == 0
    endpoints = endpoints.record_failure(0, 0.0)
    assert endpoints.select(0.0) == 1
    endpoints = endpoints.record_failure(1, 0.0)
    assert endpoints.select(INITIAL_COOLDOWN - 0.01) == 2
    assert endpoints.select(INITIAL_COOLDOWN) == 0


def test_earliest_cooldown_is_selected_when_all_failed() -> None:
    endpoints = EndpointPool.create(2, None).record_failure(0, 0.0).record_failure(0, 1.0).record_failure(1, 1.5)
    assert (endpoints.in_cooldown(0, 2.0), endpoints.in_cooldown(1, 2.0)) == (True, True)
    assert endpoints.select(2.0) == 1


def test_success_resets_the_cooldown() -> None:
    endpoints = EndpointPool.create(1, None).record_failure(0, 0.0).record_failure(0, 0.0).record_failure(0, 0.0)
    assert endpoints.states[0].cooldown_until == 4 * INITIAL_COOLDOWN
    endpoints = endpoints.record_success(0).record_failure(0, 10.0)
    assert endpoints.states[0].cooldown_until == 10.0 + INITIAL_COOLDOWN


@given(failures=st.integers(1, 200))
def test_cooldown_is_bounded(failures: int) -> None:
    endpoints = EndpointPool.create(1, None)
    for _ in range(failures):
        endpoints = endpoints.record_failure(0, 0.0)
    assert INITIAL_COOLDOWN <= endpoints.states[0].cooldown_until <= MAX_COOLDOWN


def test_first_healthy_endpoint_fixes_the_chain() -> None:
    endpoints = EndpointPool.create(3, None).record_health_check(1, HERE)
    assert (endpoints.chain_id, endpoints.genesis) == (1337, "0xaa")
    assert endpoints.states[1].healthy
    endpoints = endpoints.record_health_check(0, replace(HERE, chain_id=5))
    assert endpoints.states[0].ban_reason == "serves chain 5, not 1337"
    endpoints = endpoints.record_health_check(2, replace(HERE, genesis="0xbb"))
    assert "different genesis block" in (endpoints.states[2].ban_reason or "")
    assert endpoints.record_failure(1, 0.0).select(0.0) == 1


def test_configured_chain_id_takes_precedence() -> None:
    endpoints = EndpointPool.create(1, 5).record_health_check(0, HERE)
    assert not endpoints.states[0].healthy
    assert endpoints.select(0.0) is None


def test_lagging_endpoint_is_healthy_once_synced() -> None:
    endpoints = EndpointPool.create(2, None).record_health_check(0, HERE).record_success(0, 200)
    late = replace(HERE, head=200 - MAX_BLOCKS_BEHIND - 1)
    assert not endpoints.record_health_check(1, late).states[1].healthy
    assert endpoints.record_health_check(1, replace(late, head=late.head + 1)).states[1].healthy


class AnyHistory(RuleBasedStateMachine):
    """An endpoint is selected unless all are banned, and a healthy one never serves another chain."""

    def __init__(self) -> None:
        super().__init__()
        self.endpoints = EndpointPool.create(3, None)
        self.now = 0.0

    @rule(seconds=st.floats(0.0, 100.0))
    def time_passes(self, seconds: float) -> None:
        self.now += seconds

    @rule(index=st.integers(0, 2))
    def fails(self, index: int) -> None:
        self.endpoints = self.endpoints.record_failure(index, self.now)
        assert not self.endpoints.states[index].healthy
        assert self.endpoints.in_cooldown(index, self.now)

    @rule(index=st.integers(0, 2), head=st.integers(0, 50))
    def answers(self, index: int, head: int) -> None:
        if self.endpoints.states[index].healthy:
            self.endpoints = self.endpoints.record_success(index, head)

    @rule(index=st.integers(0, 2), chain_id=st.integers(1, 2), genesis=st.sampled_from("ab"), head=st.integers(0, 50))
    def health_check(self, index: int, chain_id: int, genesis: str, head: int) -> None:
        if self.endpoints.states[index].ban_reason is None:
            before = self.endpoints
            self.endpoints = before.record_health_check(index, ChainInfo(chain_id, genesis, head))
            after = self.endpoints.states[index]
            if after.healthy:
                assert (chain_id, genesis) == (self.endpoints.chain_id, self.endpoints.genesis)
                assert head + MAX_BLOCKS_BEHIND >= before.highest

    @invariant()
    def selects_an_allowed_endpoint(self) -> None:
        allowed = [index for index, endpoint in enumerate(self.endpoints.states) if endpoint.ban_reason is None]
        select = self.endpoints.select(self.now)
        assert (select in allowed) if allowed else (select is None)
        ready = [index for index in allowed if not self.endpoints.in_cooldown(index, self.now)]
        assert not ready or select == ready[0]

    @invariant()
    def banned_is_never_healthy(self) -> None:
        assert not any(endpoint.healthy and endpoint.ban_reason for endpoint in self.endpoints.states)


TestAnyHistory = AnyHistory.TestCase
