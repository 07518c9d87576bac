//! Tests of auctions, awards and the rank of pending tasks.

use super::*;
use crate::base::ids::{ChangeId, ClaimId, TaskId};
use crate::base::time::Now;
use crate::brain::context::Urgency;
use crate::brain::steward::StewardedApp;
use crate::brain::steward::round::AUCTIONS_BUDGET;
use crate::brain::test_support::{app, founder, machine};
use crate::brain::{Brain, edits};
use crate::ledger::Edit;
use crate::market::auction::{AWARD_RETRY_MS, Outstanding};
use crate::membership::{Member, State};
use crate::model::{Claim, Placement, Resources, Restart};
use crate::placement::preemption::Cost;
use crate::wire::market::{Award, AwardResult, NackReason};

#[test]
fn award_that_may_always_be_rejected_is_retried_with_a_delay() {
    let (app, bid) = (app("shop"), BidId([1; 16]));
    for (reason, waits) in [(NackReason::NoPort, true), (NackReason::NoRoom, false), (NackReason::Expired, false)] {
        let mut brain = founder();
        let machine = brain.env.cx.me();
        brain.steward.stewarded.insert(app.clone(), Box::<StewardedApp>::default());
        let (service, slots) = ("web".to_string(), vec![Slot::default()]);
        let award = Award { app: app.clone(), service: service.clone(), slots, ..Award::default() };
        let (app, award) = (app.clone(), Arc::new(award));
        let out = Outstanding { app, service, machine, award, again_ms: 0, claims: None };
        brain.steward.outstanding.insert(bid, out);
        brain.steward.handle_award_result(
            &mut brain.env,
            &mut brain.journals,
            machine,
            AwardResult { auction: 0, bid, answer: Err(reason) },
        );
        let stewarded = brain.steward.stewarded.values().next().unwrap();
        let waiting = stewarded.waiting.get("web").filter(|waiting| waiting.again_ms > brain.env.cx.now().ms);
        assert_eq!(waiting.is_some(), waits, "{:?}", stewarded.waiting);
        assert!(brain.steward.outstanding.is_empty());
    }
}

/// Advances time with heartbeats from the other machines. An isolated peer would replace nothing.
fn beat(brain: &mut Brain, now: Now) {
    (10..13).for_each(|n| brain.members_mut().heard(now, &PeerId([n; 32]), 1));
    brain.members_mut().tick(now);
}

#[test]
fn unanswered_award_stands_until_its_machine_is_lost() {
    for (restart, lost_after_ms, waits_ms) in
        [(Restart::Always, None, 2_000), (Restart::No, None, 30_000), (Restart::Always, Some(600_000), 600_000)]
    {
        // A removed machine will not start the task, so the service's timeout does not apply.
        for (leaves, waits_ms) in [(false, waits_ms), (true, 2_000)] {
            let (mut brain, machine) = (founder(), PeerId([9; 32]));
            let web = ServiceSpec { restart, lost_after_ms, ..ServiceSpec::default() };
            let spec = AppSpec { services: [("web".to_string(), web)].into(), single_run: false };
            edits::edit(&mut brain.env, &app("shop"), &Edit::Spec(spec), "test", ChangeId([1; 16]), Urgency::Now);
            let award = Arc::new(Award { slots: vec![Slot::default()], ..Award::default() });
            let (app, service) = (app("shop"), "web".to_string());
            let out = Outstanding { app, service, machine, award, again_ms: 0, claims: None };
            brain.steward.outstanding.insert(BidId([1; 16]), out);
            let mut now = brain.env.cx.now();
            for id in (9..13).map(|n| PeerId([n; 32])) {
                let member =
                    Member { id, rack: None, life: 1, restarting_until: None, wall: now.wall, draining: false };
                brain.members_mut().upsert(now, member);
            }
            match leaves {
                true => brain.members_mut().depart(now, &machine),
                false => brain.members_mut().verdict(now, &PeerId([10; 32]), &machine, 1),
            }
            while matches!(brain.env.peers.members().state(&machine), State::Alive | State::Suspect) {
                assert!(now.ms < 10_000, "the machine is neither down nor removed");
                now.ms += 500;
                beat(&mut brain, now);
            }
            let since_ms = if leaves { brain.env.cx.now().ms } else { now.ms };
            for (passed_ms, stands) in [(waits_ms - 1, true), (waits_ms + AWARD_RETRY_MS, false)] {
                brain.set_now(Now { ms: since_ms + passed_ms, ..brain.env.cx.now() });
                while now.ms + 500 < brain.env.cx.now().ms {
                    now.ms += 500;
                    beat(&mut brain, now);
                }
                brain.steward.resend_awards(&mut brain.env);
                let loss = brain.env.peers.members().loss(brain.env.cx.now(), &machine, waits_ms);
                let is_there = !brain.steward.outstanding.is_empty();
                assert_eq!(
                    is_there, stands,
                    "{restart:?}, leaves: {leaves}, {passed_ms} ms after {since_ms}: {loss:?}"
                );
            }
        }
    }
}

#[test]
fn batch_work_is_packed_on_gpus_unless_spread_is_requested() {
    let brain = founder();
    let has = BTreeMap::from([(brain.env.cx.me(), 3)]);
    for (restart, gpu_milli, spread, crowd) in [
        (Restart::No, 500, "", vec![0]),
        (Restart::No, 0, "", vec![3]),
        (Restart::No, 500, "zone", vec![0, 3]),
        (Restart::Always, 500, "", vec![3]),
    ] {
        let mut reservations = Resources::of(100, 1);
        reservations.set("gpu_milli", gpu_milli);
        let spread = Some(spread.to_string()).filter(|label| !label.is_empty()).into_iter().collect();
        let placement = Placement { spread, ..Placement::default() };
        let spec = ServiceSpec { restart, reservations, placement, ..ServiceSpec::default() };
        let found =
            spread_counts(&brain.env, &app("train"), "work", &spec, &has).at(&brain.env.cx.me(), &BTreeMap::new());
        assert_eq!(found, crowd, "{restart:?}, {gpu_milli}");
    }
}

#[test]
fn preempted_task_queues_from_the_time_of_preemption() {
    let (mut brain, ran_ms) = (founder(), 3_600_000);
    let (app, slot, left) = (app("shop"), "1".to_string(), brain.env.cx.now());
    let task = TaskId { app: app.clone(), service: "web".into(), slot: slot.clone() };
    let (accepted_at, ended_at) = (left.wall - ran_ms, Some(left.wall));
    let state = ClaimState::Preempted;
    let claim = Claim { id: ClaimId([1; 16]), task, state, accepted_at, ended_at, ..Claim::default() };
    brain.agent.write_claim(&mut brain.env, &claim, Urgency::Now);
    for (minutes, level) in [(0, 0), (4, 0), (11, 2)] {
        let waited_ms = minutes * 60_000;
        brain.set_now(Now { ms: left.ms + waited_ms, wall: left.wall + waited_ms });
        let rank = brain.steward.rank_of(&brain.env, &app, "web", 0, &[Slot { slot: slot.clone(), ..Slot::default() }]);
        assert_eq!(rank, Rank { level, since: left.wall, ran_ms }, "after {minutes} minutes");
    }
}

/// Opens an auction for tasks of a service, with this machine as the only candidate.
fn auction_for(brain: &mut Brain, service: &ServiceSpec, tasks: u32, alone: bool) -> (u64, Auction) {
    let me = brain.me();
    brain.index_mut().machines.insert(me, machine(0).into());
    let spec = AppSpec { services: [("web".to_string(), service.clone())].into(), single_run: false };
    edits::edit(&mut brain.env, &app("shop"), &Edit::Spec(spec), "test", ChangeId([1; 16]), Urgency::Now);
    let slots = (1..=tasks).map(|slot| Slot { slot: slot.to_string(), ..Slot::default() }).collect();
    let options = AuctionOptions { together: service.gang, single_run: alone };
    brain.steward.call_for_bids(&mut brain.env, (&app("shop"), "web", service), slots, options);
    brain.steward.auctions.pop_first().unwrap()
}

#[test]
fn nothing_is_preempted_while_other_machines_may_have_capacity() {
    let bid = |n: u8, count, cost| (PeerId([n; 32]), Bid { bid: BidId([n; 16]), count, cost, ..Bid::default() });
    let both = [bid(2, 1, None), bid(3, 9, Some(Cost::default()))];
    for (gang, over_others, bids, unasked, expected) in [
        (false, false, &both[..], None, [1, 0]),
        (false, true, &both[..], None, [1, 2]),
        (true, false, &both[..], None, [1, 2]),
        (false, false, &both[1..], None, [0, 3]),
        (false, false, &both[1..], Some(PeerId([4; 32])), [0, 0]),
    ] {
        let mut brain = founder();
        let (id, auction) = auction_for(&mut brain, &ServiceSpec { gang, ..ServiceSpec::default() }, 3, false);
        let (bids, next) = (bids.iter().cloned().collect(), unasked.into_iter().collect());
        brain.steward.decide(&mut brain.env, &mut brain.journals, id, Auction { over_others, bids, next, ..auction });
        let awarded = |n| brain.steward.outstanding.get(&BidId([n; 16])).map_or(0, |out| out.award.slots.len());
        assert_eq!([2, 3].map(awarded), expected, "gang: {gang}, over others: {over_others}, unasked: {unasked:?}");
    }
}

#[test]
fn single_run_takes_the_first_bid_unless_it_is_packed_on_gpus() {
    for (gpu_milli, alone) in [(0, true), (500, false)] {
        let mut reservations = Resources::of(100, 1);
        reservations.set("gpu_milli", gpu_milli);
        let service = ServiceSpec { reservations, ..ServiceSpec::default() };
        assert_eq!(auction_for(&mut founder(), &service, 1, true).1.alone, alone, "{gpu_milli}");
    }
}

#[test]
fn due_auctions_beyond_the_budget_are_decided_when_the_clock_advances() {
    let mut brain = founder();
    let now = brain.env.cx.now();
    let last = u64::from(AUCTIONS_BUDGET);
    let (_, auction) = auction_for(&mut brain, &ServiceSpec::default(), 1, false);
    for id in 0..=last {
        let due = new_auction(now.ms, auction.solicit.clone(), auction.revision, Vec::new(), BTreeSet::new());
        brain.steward.auctions.insert(id, Auction { deadline_ms: now.ms, ..due });
    }

    // All ticks of one trigger share the budget.
    for _ in 0..2 {
        brain.steward.decide_auctions(&mut brain.env, &mut brain.journals);
        assert_eq!(Vec::from_iter(brain.steward.auctions.keys().copied()), [last]);
    }

    brain.set_now(Now { ms: now.ms + 1, ..now });
    brain.steward.decide_auctions(&mut brain.env, &mut brain.journals);
    assert!(brain.steward.auctions.is_empty());
}
