//! Tests the subnets of clusters that outgrow their task range.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use rialto_protocol::base::ids::{ClusterId, PeerId};
use rialto_protocol::event::Request;
use rialto_protocol::ledger::index::{Admission, LedgerIndex};
use rialto_protocol::model::network::{Block, OverflowRange, OverflowSetting};
use rialto_protocol::model::{Executor, Machine, Range, Ranges, Resources, Subnet, TaskNetwork};
use rialto_protocol::wire::{PROTOCOL, PROTOCOL_MIN};
use rialto_sim::World;
use rialto_sim::invariants::{addresses, settles};
use rialto_sim::rng::SimRng;

/// It has two subnets.
const SMALL: &str = "10.208.0.0/20";

fn record(range: Range, subnet: Subnet) -> Arc<Machine> {
    Arc::new(Machine {
        name: String::new(),
        addresses: Vec::new(),
        labels: BTreeMap::new(),
        label_overrides: BTreeMap::new(),
        capacity: Resources::default(),
        allows: Vec::new(),
        protocol: PROTOCOL,
        version: String::new(),
        life: 1,
        life_since: 0,
        draining: false,
        switched_off: false,
        restarting_until: None,
        executor: Executor::Null,
        network: Some(TaskNetwork { range, subnet: Some(subnet) }),
    })
}

/// The machines join in waves. Those of one wave choose without seeing each other, and the losers choose again.
#[test]
fn five_thousand_machines_get_distinct_subnets_and_keep_them() {
    for range in [Range::DEFAULT, SMALL.parse().unwrap()] {
        let (mut index, mut rng) = (LedgerIndex::default(), SimRng::new(1, "machines"));
        let mut settled: BTreeMap<PeerId, Subnet> = BTreeMap::new();
        for wave in 0..10 {
            let mut choosing: Vec<PeerId> = (0..500).map(|_| PeerId(rng.bytes())).collect();
            for peer in choosing.iter().copied() {
                let cluster = ClusterId::of_founder(&PeerId([0; 32]), &[0; 16]);
                index.admission(peer, Admission { peer, cluster, invitation: None, nonce: None, at: wave });
            }
            for round in 0.. {
                assert!(round < 100, "{} machines of wave {wave} still have no subnet", choosing.len());
                let choose = |peer: PeerId| (peer, index.free_subnet(&peer, range).unwrap());
                let chosen: Vec<(PeerId, Subnet)> = choosing.drain(..).map(choose).collect();
                chosen.iter().for_each(|(peer, subnet)| index.machine(*peer, record(range, *subnet)));
                for (peer, subnet) in chosen {
                    match index.owner_of(subnet) == Some(peer) {
                        true => drop(settled.insert(peer, subnet)),
                        false => choosing.push(peer),
                    }
                }
                if choosing.is_empty() {
                    break;
                }
            }
        }
        assert!(settled.iter().all(|(peer, subnet)| index.owner_of(*subnet) == Some(*peer)), "a machine was displaced");
        let ranges = Ranges::new(range, Some(OverflowRange::DEFAULT));
        assert!(settled.values().all(|subnet| ranges.has(*subnet) && !ranges.is_service(subnet.gateway())));
        let positions: BTreeSet<u32> = settled.values().map(|subnet| ranges.position(*subnet)).collect();
        assert_eq!(positions.len(), 5_000);
        assert_eq!(settled.values().filter(|subnet| range.has(**subnet)).count(), range.subnets() as usize);
    }
}

#[test]
fn an_overflow_range_must_be_usable_by_tasks() {
    for bad in
        ["246.0.0.0/7", "246.0.0.0/21", "246.0.0.1/8", "127.0.0.0/8", "169.0.0.0/8", "230.0.0.0/8", "255.0.0.0/8"]
    {
        assert!(bad.parse::<OverflowRange>().unwrap_err().contains(bad));
    }
    assert_eq!("100.64.0.0/10".parse::<OverflowRange>().unwrap().subnets(), 4_096);
    assert_eq!(Ranges::new(Range::DEFAULT, "10.128.0.0/9".parse().ok()).overflow(), None);
}

/// Forms a cluster in the small range, and waits until the subnets have settled.
fn crowded(machines: usize, configure: impl FnOnce(&mut World)) -> World {
    let mut world = World::new(1, machines);
    world.machines.iter_mut().for_each(|machine| machine.range = SMALL.parse().ok());
    configure(&mut world);
    world.gather();
    settle(&mut world);
    world
}

fn settle(world: &mut World) {
    world.run_until(world.now_ms() + 10_000);
    assert_eq!(world.promises.violations(), []);
}

fn subnets(world: &World) -> Vec<Option<Subnet>> {
    let own = |at| settles::look(world, at).unwrap().network_machines().own.map(|(_, subnet)| subnet);
    (0..world.machines.len()).map(own).collect()
}

fn warnings(world: &World) -> String {
    settles::look(world, 0).unwrap().status().warnings.join("\n")
}

fn restart(world: &mut World, at: usize) {
    world.crash(at, false);
    world.start(at);
    settle(world);
}

fn set(world: &mut World, at: usize, setting: OverflowSetting) {
    world.machines[at].overflow = Some(setting);
    world.call(at, Request::SetOverflow(setting)).unwrap().unwrap();
    settle(world);
}

#[test]
fn a_cluster_that_fits_its_range_leaves_the_overflow_range_alone() {
    let world = crowded(2, |_| {});
    let view = settles::look(&world, 0).unwrap();
    assert_eq!((view.network_machines().overflow, view.protocol_refusal(PROTOCOL_MIN)), (None, None));
    assert_eq!(addresses::shared(&world), [""; 0]);
}

#[test]
fn the_overflow_range_waits_for_older_members() {
    let mut world = crowded(3, |world| world.earlier.extend([0]));
    let before = subnets(&world);
    assert_eq!(before.iter().flatten().count(), 2);
    let warning = warnings(&world);
    assert!(warning.contains("all 2 subnets of 10.208.0.0/20 are taken"), "{warning}");
    assert!(warning.contains("has no task subnet") && warning.contains("upgrade rialtod on m0"), "{warning}");

    restart(&mut world, 0);
    assert_eq!((addresses::shared(&world), warnings(&world)), (Vec::new(), String::new()));
    let after = subnets(&world);
    assert!(before.iter().zip(&after).all(|(before, after)| before.is_none() || before == after));
    let refusal = settles::look(&world, 0).unwrap().protocol_refusal(PROTOCOL_MIN).unwrap();
    assert!(refusal.contains("the overflow range"), "{refusal}");
}

#[test]
fn conflicts_and_differing_settings_block_new_subnets_but_take_none_away() {
    let conflict = |range| OverflowSetting::new(range, Some(Block::new(Ipv4Addr::new(246, 7, 0, 0), 16)));
    let mut world = crowded(3, |world| world.machines[0].overflow = Some(conflict(Some(OverflowRange::DEFAULT))));
    assert!(warnings(&world).contains("overlaps the network 246.7.0.0/16 of m0"), "{}", warnings(&world));
    for (range, fault) in [
        (None, Some("--overflow-range is none; set it")),
        ("10.208.0.0/16".parse().ok(), Some("overlaps the task range")),
        ("172.28.0.0/20".parse().ok(), None),
    ] {
        set(&mut world, 0, OverflowSetting::new(range, None));
        assert!(warnings(&world).contains("but differs on"), "{}", warnings(&world));
        assert_eq!(subnets(&world).iter().flatten().count(), 2);
        (1..3).for_each(|at| set(&mut world, at, OverflowSetting::new(range, None)));
        assert!(fault.is_none_or(|text| warnings(&world).contains(text)), "{}", warnings(&world));
    }
    assert_eq!((addresses::shared(&world), warnings(&world)), (Vec::new(), String::new()));

    let before = subnets(&world);
    for at in 0..3 {
        set(&mut world, at, conflict("172.28.0.0/20".parse().ok()));
        restart(&mut world, at);
    }
    assert!(warnings(&world).contains("overlaps the network"), "{}", warnings(&world));
    assert_eq!((subnets(&world), addresses::shared(&world)), (before, Vec::new()));
}

#[test]
fn a_full_overflow_range_can_be_widened() {
    let setting = |range: &str| OverflowSetting::new(range.parse().ok(), None);
    let mut world = crowded(7, |world| {
        world.machines.iter_mut().for_each(|machine| machine.overflow = Some(setting("172.28.16.0/20")));
    });
    assert!(warnings(&world).contains("the overflow range 172.28.16.0/20 is full"), "{}", warnings(&world));
    let before = subnets(&world);
    for at in 0..7 {
        world.machines[at].overflow = Some(setting("172.28.0.0/16"));
        restart(&mut world, at);
    }
    assert_eq!(addresses::shared(&world), [""; 0]);
    assert!(before.iter().zip(subnets(&world)).all(|(before, after)| before.is_none() || *before == after));
}

#[test]
fn both_sides_of_a_partition_can_begin_to_overflow() {
    let range = |text: &str| OverflowSetting::new(text.parse().ok(), None);
    let mut world = crowded(6, |world| world.machines[0].overflow = Some(OverflowSetting::new(None, None)));
    let before = subnets(&world);
    let waiting: Vec<usize> = (0..6).filter(|at| before[*at].is_none()).collect();
    (0..6).filter(|at| before[*at].is_some()).for_each(|at| set(&mut world, at, range("172.28.0.0/20")));
    // Four machines choose among four subnets, each without hearing of the others.
    for (at, other) in waiting.iter().flat_map(|at| (0..6).map(move |other| (*at, other))) {
        world.network.cut(at, other);
        world.network.cut(other, at);
    }
    waiting.iter().for_each(|at| set(&mut world, *at, range("172.28.0.0/20")));
    let chosen: BTreeSet<Subnet> = subnets(&world).into_iter().map(Option::unwrap).collect();
    assert!(chosen.len() < 6, "the story needs a collision");

    world.network.mend_all();
    (0..6).for_each(|_| settle(&mut world));
    assert_eq!(addresses::shared(&world), [""; 0]);
    assert!(before.iter().zip(subnets(&world)).all(|(before, after)| before.is_none() || *before == after));
}
