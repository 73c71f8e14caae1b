// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import "./World.sol";

contract JobEscrowTest is World {
    function test_opening_burns_a_fee_and_fixes_the_schedule() public {
        Job memory job = jobOf(open(Kind.Training, SPONSOR));
        eq(balance(SPONSOR), FUNDS - REWARD - OPENING_FEE);
        eq(escrow.burned(), OPENING_FEE);
        eq(escrow.openingFee(50 ether), 10 ether);
        eq(job.appealSeconds, 6 hours + 2 * WINDOW);
        eq(job.formBy, block.timestamp + 8 * WINDOW);
        eq(job.expiry, job.formBy + DURATION + 48 * WINDOW + 3 * job.appealSeconds);
        eq(jobOf(form(1)).expiry, job.expiry - 8 * WINDOW);
        fails(JobEscrow.UnknownJob.selector);
        escrow.job(2);
        job = jobOf(open(Kind.Campaign, SPONSOR));
        eq(job.expiry, job.formBy + DURATION + 32 * WINDOW + 2 * job.appealSeconds);
    }

    function test_bounds_of_terms() public {
        escrow.checkTerms(JobTerms(0, "c", 50 ether, 10 ether, 1 hours, 1 hours));
        escrow.checkTerms(JobTerms(0, new string(96), REWARD, REWARD / 100, 90 days, 2 days));
        for (uint256 i = 0; i < 9; ++i) {
            JobTerms memory terms = offer;
            if (i < 2) terms.specCid = new string(97 * i);
            else if (i < 4) terms.window = i == 2 ? 1 hours - 1 : 2 days + 1;
            else if (i < 6) terms.duration = i == 4 ? 1 hours - 1 : 90 days + 1;
            else if (i < 8) terms.validatorFee = i == 6 ? REWARD / 100 - 1 : REWARD / 5 + 1;
            else (terms.reward, terms.validatorFee) = (50 ether, 10 ether - 1);
            outOfRange();
            escrow.checkTerms(terms);
        }
        offer.reward = 1;
        vm.expectRevert(abi.encodeWithSelector(Bounds.OutOfRange.selector, "reward", 1, 50 ether, type(uint96).max));
        by(address(training));
        escrow.open(SPONSOR, Kind.Training, offer);
    }

    function test_claims_are_cumulative_and_outlive_the_job() public {
        uint256 id = work(openTraining());
        settle(id, paying(id, STRANGER, 5));
        eq(claim(id, STRANGER, 5), 5);
        fails(JobEscrow.NothingToClaim.selector);
        claim(id, STRANGER, 5);
        fails(JobEscrow.InvalidProof.selector);
        claim(id, STRANGER, 8);
        settle(id, paying(id, STRANGER, 8));
        skip(1000 days);
        advance(id);
        eq(claim(id, STRANGER, 8), 3);
        eq(balance(STRANGER), FUNDS + 8);
        eq(unowed(), 0);
    }

    function test_a_root_cannot_pay_more_than_its_total() public {
        uint256 id = work(openTraining());
        settle(id, paying(id, WORKER, 5));
        claim(id, WORKER, 5);
        settle(id, paying(id, STRANGER, 5));
        fails(JobEscrow.ExceedsTotal.selector);
        claim(id, STRANGER, 5);
    }

    function test_a_result_takes_no_reward_back_and_leaves_the_fee() public {
        uint256 id = work(openTraining());
        settle(id, paying(id, WORKER, 5));
        require(escrow.covers(id, 5) && escrow.covers(id, PAY));
        require(!escrow.covers(id, 4) && !escrow.covers(id, PAY + 1));
    }
}
