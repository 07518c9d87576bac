//! Scripted situations. Those that return a time have a limit for it in `main.rs`.

use rialto_paths::{Id, Micros, Status};

use crate::host::Payload::{OneWay, Ping};
use crate::net::Kind::{self, Beside, Cloud, Cone, Naive, Public, Symmetric};
use crate::net::Net;
use crate::world::World;
use crate::{Bug, MS, Outcome, SECOND};

/// Any two sites are 150 ms apart. Odd seeds open their sessions on demand.
fn world(seed: u64, bug: Option<Bug>, kinds: &[Kind], lost_per_mille: u64) -> World {
    let mut world = World::new(Net::new(seed, kinds, 150 * MS, lost_per_mille), bug);
    world.absent.0 = seed % 2 * 33;
    world
}

/// Starts the machines and a flow from the second to the third, and stops at a random phase of the timers.
fn flowing(mut world: World, payload: fn(Micros) -> crate::host::Payload) -> Outcome<World> {
    world.start_all()?;
    world.flow(1, 2, payload);
    let span = 8 * SECOND + world.net.rng.below(15 * SECOND);
    world.run(span)?;
    Ok(world)
}

fn relay_of(world: &World, from: usize, to: usize) -> Outcome<usize> {
    match world.hosts[from].paths.status(to as Id, world.now) {
        Status::Working { relay: Some(relay), .. } => Ok(relay as usize),
        status => Err(format!("{from} to {to} is {status:?}")),
    }
}

/// No session exists, and both ends may initiate at once.
pub fn first_reply(seed: u64, bug: Option<Bug>) -> Outcome<Micros> {
    let mut world = world(seed, bug, &[Public, Cone, Symmetric], 10);
    world.absent.0 = 33;
    world.start_all()?;
    world.expect(1, 2, "untried")?;
    world.flow(1, 2, Ping);
    if seed.is_multiple_of(3) {
        world.flow(2, 1, Ping);
    }
    world.gap(1, 2, 5 * SECOND)
}

/// The second relay becomes a candidate after the pair has settled on the first.
pub fn relay_dies(seed: u64, bug: Option<Bug>) -> Outcome<Micros> {
    let mut world = world(seed, bug, &[Public, Cone, Symmetric, Cloud], 10);
    world.unwilling.insert(3);
    let mut world = flowing(world, if seed % 4 < 2 { Ping } else { OneWay })?;
    world.unwilling.clear();
    world.configure(3);
    world.gossip(3);
    world.run(6 * SECOND)?;
    let relay = relay_of(&world, 1, 2)?;
    world.hosts[relay].up = false;
    world.gap(1, 2, 8 * SECOND)
}

pub fn new_public_address(seed: u64, bug: Option<Bug>) -> Outcome<Micros> {
    let mut rng = crate::net::Rng(seed);
    let kinds = [Public, rng.pick(&[Cloud, Cone, Symmetric]), rng.pick(&[Cone, Symmetric])];
    let mut world = flowing(world(seed, bug, &kinds, 10), rng.pick(&[Ping, OneWay]))?;
    world.net.roam(if kinds[1] == Cloud { 2 } else { rng.pick(&[1, 2, 2]) });
    let gap = world.gap(1, 2, 10 * SECOND)?;
    world.expect(1, 2, if world.net.punchable(1, 2) { "direct" } else { "relayed" })?;
    Ok(gap)
}

/// The machine notices the change itself.
pub fn new_local_address(seed: u64, bug: Option<Bug>) -> Outcome<Micros> {
    let mut world = flowing(world(seed, bug, &[Public, Cone, Cone], 10), OneWay)?;
    world.net.roam(2);
    world.net.places[2].ip = [192, 168, 7, 7].into();
    world.configure(2);
    world.gap(1, 2, 5 * SECOND)
}

/// One direction of a direct path breaks, while traffic keeps arriving on the other.
pub fn direct_path_breaks(seed: u64, bug: Option<Bug>) -> Outcome<Micros> {
    let mut world = flowing(world(seed, bug, &[Public, Cone, Cone], 10), OneWay)?;
    world.flow(2, 1, OneWay);
    world.expect(1, 2, "direct")?;
    world.net.cuts.insert((1, 2));
    let gap = world.gap(1, 2, 8 * SECOND)?;
    world.expect(2, 1, "relayed")?;
    world.net.cuts.clear();
    world.run(62 * SECOND)?;
    world.expect(1, 2, "direct").map(|()| gap)
}

pub fn udp_is_blocked(seed: u64, bug: Option<Bug>) -> Outcome<Micros> {
    let mut world = flowing(world(seed, bug, &[Public, Cone, Cone], 10), Ping)?;
    world.net.router(1).blocks_udp = true;
    let gap = world.gap(1, 2, 12 * SECOND)?;
    world.expect(1, 0, "direct over TCP")?;
    world.expect(1, 2, "relayed over TCP")?;
    world.net.router(1).blocks_udp = false;
    world.run(130 * SECOND)?;
    world.expect(1, 2, "direct")?;
    world.check(world.connections(1) == 0, || "a connection stays open".into()).map(|()| gap)
}

pub fn upgrade(seed: u64, bug: Option<Bug>) -> Outcome<Micros> {
    let kinds = [Public, Cone, if seed % 4 < 2 { Cone } else { Symmetric }];
    let (mut world, at) = (flowing(world(seed, bug, &kinds, 10), Ping)?, (seed % 3) as usize);
    let before = world.hosts[at].paths.published().clone();
    world.start(at, true);
    let gap = world.gap(1, 2, 8 * SECOND)?;
    world.check(*world.hosts[at].paths.published() == before, || "the record has changed".into()).map(|()| gap)
}

pub fn each_pair_takes_its_best_path(seed: u64, bug: Option<Bug>) -> Outcome {
    let mut world = world(seed, bug, &[Public, Cloud, Cone, Cone, Symmetric, Cone, Beside(2), Naive, Naive, Cone], 0);
    world.net.router(9).blocks_udp = true;
    world.net.cuts.extend([(0, 1), (1, 0)]);
    world.start_all()?;
    let paths = [
        (0, 1, "direct over TCP"),
        (4, 1, "direct"),
        (2, 3, "direct"),
        // These two have the same local address.
        (2, 5, "direct"),
        // These two have the same public address.
        (2, 6, "direct"),
        (3, 6, "direct"),
        (2, 4, "relayed"),
        (7, 8, "relayed"),
        (9, 0, "direct over TCP"),
        (9, 2, "relayed over TCP"),
    ];
    paths.iter().for_each(|&(from, to, _)| world.flow(from, to, Ping));
    world.run(10 * SECOND)?;
    // Two early routers let a pair through only if its probes cross on the way.
    let lucky = |from, to| from == 7 && world.path(from, to) == "direct";
    paths
        .iter()
        .filter(|&&(from, to, _)| !lucky(from, to))
        .try_for_each(|&(from, to, path)| world.expect(from, to, path))
}

pub fn a_lan_without_udp_or_relays(seed: u64, bug: Option<Bug>) -> Outcome {
    let mut world = world(seed, bug, &[Cone, Beside(0), Beside(0)], 0);
    world.net.cuts.extend([(1, 2), (2, 1)]);
    flowing(world, Ping)?.expect(1, 2, "direct over TCP")
}

/// Neither one-way traffic, nor loss, nor a new session, nor a long round trip looks like a dead path.
pub fn a_slow_path_stays(seed: u64, bug: Option<Bug>) -> Outcome {
    let round_trip = [300, 900, 2400][seed as usize % 3] * MS;
    let mut world = flowing(World::new(Net::new(seed, &[Public, Cone, Cone], round_trip, 20), bug), OneWay)?;
    world.run(70 * SECOND)?;
    (0..800).try_for_each(|_| world.run(250 * MS).and_then(|()| world.expect(1, 2, "direct")))
}

pub fn a_dead_path_never_looks_fine(seed: u64, bug: Option<Bug>) -> Outcome {
    let mut world = world(seed, bug, &[Public, Cone, Symmetric, Cone], 0);
    world.start_all()?;
    for expected in ["direct", "silent"] {
        world.hosts[1].paths.probe([3], world.now);
        world.act(1);
        world.run(3 * SECOND)?;
        world.expect(1, 3, expected)?;
        world.hosts[3].up = false;
    }
    world.flow(1, 2, Ping);
    world.run(5 * SECOND)?;
    world.hosts[0].up = false;
    world.run(2 * SECOND)?;
    world.expect(1, 2, "silent")
}

pub fn replays_and_removed_machines_get_nothing(seed: u64, bug: Option<Bug>) -> Outcome {
    let mut world = flowing(world(seed, bug, &[Public, Cone, Cone, Symmetric], 0), Ping)?;
    world.flow(3, 1, Ping);
    for at in [0, 1, 2].repeat(10) {
        world.replay(at);
        world.run(130 * MS)?;
    }
    world.removed.insert(3);
    world.gossip(3);
    world.run(30 * SECOND)?;
    world.expect(3, 1, "silent")
}

/// Machine 0 is behind a symmetric NAT. Among thousands of candidates, five are public and answer.
pub fn the_nearest_relays_are_chosen_and_kept(seed: u64, bug: Option<Bug>) -> Outcome {
    let mut world = world(seed, bug, &[Symmetric, Public, Public, Cloud, Public, Public], 10);
    for (site, delay) in [(1, 150), (2, 10), (3, 20), (4, 50), (5, 100)] {
        (world.net.delays[0][site], world.net.delays[site][0]) = (delay * MS, delay * MS);
    }
    world.start_all()?;
    world.absent = (3000, true);
    world.configure(0);
    let chosen = |world: &World, relays: [Id; 2]| {
        let published = world.hosts[0].paths.published();
        world.check(relays.iter().all(|id| published.relays.contains(id)), || format!("{published:?} lacks {relays:?}"))
    };
    chosen(&world, [2, 3])?;
    world.run(600 * SECOND)?;
    // The other candidates come slightly nearer than the second relay.
    (world.net.delays[0][4], world.net.delays[4][0]) = (17 * MS, 17 * MS);
    let before = world.hosts[0].publications;
    world.run(1300 * SECOND)?;
    world.check(world.hosts[0].publications == before, || "the record changes".into())?;
    world.hosts[2].up = false;
    world.run(25 * SECOND)?;
    chosen(&world, [3, 4])?;
    world.check(world.hosts[0].tunnels.len() <= 24, || "too many candidates are probed".into())
}

pub fn idle_sessions_end(seed: u64, bug: Option<Bug>) -> Outcome {
    let mut world = flowing(world(seed, bug, &[Public, Cone, Cone], 0), Ping)?;
    world.end_flows();
    world.run(180 * SECOND)?;
    let (ticks, packets, warm) = (world.hosts[1].ticks, world.hosts[1].packets, world.absent.0 == 0);
    world.run(300 * SECOND)?;
    let host = &world.hosts[1];
    let (sessions, ticks, packets) = (host.tunnels.len() as u64, host.ticks - ticks, host.packets - packets);
    let quiet = sessions == 1 + u64::from(warm) && ticks.max(packets) <= 50 * sessions;
    world.check(quiet, || format!("{sessions} sessions take {ticks} ticks and {packets} packets"))?;
    world.expect(1, 2, if warm { "direct" } else { "untried" })?;
    world.flow(2, 1, Ping);
    let gap = world.gap(2, 1, 3 * SECOND)?;
    world.check(gap < SECOND, || "the routers have forgotten the paths".into())
}

/// The path keeps its route while it narrows and widens.
pub fn packets_follow_a_narrow_path(seed: u64, bug: Option<Bug>) -> Outcome {
    for (kind, path) in [(Cone, "direct"), (Symmetric, "relayed")] {
        let mut world = world(seed, bug, &[Public, Cone, kind], 0);
        world.task_bytes = 1_280;
        let mut world = flowing(world, Ping)?;
        for (mtu, expected) in [(1_280, 1_184), (576, 480), (1_000, 864), (1_492, 1_280)] {
            world.net.router(2).mtu = mtu;
            let gap = world.gap(1, 2, 6 * SECOND)?;
            world.check(gap < 4 * SECOND, || format!("large packets vanish at an MTU of {mtu}"))?;
            let size = world.hosts[1].paths.fit(2, 1_280, world.now);
            world.check(size == expected, || format!("packets have {size} bytes at an MTU of {mtu}"))?;
            world.expect(1, 2, path)?;
        }
    }
    Ok(())
}
