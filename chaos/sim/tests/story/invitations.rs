//! Tests counted and reusable invitations, their revocation, and the admissions that a healed partition undoes.

use rialto_protocol::base::ids::{InvitationId, PeerId};
use rialto_protocol::base::injected_bug::InjectedBug as BrainBug;
use rialto_protocol::effect::Reply;
use rialto_protocol::event::Request;
use rialto_protocol::ledger::record::Kind;
use rialto_sim::World;
use rialto_sim::invariants::ADMISSIONS;
use rialto_sim::test_cluster::{TestCluster, service};

const HOUR_MS: u64 = 3_600_000;

fn call(cluster: &mut TestCluster, at: usize, request: Request) -> Result<Reply, String> {
    cluster.world.call(at, request).expect("the peer responds").map_err(|error| error.to_string())
}

/// Creates invitation `number`, which is reusable if it has no count.
fn invite_for(
    cluster: &mut TestCluster,
    at: usize,
    number: u8,
    uses: Option<u32>,
    ttl_ms: u64,
) -> Result<Reply, String> {
    let (invitation, secret_hash) = (InvitationId([number; 16]), [number; 32]);
    let request = match uses {
        Some(uses) => Request::Invite { invitation, secret_hash, uses, ttl_ms },
        None => Request::InviteReusable { invitation, secret_hash, ttl_ms },
    };
    call(cluster, at, request)
}

fn invite(cluster: &mut TestCluster, at: usize, number: u8, uses: Option<u32>) {
    invite_for(cluster, at, number, uses, 24 * HOUR_MS).unwrap();
    cluster.run(1_000);
}

fn admit(cluster: &mut TestCluster, at: usize, number: u8, key: PeerId) -> Result<Reply, String> {
    let (invitation, secret_hash) = (InvitationId([number; 16]), [number; 32]);
    let reply = call(cluster, at, Request::Admit { key, cluster: cluster.world.cluster, invitation, secret_hash });
    cluster.run(1_000);
    reply
}

/// Lets a reinstalled machine join at `at`.
fn join(cluster: &mut TestCluster, machine: usize, at: usize, number: u8) -> PeerId {
    let key = cluster.world.machines[machine].id;
    let Ok(Reply::Admitted { chain }) = admit(cluster, at, number, key) else { panic!("m{machine} is not admitted") };
    cluster.world.start_admitted(machine, chain);
    cluster.run(8_000);
    key
}

fn revoke(cluster: &mut TestCluster, at: usize, number: u8, inviter: usize) -> Result<Reply, String> {
    let (invitation, inviter) = (InvitationId([number; 16]), cluster.world.machines[inviter].id);
    call(cluster, at, Request::Revoke { invitation, inviter })
}

fn remove(cluster: &mut TestCluster, at: usize, peer: PeerId, last: Option<u64>) {
    call(cluster, at, Request::Depart { peer, force: true, last }).unwrap();
    cluster.run(3_000);
}

fn key(number: u8) -> PeerId {
    PeerId([number; 32])
}

fn uses_left(cluster: &TestCluster, at: usize) -> Vec<Option<u32>> {
    cluster.view(at).invitations().invitations.iter().map(|row| row.uses_left).collect()
}

fn is_member(cluster: &TestCluster, at: usize, peer: &PeerId) -> bool {
    cluster.view(at).secret_readers().contains(peer)
}

/// Three members, with settings that apply from their first start.
fn configured(configure: impl FnOnce(&mut World)) -> TestCluster {
    let mut cluster = TestCluster::new(1, 1);
    cluster.world = World::new(1, 3);
    configure(&mut cluster.world);
    cluster.world.gather();
    cluster.run(5_000);
    cluster
}

/// Three members, and two machines that are ready to join.
fn with_spares(seed: u64) -> TestCluster {
    let mut cluster = TestCluster::new(seed, 5);
    [3, 4].into_iter().for_each(|at| cluster.world.reinstall(at));
    cluster
}

#[test]
fn counted_uses_are_listed_everywhere_and_spent_at_the_inviter() {
    let mut cluster = TestCluster::new(1, 3);
    invite(&mut cluster, 0, 1, Some(2));
    assert!(admit(&mut cluster, 1, 1, key(1)).unwrap_err().contains("another peer"));
    admit(&mut cluster, 0, 1, key(1)).unwrap();
    admit(&mut cluster, 0, 1, key(1)).expect("a retry is free");
    cluster.world.crash(0, true);
    cluster.world.start(0);
    cluster.run(5_000);
    assert_eq!([0, 2].map(|at| uses_left(&cluster, at)), [[Some(1)]; 2]);
    admit(&mut cluster, 0, 1, key(2)).unwrap();
    assert!(admit(&mut cluster, 0, 1, key(3)).unwrap_err().contains("used up"));
    assert_eq!(uses_left(&cluster, 2), []);
}

#[test]
fn a_healed_partition_undoes_later_admissions_whatever_the_clocks_show() {
    for (seed, uses, offset_ms) in [(1, Some(9), 3_600_000), (2, Some(9), -3_600_000), (3, None, -3_600_000)] {
        let mut cluster = with_spares(seed);
        cluster.world.machines[0].wall_offset_ms = offset_ms;
        invite(&mut cluster, 0, 1, uses);
        admit(&mut cluster, 0, 1, key(1)).unwrap();
        cluster.cut_off(1);
        revoke(&mut cluster, 1, 1, 0).unwrap();
        let late = join(&mut cluster, 3, if uses.is_some() { 0 } else { 2 }, 1);
        invite(&mut cluster, 3, 2, Some(1));
        let child = join(&mut cluster, 4, 3, 2);
        invite(&mut cluster, 4, 3, None);
        admit(&mut cluster, 2, 3, key(2)).unwrap();
        cluster.deploy("shop", vec![("web", service(8, 100))]);
        cluster.wait("tasks on the new machines", 90_000, |cluster| !cluster.by_machine("shop")[3..].contains(&0));

        cluster.world.network.mend_all();
        let is_undone = |cluster: &TestCluster| {
            (0..3).all(|at| [late, child, key(2)].iter().all(|peer| cluster.view(at).has_departed(peer)))
        };
        cluster.wait("the removals", 30_000, is_undone);
        cluster.wait("the tasks move", 90_000, |cluster| {
            cluster.by_machine("shop")[3..] == [0, 0] && cluster.running("shop") == 8
        });
        assert!((0..3).all(|at| is_member(&cluster, at, &key(1)) && uses_left(&cluster, at).is_empty()));
        assert!(admit(&mut cluster, 0, 1, key(3)).unwrap_err().contains("revoked"));
    }
}

#[test]
fn a_removal_revokes_a_counted_invitation_but_not_a_reusable_one() {
    let mut cluster = TestCluster::new(1, 3);
    for (number, uses) in [(1, Some(9)), (2, None)] {
        invite(&mut cluster, 0, number, uses);
        admit(&mut cluster, 0, number, key(number)).unwrap();
        admit(&mut cluster, 0, number, key(number + 10)).unwrap();
        let warnings = cluster.view(1).machine_dependents(&key(number)).warnings;
        assert_eq!(warnings.concat().contains("joined with a reusable invitation"), uses.is_none(), "{warnings:?}");
        remove(&mut cluster, 1, key(number), None);
        assert!(admit(&mut cluster, 0, number, key(number)).unwrap_err().contains("was removed"));
        assert_eq!(admit(&mut cluster, 0, number, key(number + 20)).is_ok(), uses.is_none());
        assert!(is_member(&cluster, 2, &key(number + 10)));
    }
    let inviter = cluster.world.machines[0].id;
    remove(&mut cluster, 1, inviter, None);
    assert!(admit(&mut cluster, 0, 2, key(30)).unwrap_err().contains("m0 was removed"));
    admit(&mut cluster, 2, 2, key(30)).expect("the invitation outlives its inviter");
    assert!(is_member(&cluster, 1, &key(30)) && is_member(&cluster, 1, &key(11)));
}

#[test]
fn a_peer_that_does_not_know_of_its_removal_admits_no_lasting_member() {
    // The removed peer is either cut off alone, or together with a member that forwards its records.
    for (cut_off, is_stolen) in [(0, false), (1, false), (1, true)] {
        let mut cluster = with_spares(1);
        invite(&mut cluster, 0, 1, Some(9));
        admit(&mut cluster, 0, 1, key(1)).unwrap();
        for (one, other) in [(0, 1), (3, 1), (0, 2), (3, 2), (1, 2)] {
            if other == 1 || (one == 1) == (cut_off == 1) {
                cluster.world.network.cut(one, other);
                cluster.world.network.cut(other, one);
            }
        }
        cluster.world.notice_cuts();
        let removed = cluster.world.machines[0].id;
        let last = cluster.world.machines[1].brain.as_ref().unwrap().complete(&removed);
        remove(&mut cluster, 1, removed, is_stolen.then_some(last));
        let late = join(&mut cluster, 3, 0, 1);
        invite(&mut cluster, 0, 2, None);
        assert_eq!(is_member(&cluster, 2, &late), cut_off == 1);

        cluster.world.network.mend_all();
        cluster.wait("the machine learns that it is out", 30_000, |cluster| cluster.view(3).has_departed(&late));
        cluster.run(15_000);
        for at in [1, 2] {
            assert!(!is_member(&cluster, at, &late) && is_member(&cluster, at, &key(1)), "m{at}");
            assert_eq!(uses_left(&cluster, at), []);
            assert!(admit(&mut cluster, at, 2, key(2)).is_err());
        }
    }
}

#[test]
fn expired_invitations_are_collected_and_their_revocations_stay() {
    let mut cluster = configured(|world| world.forget_after_ms = 20_000);
    for (number, uses) in [(1, Some(2)), (2, None), (3, None)] {
        invite_for(&mut cluster, 0, number, uses, 20_000).unwrap();
    }
    cluster.run(1_000);
    revoke(&mut cluster, 1, 3, 0).unwrap();
    let held = |cluster: &TestCluster, kind: u8| {
        let records = cluster.world.machines[2].disk.records.values();
        records.filter(|one| one.record.key.kind == Kind(kind) && one.record.value.is_some()).count()
    };
    cluster.run(10_000);
    assert_eq!([41, 42].map(|kind| held(&cluster, kind)), [2, 1]);
    cluster.run(20_000);
    assert_eq!([41, 42].map(|kind| held(&cluster, kind)), [0, 1]);
    cluster.run(20_000);
    assert_eq!(held(&cluster, 42), 1, "the clocks may be wrong");
    assert!(cluster.world.machines[0].disk.local.keys().all(|key| !key.starts_with("invitation/")));
}

#[test]
fn an_older_member_blocks_only_what_it_would_misread() {
    let mut cluster = configured(|world| world.earlier.extend([2]));
    assert!(invite_for(&mut cluster, 0, 1, None, HOUR_MS).unwrap_err().contains("upgrade rialtod on m2"));
    for (inviter, number) in [(0, 2), (2, 3)] {
        invite(&mut cluster, inviter, number, Some(2));
        admit(&mut cluster, inviter, number, key(number)).unwrap();
        assert_eq!(revoke(&mut cluster, 1, number, inviter).is_ok(), inviter == 0);
    }
    assert!(cluster.view(0).invitations().remarks.concat().contains("m2"));
}

#[test]
fn random_invitations_hold_the_invariant_and_expose_the_injected_bug() {
    let violated = |seed: u64, has_bug: bool| {
        let mut world = TestCluster::new(seed, 5).world;
        let brains = world.machines.iter_mut().filter_map(|machine| machine.brain.as_mut());
        brains.filter(|_| has_bug).for_each(|brain| brain.plant(BrainBug::KeepVoidAdmissions));
        world.plant = has_bug.then_some(rialto_sim::InjectedBug::Brain(BrainBug::KeepVoidAdmissions));
        world.exercise_invitations(seed);
        world.promises.violations().first().cloned()
    };
    (1..=40).for_each(|seed| assert_eq!(violated(seed, false), None, "SEED={seed}"));
    assert!((1..=10).any(|seed| violated(seed, true).is_some_and(|violation| violation.promise == ADMISSIONS)));
}
