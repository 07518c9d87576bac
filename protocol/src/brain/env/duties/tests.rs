//! Tests the eligibility for duties, and the wait for the first contact.

use std::sync::Arc;

use super::*;
use crate::base::time::Now;
use crate::brain::Brain;
use crate::brain::test_support::{founder, machine};
use crate::effect::Effect;
use crate::event::Event;
use crate::membership::Member;
use crate::model::Machine;

const WAIT_MS: u64 = 2_345;

fn add(brain: &mut Brain, number: u8, protocol: u32) -> PeerId {
    let id = PeerId([number; 32]);
    let now = brain.now();
    brain.index_mut().machine(id, Arc::new(Machine { protocol, ..machine(0) }));
    let member = Member { id, rack: None, life: 1, restarting_until: None, wall: now.wall, draining: false };
    brain.members_mut().upsert(now, member);
    id
}

/// Wakes a brain at the monotonic time `ms`. Returns whether it notifies the watchers of machines.
fn notifies_at(brain: &mut Brain, ms: u64) -> bool {
    let now = Now { ms, wall: brain.now().wall + ms - brain.now().ms };
    brain.handle(now, Event::Woke).iter().any(|effect| matches!(effect, Effect::Changed { machines: true, .. }))
}

#[test]
fn an_eligible_peer_is_a_live_member_with_the_protocol() {
    let mut brain = founder();
    let me = add(&mut brain, 1, PROTOCOL_POOL);
    let older = add(&mut brain, 2, PROTOCOL_POOL - 1);
    let departed = add(&mut brain, 3, PROTOCOL_POOL);
    let silent = add(&mut brain, 4, PROTOCOL_POOL);
    brain.index_mut().departed.insert(departed, None);
    for duty in [Duty::Keyed, Duty::Certificates, Duty::Pools, Duty::Backup, Duty::Floating] {
        assert_eq!(Vec::from_iter(brain.env.eligible_for(duty)), [me, silent], "{duty:?}");
    }
    assert_eq!(Vec::from_iter(brain.env.eligible_for(Duty::Pulls)), [me, older, silent]);
    assert!(!brain.env.is_eligible_for(Duty::Pulls, &PeerId([9; 32])));

    let now = brain.now();
    brain.members_mut().verdict(now, &older, &silent, 1);
    for ms in (100..20_000).step_by(100) {
        notifies_at(&mut brain, ms);
    }
    assert!(!brain.env.is_eligible_for(Duty::Keyed, &silent));
    assert_eq!(Vec::from_iter(brain.env.eligible_for(Duty::Keyed)), [me], "a lone survivor stays eligible");
}

#[test]
fn a_peer_that_awaits_its_first_contact_keeps_a_duty_and_does_not_act() {
    let mut brain = founder();
    let me = add(&mut brain, 1, PROTOCOL_POOL);
    brain.env.cx.suspend_writes(WAIT_MS);
    assert!(brain.env.is_eligible_for(Duty::Keyed, &me));
    assert!(!brain.env.acts_as(Some(me), WAIT_MS - 1));
    assert!(brain.env.acts_as(Some(me), WAIT_MS));
    assert!(!brain.env.acts_as(Some(PeerId([2; 32])), WAIT_MS) && !brain.env.acts_as(None, WAIT_MS));
}

#[test]
fn the_deadline_of_the_wait_notifies_the_watchers_once() {
    let mut brain = founder();
    brain.env.cx.suspend_writes(WAIT_MS);
    // The founder's other timers fire first.
    notifies_at(&mut brain, WAIT_MS - 2);
    assert!(!notifies_at(&mut brain, WAIT_MS - 1));
    assert_eq!(brain.next_deadline(), Some(WAIT_MS));
    assert!(notifies_at(&mut brain, WAIT_MS));
    assert!(!notifies_at(&mut brain, WAIT_MS + 1));
    assert!(brain.next_deadline() > Some(WAIT_MS));
}

#[test]
fn the_first_contact_notifies_the_watchers_once() {
    let mut brain = founder();
    brain.env.cx.suspend_writes(WAIT_MS);
    assert!(!notifies_at(&mut brain, 10));
    brain.env.end_first_contact_wait();
    assert!(notifies_at(&mut brain, 20));
    brain.env.end_first_contact_wait();
    assert!(!notifies_at(&mut brain, 30));
}
