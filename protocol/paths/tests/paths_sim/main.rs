//! Simulates the tunnel's paths between sites. A seed fixes every run, and all times are simulated.
//!
//! A failure names its story and seed. `--nocapture` shows the measured times, and `SEEDS=FIRST..LAST` selects
//! the random faults of the ignored sweep.

mod host;
mod net;
mod stories;
mod world;

use std::ops::Range;

use rialto_paths::Micros;

use host::Payload::{OneWay, Ping};
use net::Kind::{Beside, Cloud, Cone, Naive, Public, Symmetric};
use net::{Net, Rng};
use world::World;

const MS: Micros = 1_000;
const SECOND: Micros = 1_000 * MS;

type Outcome<T = ()> = Result<T, String>;
type Story<T = ()> = fn(u64, Option<Bug>) -> Outcome<T>;

/// Mistakes of the tunnel's process. Each disables one rule of the paths, and some check must notice.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    AcceptsReplays,
    TakesRelayForPeer,
    KeepsRemoved,
    OffersTaskAddresses,
    NeverDials,
    HidesSending,
    HidesReceiving,
    IgnoresSize,
}

/// Each story's interruption in milliseconds, at 150 ms and 1 % loss: the limit for nine runs in ten, and for all.
const TIMED: [(&str, Story<Micros>, Micros, Micros); 7] = [
    ("first_reply", stories::first_reply, 1200, 3000),
    ("relay_dies", stories::relay_dies, 2000, 4000),
    ("new_public_address", stories::new_public_address, 2300, 4000),
    ("new_local_address", stories::new_local_address, 1200, 2600),
    ("direct_path_breaks", stories::direct_path_breaks, 2300, 3000),
    ("udp_is_blocked", stories::udp_is_blocked, 5000, 7000),
    ("upgrade", stories::upgrade, 1500, 4000),
];

const SCRIPTED: [(&str, Story); 8] = [
    ("packets_follow_a_narrow_path", stories::packets_follow_a_narrow_path),
    ("each_pair_takes_its_best_path", stories::each_pair_takes_its_best_path),
    ("a_lan_without_udp_or_relays", stories::a_lan_without_udp_or_relays),
    ("a_slow_path_stays", stories::a_slow_path_stays),
    ("a_dead_path_never_looks_fine", stories::a_dead_path_never_looks_fine),
    ("replays_and_removed_machines_get_nothing", stories::replays_and_removed_machines_get_nothing),
    ("the_nearest_relays_are_chosen_and_kept", stories::the_nearest_relays_are_chosen_and_kept),
    ("idle_sessions_end", stories::idle_sessions_end),
];

/// Random sites and faults. Machine 0 stays up as a relay, so every pair must have a path afterwards.
fn random_faults(seed: u64, bug: Option<Bug>) -> Outcome {
    let rng = &mut Rng(!seed);
    let mut kinds = vec![rng.pick(&[Public, Cloud]), rng.pick(&[Cone, Symmetric])];
    kinds.extend((0..2 + rng.below(4)).map(|_| rng.pick(&[Public, Cloud, Cone, Cone, Naive, Symmetric, Beside(1)])));
    let machines: Vec<usize> = (0..kinds.len()).collect();
    let mut world = World::new(Net::new(seed, &kinds, 0, rng.pick(&[0, 10, 20])), bug);
    let farthest = rng.pick(&[5, 75, 200]) * MS;
    world.net.delays.iter_mut().flatten().for_each(|delay| *delay = MS + rng.below(farthest));
    world.absent.0 = rng.pick(&[0, 33]);
    let widths = &mut Rng(seed);
    world.task_bytes = widths.pick(&[100, 1_280]);
    world.start_all()?;

    for _ in 0..12 {
        world.net.router(widths.pick(&machines)).mtu = widths.pick(&[1_500, 1_500, 1_360, 1_280, 1_000, 576]);
        let (a, b) = (rng.pick(&machines[1..]), rng.pick(&machines));
        let up = world.hosts[a].up;
        match rng.below(12) {
            0 => world.hosts[a].up = false,
            1 => world.start(b, false),
            2 if world.hosts[b].up => world.start(b, true),
            3 | 4 if !world.net.open(a) => world.net.roam(a),
            5 => world.net.router(b).blocks_udp ^= true,
            6 => drop(world.net.cuts.insert(rng.pick(&[(a, b), (b, a)]))),
            7 if up => world.replay(a),
            8 if rng.below(2) == 0 => {
                world.removed.insert(a);
                world.gossip(a);
            }
            9 if up => {
                world.unwilling.insert(a);
                world.configure(a);
                world.gossip(a);
            }
            _ if a != b => world.flow(a, b, rng.pick(&[Ping, OneWay])),
            _ => {}
        }
        let longest = rng.pick(&[1, 10, 40]) * SECOND;
        world.run(rng.below(longest))?;
    }
    world.end_flows();
    world.run(rng.pick(&[20, 200]) * SECOND)?;
    settles(&mut world, rng)
}

/// What must hold once the faults have ended.
fn settles(world: &mut World, rng: &mut Rng) -> Outcome {
    let members = (0..world.hosts.len()).filter(|at| !world.removed.contains(at));
    let (up, down): (Vec<usize>, Vec<usize>) = members.partition(|&at| world.hosts[at].up);
    let pairs: Vec<_> = (0..3).map(|_| (rng.pick(&up), rng.pick(&up))).filter(|(a, b)| a != b).collect();
    world.net.lost_per_mille = 0;
    pairs.iter().for_each(|&(a, b)| world.flow(a, b, Ping));
    world.run(8 * SECOND)?;
    for &(a, b) in &pairs {
        let gap = world.gap(a, b, 3 * SECOND)?;
        world.check(gap < 2 * SECOND, || format!("{a} does not reach {b}"))?;
    }
    world.run(125 * SECOND)?;
    for &(a, b) in &pairs {
        let path = world.path(a, b);
        // A machine learns its public address only from a relay that it reaches over UDP.
        let seen =
            |at: usize| world.hosts[at].paths.published().relays.iter().any(|&id| world.net.punchable(at, id as usize));
        let known = (seen(a) && seen(b)) || world.net.open(a) || world.net.open(b) || world.net.neighbours(a, b);
        let right =
            if known && world.net.punchable(a, b) { path == "direct" } else { !matches!(path, "silent" | "untried") };
        world.check(right, || format!("{a} to {b} is {path}"))?;
    }
    world.end_flows();
    world.run(15 * SECOND)?;
    let before: Vec<u64> = world.hosts.iter().map(|host| host.packets).collect();
    world.run(60 * SECOND)?;
    for &at in &up {
        let (relays, packets) = (&world.hosts[at].paths.published().relays, world.hosts[at].packets - before[at]);
        let usable: Vec<_> = up.iter().filter(|&&relay| relay != at && world.relays(relay)).collect();
        let right = relays.len() == usable.len().min(2) && relays.iter().all(|&id| usable.contains(&&(id as usize)));
        world.check(right, || format!("{at} has the relays {relays:?}, and could have {usable:?}"))?;
        let fine = down.iter().find(|&&other| !matches!(world.path(at, other), "silent" | "untried"));
        world.check(fine.is_none(), || format!("{at} takes its path to {fine:?} for fine"))?;
        let limit = 40 * world.hosts.len().pow(2) as u64;
        world.check(packets <= limit, || format!("{at} sends {packets} packets in an idle minute"))?;
    }
    Ok(())
}

fn attempt<T>(name: &str, story: Story<T>, seeds: Range<u64>, bug: Option<Bug>) -> Outcome<Vec<T>> {
    seeds.map(|seed| story(seed, bug).map_err(|error| format!("{name}, seed {seed}: {error}"))).collect()
}

fn timed(name: &str, seeds: Range<u64>, bug: Option<Bug>) -> Outcome {
    let &(_, story, most, all) = TIMED.iter().find(|story| story.0 == name).unwrap();
    let mut times = attempt(name, story, seeds, bug)?;
    times.sort_unstable();
    let [median, high, worst] = [50, 90, 100].map(|percent| times[(times.len() - 1) * percent / 100] / MS);
    let figures = format!("{name}: median {median} ms, 90th percentile {high} ms, worst {worst} ms");
    println!("{figures}");
    if high <= most && worst <= all { Ok(()) } else { Err(figures) }
}

fn sweep(timed_seeds: u64, scripted_seeds: u64, random_seeds: impl Iterator<Item = u64>) {
    let timed = TIMED.map(|(name, ..)| timed(name, 0..timed_seeds, None));
    let scripted = SCRIPTED.map(|(name, story)| attempt(name, story, 0..scripted_seeds, None).map(drop));
    let random = random_seeds.map(|seed| attempt("random_faults", random_faults, seed..seed + 1, None).map(drop));
    let failures: Vec<String> = timed.into_iter().chain(scripted).chain(random).filter_map(Result::err).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn stories_and_random_faults_pass() {
    sweep(20, 3, 0..20);
}

#[test]
fn a_few_lost_probes_neither_move_a_path_nor_make_it_silent() {
    // The first seed loses three answers in a row. The second loses one, and TCP delays the next probe.
    stories::a_slow_path_stays(60, None).unwrap();
    stories::udp_is_blocked(1609, None).unwrap();
}

#[test]
fn two_machines_without_udp_do_not_dial_each_other_in_turn() {
    random_faults(1323, None).unwrap();
}

#[test]
#[ignore = "takes minutes"]
fn many_seeds_pass() {
    let seeds = rialto_test_support::seeds(2000);
    let count = seeds.end() - seeds.start() + 1;
    sweep(count, count / 10, seeds);
}

#[test]
fn the_checks_catch_injected_bugs() {
    let caught = |bug: Bug, outcome: Outcome, words: &str| {
        assert!(outcome.as_ref().is_err_and(|error| error.contains(words)), "{bug:?}: {outcome:?}");
    };
    for (bug, story, words) in [
        (Bug::AcceptsReplays, stories::replays_and_removed_machines_get_nothing as Story, "follows a replayed packet"),
        (Bug::KeepsRemoved, stories::replays_and_removed_machines_get_nothing, "removed machine"),
        (Bug::OffersTaskAddresses, random_faults, "task address"),
        (Bug::TakesRelayForPeer, stories::each_pair_takes_its_best_path, ", not "),
        (Bug::IgnoresSize, stories::packets_follow_a_narrow_path, "large packets vanish"),
        (Bug::NeverDials, stories::a_lan_without_udp_or_relays, "is silent"),
    ] {
        caught(bug, attempt("", story, 0..3, Some(bug)).map(drop), words);
    }
    for (bug, story) in [(Bug::HidesSending, "direct_path_breaks"), (Bug::HidesReceiving, "new_public_address")] {
        caught(bug, timed(story, 0..8, Some(bug)), story);
    }
}
