//! Tests that machines find their segments, sites and relays, and that all agree on which pairs encrypt.

use std::net::Ipv4Addr;

use rialto_protocol::Input;
use rialto_protocol::base::ids::{InvitationId, PeerId};
use rialto_protocol::event::Request;
use rialto_protocol::model::place::{PairMode, PlaceFact, Reach, TunnelRecord};
use rialto_protocol::view::View;
use rialto_sim::World;
use rialto_sim::invariants::settles::look;
use rialto_sim::places::Attachment;
use rialto_sim::rng::SimRng;

/// The segment whose machines have public addresses.
const CLOUD: u8 = 0;

/// All segments but the cloud's use 192.168.1.0/24. Their first machines have the same address, and so on.
fn world(seed: u64, segments: &[u8]) -> World {
    let mut world = World::new(seed, segments.len());
    for (at, &segment) in segments.iter().enumerate() {
        let host = 10 + segments[..at].iter().filter(|other| **other == segment).count() as u8;
        let address = if segment == CLOUD { [10, 0, 0, host] } else { [192, 168, 1, host] };
        let mut attachment = Attachment::new(segment, address.into());
        attachment.public = (segment == CLOUD).then_some(Ipv4Addr::new(203, 0, 113, host));
        world.machines[at].attachment = Some(attachment);
    }
    world
}

fn attachment(world: &mut World, at: usize) -> &mut Attachment {
    world.machines[at].attachment.as_mut().unwrap()
}

fn view(world: &World, at: usize) -> View<'_> {
    look(world, at).unwrap()
}

fn mode(world: &World, one: usize, other: usize) -> PairMode {
    view(world, one).pair_mode(&world.machines[one].id, &world.machines[other].id)
}

fn label(world: &World, at: usize) -> Option<String> {
    let own = view(world, at).machines().into_iter().find(|machine| machine.name == world.machines[at].name);
    own.unwrap().labels.get("site").cloned()
}

fn run(world: &mut World, ms: u64) {
    world.run_until(world.now_ms() + ms);
    assert_eq!(world.promises.violations(), []);
}

fn restart(world: &mut World, at: usize) {
    world.crash(at, true);
    world.start(at);
}

/// Starts the founder, and lets all others join at the same moment.
fn join_at_once(world: &mut World) {
    world.start(0);
    (1..world.machines.len()).for_each(|at| world.join(at, 2_000));
}

/// Runs, and checks all the time that no machine wants a tunnel.
fn run_without_tunnel(world: &mut World, ms: u64) {
    for _ in 0..ms / 10 {
        run(world, 10);
        let wanting = (0..world.machines.len()).find(|at| look(world, *at).is_some_and(|view| view.needs_tunnel()));
        assert_eq!(wanting, None, "at {} ms", world.now_ms());
    }
}

/// Checks that every machine considers exactly the pairs on one segment plain, and all others encrypted.
#[track_caller]
fn assert_modes_follow_segments(world: &World) {
    let segment = |at: usize| world.machines[at].attachment.as_ref().unwrap().segment;
    let all = 0..world.machines.len();
    for (one, other) in all.clone().flat_map(|one| (0..one).map(move |other| (one, other))) {
        let expected = if segment(one) == segment(other) { PairMode::Plain } else { PairMode::Encrypted };
        let (a, b) = (world.machines[one].id, world.machines[other].id);
        for view in all.clone().map(|at| view(world, at)) {
            let (modes, places) = ([view.pair_mode(&a, &b), view.pair_mode(&b, &a)], [view.place(&a), view.place(&b)]);
            assert_eq!(modes, [expected; 2], "m{one} and m{other}: {places:?}");
        }
    }
}

#[test]
fn one_lan_never_wants_a_tunnel_and_then_falls_silent() {
    for seed in 1..=3 {
        let mut world = world(seed, &[1; 5]);
        world.machines[3].wall_offset_ms = -3_600_000;
        join_at_once(&mut world);
        run_without_tunnel(&mut world, 8_000);
        assert_modes_follow_segments(&world);

        // After a power cut one machine returns early, and two have new leases.
        (0..5).for_each(|at| world.crash(at, true));
        attachment(&mut world, 0).address = Ipv4Addr::new(192, 168, 1, 77);
        attachment(&mut world, 4).address = Ipv4Addr::new(192, 168, 1, 10);
        world.start(4);
        run_without_tunnel(&mut world, 15_000);
        (0..4).for_each(|at| world.start(at));
        run_without_tunnel(&mut world, 25_000);
        assert_modes_follow_segments(&world);
        assert!((0..5).all(|at| label(&world, at).is_none()));

        let proofs = |world: &mut World| (0..5).map(|at| attachment(world, at).proofs).sum::<usize>();
        let before = proofs(&mut world);
        run(&mut world, 60_000);
        assert_eq!(proofs(&mut world), before);
    }
}

#[test]
fn two_homes_with_one_prefix_become_two_sites_and_the_cloud_relays() {
    for seed in 1..=4 {
        let mut world = world(seed, &[CLOUD, 1, 1, 1, 2, 2]);
        join_at_once(&mut world);
        run(&mut world, 20_000);
        assert_modes_follow_segments(&world);
        let sites: Vec<_> = (0..6).map(|at| label(&world, at)).collect();
        assert!(sites[0].is_none() && sites[1].is_some() && sites[4].is_some() && sites[1] != sites[4], "{sites:?}");
        assert_eq!(view(&world, 5).relay_candidates(), [world.machines[0].id]);
        assert_eq!(view(&world, 5).place(&world.machines[0].id).unwrap().reach, Reach::Public);

        let mut rng = SimRng::new(seed, "restarts");
        for _ in 0..6 {
            let at = rng.below(6) as usize;
            world.crash(at, rng.chance(0.5));
            run(&mut world, rng.below(6_000));
            world.start(at);
            run(&mut world, rng.below(2_000));
        }
        run(&mut world, 45_000);
        assert_modes_follow_segments(&world);
        assert_eq!((0..6).map(|at| label(&world, at)).collect::<Vec<_>>(), sites);
    }
}

#[test]
fn two_homes_tell_each_other_apart_without_a_third_site() {
    let mut world = world(1, &[1, 1, 2, 2]);
    attachment(&mut world, 0).public = Some(Ipv4Addr::new(203, 0, 113, 1));
    world.gather();
    run(&mut world, 20_000);
    assert_modes_follow_segments(&world);
    assert!(label(&world, 1).is_none() && label(&world, 2).is_some());
}

#[test]
fn machines_that_are_carried_to_another_home_leave_their_segment() {
    let mut world = world(1, &[CLOUD, 1, 2, 1, 1]);
    world.gather();
    run(&mut world, 20_000);
    assert_modes_follow_segments(&world);
    // They keep their addresses, and can still reach each other.
    for at in [3, 4] {
        attachment(&mut world, at).segment = 2;
        restart(&mut world, at);
    }
    run(&mut world, 30_000);
    assert_modes_follow_segments(&world);
    assert_eq!(label(&world, 4), label(&world, 2));
}

#[test]
fn a_machine_that_joins_while_its_neighbour_is_off_enters_that_site_later() {
    let mut world = world(1, &[CLOUD, 1, 1]);
    world.start(0);
    world.join(1, 2_000);
    run(&mut world, 10_000);
    world.crash(1, true);
    world.join(2, world.now_ms() + 20_000);
    run(&mut world, 35_000);
    assert_eq!(label(&world, 2).as_deref(), Some("m2"));
    world.start(1);
    run(&mut world, 30_000);
    assert_modes_follow_segments(&world);
    assert_eq!(label(&world, 2).as_deref(), Some("m1"));
}

#[test]
fn a_label_alone_permits_no_plain_traffic_and_a_named_site_does() {
    let mut world = world(1, &[CLOUD, 1, 2, 2]);
    world.machines[0].labels.insert("site".into(), "campus".into());
    for at in 1..3 {
        let settings = &mut attachment(&mut world, at).settings;
        (settings.site, settings.trusts_site) = (Some("campus".into()), true);
    }
    world.gather();
    run(&mut world, 20_000);
    assert!((0..4).all(|at| label(&world, at).as_deref() == Some("campus")));
    let modes = |world: &World| [(0, 1), (1, 2), (1, 3), (2, 3)].map(|(one, other)| mode(world, one, other));
    assert_eq!(modes(&world), [PairMode::Encrypted, PairMode::Plain, PairMode::Encrypted, PairMode::Plain]);

    let set = |world: &mut World, value: Option<&str>| {
        world.call(2, Request::LabelMachine([("site".into(), value.map(String::from))].into())).unwrap().unwrap();
        restart(world, 2);
        run(world, 20_000);
    };
    set(&mut world, Some("annex"));
    assert_eq!(modes(&world), [PairMode::Encrypted; 4]);
    set(&mut world, None);
    assert_eq!(mode(&world, 1, 2), PairMode::Plain);
}

/// The mode in which one machine sends to another.
fn own_mode(world: &World, from: usize, to: usize) -> Option<PairMode> {
    let pairs = look(world, from)?.pairs();
    pairs.iter().find(|pair| pair.peer == world.machines[to].id).map(|pair| pair.mode)
}

#[test]
fn a_named_site_sends_nothing_plain_to_a_private_address_that_does_not_answer() {
    for seed in 1..=3 {
        let mut world = world(seed, &[CLOUD, 1, 2]);
        (0..3).for_each(|at| attachment(&mut world, at).settings.site = Some("campus".into()));
        join_at_once(&mut world);
        let pairs = [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)];
        for _ in 0..2_000 {
            run(&mut world, 10);
            for (from, to) in pairs {
                let mode = own_mode(&world, from, to);
                assert!(matches!(mode, None | Some(PairMode::Undecided | PairMode::Encrypted)), "{from} {to} {mode:?}");
            }
        }
        assert_eq!(pairs.map(|(from, to)| own_mode(&world, from, to)), [Some(PairMode::Encrypted); 6]);
        assert!(view(&world, 0).protocol_refusal(4).is_some(), "an older peer would undo it");
    }
}

#[test]
fn a_silent_plain_path_moves_to_the_tunnel_only_if_the_member_answers_meanwhile() {
    let mut world = world(1, &[1, 1, 1]);
    world.gather();
    run(&mut world, 10_000);
    let tell = |world: &mut World, fact| world.tell(0, Input::Place(Box::new(fact)));
    let silent = |world: &mut World, others: &[usize]| {
        let others = others.iter().map(|at| world.machines[*at].id).collect();
        tell(world, PlaceFact::Silent(others));
    };
    silent(&mut world, &[1]);
    run_without_tunnel(&mut world, 8_000);
    world.crash(2, true);
    silent(&mut world, &[2]);
    run_without_tunnel(&mut world, 30_000);

    silent(&mut world, &[1]);
    run(&mut world, 15_000);
    silent(&mut world, &[]);
    let tunnel = |key| PlaceFact::Tunnel(Some(TunnelRecord::new([key; 32], Vec::new(), Vec::new())));
    tell(&mut world, tunnel(1));
    restart(&mut world, 0);
    run(&mut world, 10_000);
    tell(&mut world, tunnel(1));
    run(&mut world, 2_000);
    let modes = |world: &World| [(0, 1), (1, 0), (0, 2)].map(|(one, other)| mode(world, one, other));
    assert_eq!(modes(&world), [PairMode::Switching, PairMode::Switching, PairMode::Plain]);
    tell(&mut world, tunnel(2));
    run(&mut world, 2_000);
    assert_eq!(modes(&world), [PairMode::Plain; 3]);
}

#[test]
fn an_upgrade_keeps_one_site_and_a_new_machine_enters_it() {
    let mut world = world(1, &[1, 1, CLOUD, 1]);
    world.earlier.extend(0..3);
    world.start(0);
    (1..4).for_each(|at| world.join(at, 3_000 * at as u64));
    run(&mut world, 25_000);
    assert_eq!((label(&world, 3), mode(&world, 3, 2)), (None, PairMode::Plain));
    for at in 0..2 {
        restart(&mut world, at);
        run_without_tunnel(&mut world, 10_000);
    }
    restart(&mut world, 2);
    run(&mut world, 10_000);
    let modes = [(0, 1), (0, 3), (0, 2), (2, 3)].map(|(one, other)| mode(&world, one, other));
    assert_eq!(modes, [PairMode::Plain, PairMode::Plain, PairMode::Switching, PairMode::Encrypted]);
    assert!((0..4).all(|at| label(&world, at).is_none()));
}

#[test]
fn encrypt_always_sends_nothing_plain_to_an_older_peer_and_then_keeps_such_peers_out() {
    let mut world = world(1, &[1, 1]);
    attachment(&mut world, 1).settings.encrypts_always = true;
    world.earlier.insert(0);
    world.gather();
    run(&mut world, 10_000);
    let warnings = view(&world, 1).status().warnings;
    assert!(warnings.iter().any(|text| text.contains("tasks on m1") && text.contains("rialtod on m0")), "{warnings:?}");
    assert_eq!((mode(&world, 1, 0), view(&world, 1).protocol_refusal(3)), (PairMode::Encrypted, None));

    restart(&mut world, 0);
    run(&mut world, 10_000);
    assert_eq!((mode(&world, 0, 1), view(&world, 0).relay_candidates()), (PairMode::Encrypted, Vec::new()));
    assert!(view(&world, 0).protocol_refusal(3).unwrap().contains("--encrypt always"));
}

#[test]
fn every_machine_keeps_links_to_two_relays_also_after_one_has_died() {
    let mut segments = vec![CLOUD; 4];
    segments.extend([1; 12]);
    let mut world = world(1, &segments);
    attachment(&mut world, 3).settings.never_relays = true;
    world.gather();
    run(&mut world, 20_000);
    let ids: Vec<_> = world.machines.iter().map(|machine| machine.id).collect();
    let candidates = view(&world, 15).relay_candidates();
    assert!(candidates.len() == 3 && !candidates.contains(&ids[3]), "{candidates:?}");
    let relays =
        |world: &World, at: usize| (0..3).filter(|relay| world.machines[at].wants.contains(relay)).collect::<Vec<_>>();
    assert!((4..16).all(|at| relays(&world, at).len() >= 2));

    for at in 4..16 {
        let tunnel = TunnelRecord::new([at as u8; 32], Vec::new(), ids[..2].to_vec());
        world.tell(at, Input::Place(Box::new(PlaceFact::Tunnel(Some(tunnel)))));
    }
    run(&mut world, 3_000);
    assert!(view(&world, 0).protocol_refusal(3).is_some(), "an older peer would send plain traffic between sites");
    world.crash(0, true);
    restart(&mut world, 15);
    run(&mut world, 20_000);
    assert!((4..16).all(|at| relays(&world, at) == [0, 1, 2]));
    assert_eq!(view(&world, 1).pairs().iter().filter(|pair| pair.is_down && pair.peer == ids[0]).count(), 1);
}

#[test]
fn a_home_dials_other_sites_at_their_gateways_and_invites_through_the_relay() {
    let mut world = world(1, &[CLOUD, 1, 1, 2]);
    join_at_once(&mut world);
    run(&mut world, 20_000);
    let ids: Vec<PeerId> = world.machines.iter().map(|machine| machine.id).collect();
    let remote = view(&world, 1).gateways().remote;
    for other in [0, 3] {
        let (_, address) = remote.iter().find(|(peer, _)| *peer == ids[other]).unwrap();
        assert_eq!(address.unwrap().ip(), view(&world, other).gateways().own.unwrap());
    }
    assert_eq!(remote.len(), 2, "a neighbour needs no gateway");
    assert_eq!(view(&world, 1).join_relay_addresses()[0].ip(), Ipv4Addr::new(203, 0, 113, 10));
    assert_eq!(view(&world, 1).contacts()[0].0, ids[0]);
    assert_eq!(view(&world, 0).join_relay_addresses(), []);

    let (invitation, secret_hash) = (InvitationId([7; 16]), [7; 32]);
    let forwards_after = |world: &mut World, request: Request| {
        world.call(1, request).unwrap().unwrap();
        run(world, 2_000);
        assert!(!view(world, 0).forwards_join(&invitation, &ids[3]), "m3 is not the inviter");
        view(world, 0).forwards_join(&invitation, &ids[1])
    };
    assert!(!view(&world, 0).forwards_join(&invitation, &ids[1]));
    assert!(forwards_after(&mut world, Request::Invite { invitation, secret_hash, uses: 1, ttl_ms: 60_000 }));
    let admit = Request::Admit { key: PeerId([7; 32]), cluster: world.cluster, invitation, secret_hash };
    assert!(forwards_after(&mut world, admit), "the new machine may have missed the response");
    assert!(!forwards_after(&mut world, Request::Revoke { invitation, inviter: ids[1] }));
}
