// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import "./World.sol";

contract VotingTest is World {
    /// @dev The job, and its first vote.
    uint256 private constant ID = 1;

    function setUp() public override {
        super.setUp();
        offer.window = 2 days;
        next(work(openTraining()));
    }

    function test_phases_end_after_a_grace_period_or_when_everyone_has_acted() public {
        skip(100);
        for (uint256 i = 0; i < 6; ++i) {
            eq(voteOf(ID).reportEnd - block.timestamp, i < 4 ? 2 days - 100 : 6 hours + 100);
            _report(i, 32_768);
        }
        eq(voteOf(ID).commitEnd, block.timestamp + 2 days);
        commit(ID, 0, 5, _ballot());
        eq(voteOf(ID).commitEnd, block.timestamp + 6 hours);
        reveal(ID, 0, 4, _ballot());
        eq(voteOf(ID).revealEnd, block.timestamp + 6 hours);
        reveal(ID, 4, 5, _ballot());
        require(voting.isOver(ID) && voting.voter(ID, validator(4)).content == voteOf(ID).winner);
    }

    function test_abstentions_neither_win_nor_shorten_the_reveal_phase() public {
        commit(ID, 0, 6, abstention());
        reveal(ID, 0, 5, abstention());
        require(voteOf(ID).winner == 0 && voteOf(ID).revealEnd == block.timestamp + 2 days);
    }

    function test_half_a_jury_is_no_quorum_and_its_repetition_has_double_windows() public {
        next(ID);
        decide(ID, 3, _ballot());
        commit(ID, 0, 5, _ballot());
        eq(voteOf(ID).commitEnd, block.timestamp + 4 days);
        eq(voteOf(ID).attempt, 2);
    }

    function test_a_jury_phase_ends_early_only_when_everyone_has_acted() public {
        next(ID);
        commit(ID, 0, 5, _ballot());
        eq(voteOf(ID).commitEnd, block.timestamp + 2 days);
        commit(ID, 5, 6, _ballot());
        reveal(ID, 0, 5, _ballot());
        eq(voteOf(ID).revealEnd, block.timestamp + 2 days);
        reveal(ID, 5, 6, _ballot());
        require(voting.isOver(roundOf(ID).voteId));
    }

    function test_jury_weights_are_fixed_when_the_vote_opens() public {
        next(ID);
        unstake(Role.Validator, validator(0), 1);
        eq(voting.weightOf(2, validator(0)), STAKE);
    }

    function test_each_voter_acts_once_per_phase() public {
        fails(Voting.NotVoter.selector);
        _report(6, 0);
        outOfRange();
        _report(0, 32_769);
        _report(0, 0);
        fails(Voting.AlreadyVoted.selector);
        _report(0, 0);
        fails(Voting.OutsidePhase.selector, validator(0));
        voting.commit(ID, SALT);
        commit(ID, 0, 2, _ballot());
        fails(Voting.OutsidePhase.selector);
        _report(1, 0);
        fails(Voting.AlreadyVoted.selector, validator(0));
        voting.commit(ID, SALT);
        _refused(0, _ballot(), Voting.OutsidePhase.selector);
        reveal(ID, 0, 1, _ballot());
        _refused(0, _ballot(), Voting.AlreadyVoted.selector);
        _refused(1, abstention(), Voting.BallotMismatch.selector);
        _refused(2, _ballot(), Voting.BallotMismatch.selector);
        reach(voteOf(ID).revealEnd);
        _refused(1, _ballot(), Voting.OutsidePhase.selector);
    }

    function test_oversized_results() public {
        (Ballot memory many, Ballot memory long) = (_ballot(), _ballot());
        (many.result.penalties, long.result.evidenceCid) = (new uint256[](65), new string(97));
        commit(ID, 0, 1, many);
        commit(ID, 1, 6, long);
        _refused(0, many, Bounds.OutOfRange.selector);
        _refused(1, long, Bounds.OutOfRange.selector);
    }

    function test_any_other_witness_earns_nothing() public {
        Ballot memory near = _ballot();
        near.witness = 1;
        commit(ID, 0, 1, near);
        commit(ID, 1, 6, _ballot());
        reveal(ID, 0, 1, near);
        reveal(ID, 1, 6, _ballot());
        (, uint256[] memory weights) = voting.backers(ID, 0);
        require(weights[0] == 0 && weights[1] == 3);
    }

    function _ballot() private pure returns (Ballot memory) {
        return paying(ID, WORKER, PAY);
    }

    function _report(uint256 i, uint256 length) private {
        by(validator(i));
        voting.report(ID, new bytes(length));
    }

    function _refused(uint256 i, Ballot memory ballot, bytes4 reason) private {
        fails(reason, validator(i));
        voting.reveal(ID, ballot, SALT);
    }
}
