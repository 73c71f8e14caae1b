// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import "./World.sol";

contract SubmissionRegistryTest is World {
    uint256 private constant ID = 1;
    uint256 private constant FIRST = ID << 32 | 1;

    function setUp() public override {
        super.setUp();
        campaignTerms.maxSubmissions = 300;
        submit(openCampaign(), WORKER);
    }

    function test_bounds_of_terms() public {
        eq(submissions.terms(ID).maxSubmissions, 300);
        submissions.checkTerms(offer, CampaignTerms(PAY, 1, 15_000, 100 ether, 1, 0.1 ether, false));
        _invalid(0, 1, 64, 0);
        _invalid(PAY + 1, 1, 64, 0);
        _invalid(1, 0, 64, 0);
        _invalid(1, 1, 63, 0);
        _invalid(1, 1, 15_001, 0);
        _invalid(1, 1, 64, 100 ether + 1);
    }

    function test_the_penalties_have_a_bit_for_every_submission() public view {
        require(submissions.MAX_CAPACITY() <= 256 * voting.MAX_PENALTIES());
    }

    function test_an_invited_submission_has_a_fee_on_a_public_chain() public view {
        require(submissions.submissionFee(ID, 300, 0, 1, true) > submissions.minSubmissionFee());
    }

    function test_commitments_need_an_open_campaign() public {
        _closed(open(Kind.Campaign, SPONSOR));
        _closed(openTraining());
        reach(jobOf(ID).workEnd);
        _closed(ID);
    }

    function test_cancellation_closes_at_once_but_waits_for_reveals() public {
        cancel(ID, SPONSOR);
        _closed(ID);
        skip(WINDOW - 1);
        require(!settlements.isDue(ID));
        show(FIRST);
        advance(ID);
        require(roundOf(ID).stage == Stage.Voting);
    }

    function test_a_missing_reveal_delays_the_round_by_one_window_at_most() public {
        cancel(ID, SPONSOR);
        skip(WINDOW);
        advance(ID);
        fails(SubmissionRegistry.RevealTooLate.selector);
        show(FIRST);
    }

    function test_a_commitment_without_data_loses_its_place_and_its_bond() public {
        uint256[] memory ids = new uint256[](4);
        (ids[0], ids[1], ids[2], ids[3]) = (FIRST, FIRST, submit(ID, WORKER), submit(ID, WORKER));
        uint256 burned = escrow.burned();
        show(ids[2]);
        _revoke(ids[3], WORKER);
        skip(WINDOW - 1);
        submissions.expire(ids);
        eq(submissions.intake(ID).queuedItems, 2);
        skip(1);
        submissions.expire(ids);
        eq(submissions.intake(ID).queuedItems, 1);
        eq(submissions.intake(ID).unrevealed, 0);
        eq(escrow.burned() - burned, 2 * SUBMISSION_BOND);
        fails(SubmissionRegistry.WrongSubmissionState.selector);
        _revoke(FIRST, WORKER);
    }

    function test_a_signature_revokes_long_after_the_end() public {
        _relay(99, block.timestamp);
        skip(1000 days);
        advance(ID);
        submissions.settleBond(FIRST + 1);
        uint256 burned = escrow.burned();
        bytes[3] memory signed = [_revocation(98, ID), _revocation(99, ID + 1), _revocation(99, ID)];
        for (uint256 i = 0; i < 3; ++i) {
            if (i < 2) fails(SubmissionRegistry.InvalidSignature.selector);
            submissions.revokeFor(FIRST + 1, signed[i]);
        }
        require(submissions.submission(FIRST + 1).state == SubmissionState.Revoked);
        eq(escrow.burned(), burned);
    }

    function test_fees() public {
        eq(FUNDS - balance(WORKER), SUBMISSION_BOND + 0.1 ether + REWARD / 300 ** 4);
        outOfRange();
        submissions.commit(ID, lotOf(SALT), 0.1 ether);
        fails(SubmissionRegistry.CampaignFull.selector);
        submissions.submissionFee(ID, 301, 0, 1, false);
    }

    function test_a_relayer_pays_for_a_contributor_without_tokens() public {
        uint256 deadline = block.timestamp;
        fails(SubmissionRegistry.SignatureExpired.selector);
        _relay(99, deadline - 1);
        fails(SubmissionRegistry.InvalidSignature.selector);
        _relay(98, deadline);
        _relay(99, deadline);
        fails(SubmissionRegistry.InvalidSignature.selector);
        _relay(99, deadline);
        eq(balance(STRANGER), FUNDS - SUBMISSION_BOND - submissions.submissionFee(ID, 2, 1, 1, false));
    }

    function test_invalid_reveals() public {
        bytes32 commitment = submissions.commitmentOf(ID, WORKER, SALT, 1, CID, SALT);
        require(submissions.submission(FIRST).commitment == commitment);
        by(STRANGER);
        submissions.commit(ID, lotOf(commitmentBy(ID, WORKER)), FUNDS);
        fails(SubmissionRegistry.CommitmentMismatch.selector);
        show(FIRST + 1);
        outOfRange();
        submissions.reveal(FIRST, SALT, 1, "", SALT);
        by(WORKER);
        uint256 padded = submissions.commit(ID, Lot(commitment, 2, address(0), 0, 0, ""), FUNDS);
        fails(SubmissionRegistry.CommitmentMismatch.selector);
        show(padded);
        show(FIRST);
        fails(SubmissionRegistry.WrongSubmissionState.selector);
        show(FIRST);
        skip(WINDOW);
        fails(SubmissionRegistry.RevealTooLate.selector);
        show(FIRST + 1);
    }

    function test_only_the_contributor_revokes_and_only_once() public {
        fails(SubmissionRegistry.NotContributor.selector);
        _revoke(FIRST, STRANGER);
        _revoke(FIRST, WORKER);
        fails(SubmissionRegistry.WrongSubmissionState.selector);
        _revoke(FIRST, WORKER);
    }

    function test_bonds_return_for_data_that_was_revealed_and_served() public {
        for (uint256 i = 1; i < 258; ++i) {
            submit(ID, WORKER);
        }
        for (uint256 i = 1; i < 258; ++i) {
            show(FIRST + i);
        }
        _revoke(FIRST + 2, WORKER);
        next(ID);
        _revoke(FIRST + 3, WORKER);
        Ballot memory ballot = paying(ID, WORKER, PAY);
        ballot.result.penalties = new uint256[](2);
        ballot.result.penalties[1] = 2;
        decide(ID, 6, ballot);
        fails(SubmissionRegistry.BondNotDue.selector);
        submissions.settleBond(FIRST);
        next(ID);
        require(!_returned(0) && !_returned(257));
        require(_returned(1) && _returned(3) && _returned(256));
        eq(unowed() - escrow.ledger(1).total, 252 * SUBMISSION_BOND);
        fails(SubmissionRegistry.BondNotDue.selector);
        submissions.settleBond(FIRST + 1);
    }

    function _invalid(uint96 price, uint32 items, uint16 capacity, uint96 bond) private {
        campaignTerms = CampaignTerms(price, items, capacity, bond, 1, 0.1 ether, false);
        outOfRange();
        open(Kind.Campaign, SPONSOR);
    }

    function _closed(uint256 id) private {
        fails(SubmissionRegistry.CommitClosed.selector);
        submit(id, WORKER);
    }

    function _revocation(uint256 signer, uint256 id) private view returns (bytes memory) {
        bytes32 hash = keccak256(abi.encode(keccak256("Revoke(uint256 jobId,bytes32 commitment)"), id, SALT));
        return signature(signer, "Hydra submissions", address(submissions), hash);
    }

    function _relay(uint256 signer, uint256 deadline) private {
        bytes32 hash = keccak256(
            "Commit(uint256 jobId,address contributor,bytes32 commitment,uint32 itemCount,address invitation,"
            "uint32 minGuaranteed,uint32 minUnchecked,uint256 nonce,uint256 deadline)"
        );
        hash = keccak256(abi.encode(hash, ID, person(99), SALT, 1, address(0), 0, 0, 0, deadline));
        bytes memory signed = signature(signer, "Hydra submissions", address(submissions), hash);
        by(STRANGER);
        submissions.commitFor(ID, person(99), lotOf(SALT), FUNDS, deadline, signed);
    }

    function _revoke(uint256 submissionId, address who) private {
        by(who);
        submissions.revoke(submissionId);
    }

    function _returned(uint256 index) private returns (bool) {
        uint256 before = balance(WORKER);
        submissions.settleBond(FIRST + index);
        return balance(WORKER) == before + SUBMISSION_BOND;
    }
}
