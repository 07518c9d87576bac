//! The standing forecast: its answers against the real outcome in the same simulated cluster, and their replication.

use std::collections::{BTreeMap, BTreeSet};

use rialto_operations::forecast::{self, Answer, Cause, Facts, Job, NAME, StandingForecast, State, standing};
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::copies::Fault;
use rialto_protocol::model::images::IMPORT_MARK;
use rialto_protocol::model::namespace::{Namespace, Policy, Quota};
use rialto_protocol::model::resources::CPU_MILLIS;
use rialto_protocol::model::setting::{CLUSTER, SettingChange};
use rialto_protocol::model::{Mode, Resources, ServiceSpec, Singleton};
use rialto_protocol::rights::{Operation, RightsRequest};
use rialto_sim::executor::Phase;
use rialto_sim::foresee::{WhatIf, check_losses, foresee};
use rialto_sim::test_cluster::{TestCluster, service};
use rialto_sim::{SimRng, World};

use super::mirrors::{DATA, cluster, db, holder, id_of, mirrored, secondary};

/// Does the worker's job at the client's machine. The first `voters` machines vote.
fn check_with(cluster: &mut TestCluster, voters: usize) -> StandingForecast {
    let (at, mut facts) = (cluster.at, Facts::default());
    facts.voters = cluster.world.machines[..voters].iter().map(|machine| machine.id).collect();
    if cluster.view(at).namespace("team").is_some_and(|team| team.quota.hard) {
        let listed = cluster.world.request_rights(at, &RightsRequest::new("team", Operation::List)).unwrap();
        facts.rights.insert("team".into(), listed.accounts);
    }
    let view = cluster.view(at);
    let (snapshot, job) = (view.snapshot(), Job::new(&view, facts));
    let findings = check_losses(&snapshot, &job, || {}).unwrap();
    let answer = Answer::new(&view, snapshot.as_of, view.placement_digest(), Some(job.facts.digest()), Ok(findings));
    cluster.world.submit(at, 0, ClientRequest::Setting(SettingChange::report(CLUSTER, NAME, Some(&answer))));
    cluster.run(2_000);
    standing(&cluster.view(at), CLUSTER)
}

/// Lets the cluster settle, and checks it. All machines vote, as they do in the simulator.
pub fn check(cluster: &mut TestCluster) -> StandingForecast {
    cluster.run(20_000);
    let answer = check_with(cluster, cluster.world.machines.len());
    assert_eq!(answer.state, State::Current, "{answer:?}");
    answer
}

pub fn texts(answer: &StandingForecast) -> Vec<&str> {
    answer.risks.iter().map(|risk| risk.text.as_str()).collect()
}

fn set_hard_limit(cluster: &mut TestCluster, millis: u64) {
    let mut team = Namespace::new("team");
    (team.policy, team.quota.hard) = (Policy::unrestricted(), true);
    team.quota.limit.set(CPU_MILLIS, millis);
    for request in cluster.view(0).hard_limit_requests("team", &team.quota.limit) {
        cluster.world.request_rights(0, &request).unwrap();
    }
    cluster.world.call(0, Request::SetNamespace(team)).unwrap().unwrap();
    cluster.run(2_000);
}

fn import(cluster: &mut TestCluster, at: usize) {
    let (name, digest, layers) = ("web".into(), format!("sha256:{}", "ab".repeat(32)), vec![IMPORT_MARK]);
    let request = Request::Image { name, digest, bytes: 10, layers, present: true, brought: true };
    cluster.world.call(at, request).unwrap().unwrap();
    cluster.run(1_000);
}

/// Kills a machine, and returns the services that run fewer containers afterwards.
pub fn kill(cluster: &mut TestCluster, victim: usize) -> BTreeSet<String> {
    let running = |cluster: &TestCluster| {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        let all = cluster.world.machines.iter().flat_map(|machine| machine.executor.live.values());
        for task in all.filter(|one| one.phase == Phase::Running).map(|one| &one.spec.task) {
            *counts.entry(format!("{}.{}", task.app.name, task.service)).or_default() += 1;
        }
        counts
    };
    let before = running(cluster);
    cluster.world.crash(victim, true);
    cluster.run(90_000);
    let after = running(cluster);
    before.into_iter().filter(|(name, count)| after.get(name) < Some(count)).map(|(name, _)| name).collect()
}

#[test]
fn every_peer_knows_whether_the_answer_is_current() {
    let mut cluster = cluster(1, 3);
    assert_eq!(standing(&cluster.view(1), CLUSTER).state, State::Pending);
    let agent = ServiceSpec { mode: Mode::Global, ..service(1, 100) };
    let leader = ServiceSpec { singleton: Singleton::Strict, ..service(1, 100) };
    cluster.deploy("shop", vec![("web", service(3, 1_000)), ("agent", agent), ("leader", leader)]);
    let answer = check(&mut cluster);
    assert_eq!(answer.summary, "survives the loss of any one machine or rack");

    // Time and the restart of a daemon change nothing.
    cluster.world.crash(2, false);
    cluster.world.start(2);
    cluster.run(120_000);
    (0..3).for_each(|at| assert_eq!(standing(&cluster.view(at), CLUSTER), answer, "m{at}"));

    cluster.deploy("shop", vec![("web", service(9, 1_000))]);
    cluster.run(1_000);
    let outdated = standing(&cluster.view(1), CLUSTER);
    assert_eq!((outdated.state, outdated.survives), (State::Outdated, None));
    assert_eq!(forecast::risks(&cluster.view(1), CLUSTER), Some(Vec::new()));
    let no_room = "if m0, m1 or m2 is lost, shop.web stays partly down: no room on the other machines";
    assert_eq!(texts(&check(&mut cluster)), [no_room]);
}

#[test]
fn one_worker_is_left_after_crashes_and_partitions_and_the_latest_answer_wins() {
    for seed in 1..=3 {
        let (mut cluster, mut rng) = (cluster(seed, 5), SimRng::new(seed, "workers"));
        cluster.deploy("shop", vec![("web", service(2, 100))]);
        let workers = |cluster: &TestCluster| -> Vec<usize> {
            (0..5).filter(|at| cluster.world.machines[*at].is_up() && cluster.view(*at).is_worker_for(NAME)).collect()
        };
        let first = workers(&cluster)[0];
        cluster.at = first;
        check(&mut cluster);
        match rng.chance(0.5) {
            true => cluster.world.crash(first, true),
            false => cluster.cut_off(first),
        }
        cluster.run(rng.between(20_000, 40_000));
        let others: Vec<usize> = workers(&cluster).into_iter().filter(|at| *at != first).collect();
        let [second] = others[..] else { panic!("SEED={seed}: {others:?}") };
        assert_eq!(standing(&cluster.view(second), CLUSTER).state, State::Outdated, "SEED={seed}");
        cluster.at = second;
        let later = check(&mut cluster).checked_at;

        cluster.world.network.mend_all();
        cluster.world.start(first);
        cluster.run(30_000);
        assert_eq!(workers(&cluster), [first], "SEED={seed}");
        for at in 0..5 {
            let answer = standing(&cluster.view(at), CLUSTER);
            assert_eq!((answer.state, &answer.checked_at), (State::Outdated, &later), "SEED={seed}: m{at}");
        }
    }
}

#[test]
fn the_only_copy_of_a_volume_or_an_image_is_named_only_to_its_namespace() {
    let mut cluster = cluster(2, 3);
    cluster.set_quota("team", Quota::default());
    import(&mut cluster, 2);
    cluster.deploy("site", vec![("web", ServiceSpec { image: "web".into(), ..service(3, 1_000) })]);
    cluster.deploy_in("team", "shop", vec![("db", db(&[("data", 0)]))]);
    let answer = check(&mut cluster);
    let machine = cluster.view(0).in_namespace("team").volume(DATA, None).unwrap().machine;
    let image = "if m2 is lost, site.web stays partly down: the only copy of image web";
    let volume = format!("if {machine} is lost, shop.db stays down: the only copy of volume shop/data");
    assert_eq!(texts(&answer), [image, &volume.replace("shop.db", "shop.db in namespace team")]);
    assert_eq!(answer.survives, Some(false));
    let risks = |scope| forecast::risks(&cluster.view(1), scope).unwrap();
    assert_eq!([risks("default"), risks("team"), risks("other")], [vec![image.to_string()], vec![volume], vec![]]);
}

#[test]
fn a_mirror_survives_only_with_a_sound_copy_and_a_quorum() {
    let mut three = mirrored(cluster(3, 3), db(&[("data", 2)]));
    assert_eq!(check(&mut three).survives, Some(true));
    let (primary, copy, id) = (holder(&three, DATA), secondary(&three, DATA), id_of(&three, DATA));
    three.world.alter_copy(copy, id, |report| report.fault = Some(Fault::DiskFull));
    three.run(1_000);
    assert_eq!(standing(&three.view(primary), CLUSTER).state, State::Outdated);

    // Of two machines, only m0 votes.
    let mut two = mirrored(cluster(4, 2), db(&[("data", 2)]));
    two.run(20_000);
    let expected =
        ["if m0 is lost, the lock group stays down: no quorum", "if m0 is lost, shop.db stays down: no quorum"];
    assert_eq!(texts(&check_with(&mut two, 1)), expected);
}

#[test]
fn a_rack_with_most_voters_takes_the_quorum_with_it() {
    // m0 and m3 are in the rack r0, and m1 and m4 in r1.
    let mut cluster = cluster(5, 5);
    cluster.deploy("shop", vec![("leader", ServiceSpec { singleton: Singleton::Strict, ..service(1, 100) })]);
    assert_eq!(check(&mut cluster).risks, []);
    let answer = check_with(&mut cluster, 4);
    assert_eq!(answer.summary, "survives the loss of any one machine, but not of every rack");
    let expected =
        ["the lock group", "shop.leader"].map(|what| format!("if rack r0 is lost, {what} stays down: no quorum"));
    assert_eq!(texts(&answer), expected);
}

#[test]
fn a_machine_with_a_full_disk_offers_no_room() {
    let mut cluster = cluster(6, 3);
    cluster.deploy("shop", vec![("web", service(2, 3_000))]);
    assert_eq!(check(&mut cluster).risks, []);
    let empty = cluster.by_machine("shop").iter().position(|count| *count == 0).unwrap();
    cluster.world.machines[empty].short = true;
    let risks = check(&mut cluster).risks;
    assert!(matches!(&risks[..], [risk] if risk.cause == Cause::Room && risk.machines.len() == 2), "{risks:?}");
    assert_eq!(kill(&mut cluster, (empty + 1) % 3), ["shop.web".to_string()].into());
}

#[test]
fn a_lost_machine_keeps_its_spare_rights() {
    let mut cluster = cluster(7, 3);
    set_hard_limit(&mut cluster, 1_200);
    // Each machine runs three tasks, and some hold rights to more.
    cluster.deploy_in("team", "shop", vec![("web", service(9, 100))]);
    let answer = check(&mut cluster);
    let [risk] = &answer.risks[..] else { panic!("{answer:?}") };
    assert_eq!(risk.cause, Cause::Limit);
    // The ledger alone does not show the spare rights.
    let snapshot = cluster.view(0).snapshot();
    let is_missed = |name: &&String| {
        foresee(&snapshot, &WhatIf { lose: vec![name.to_string()], ..WhatIf::default() }).unwrap().waiting.is_empty()
    };
    let victim = risk.machines.iter().find(is_missed).expect("a machine with spare rights");
    assert_eq!(kill(&mut cluster, victim[1..].parse().unwrap()), ["shop.web".to_string()].into());
}

#[test]
fn tasks_that_fit_in_only_one_order_do_not_count_as_surviving() {
    let mut outages = 0;
    for seed in 1..=6 {
        // The large task fits only on m1, and the small one on m1 or m2.
        let mut world = World::new(seed, 3);
        for (machine, millis) in world.machines.iter_mut().zip([4_000, 2_000, 1_000]) {
            (machine.capacity, machine.short) = (Resources::of(millis, 1 << 30), millis < 4_000);
        }
        world.gather();
        let mut cluster = TestCluster::of(world);
        cluster.deploy("large", vec![("web", service(1, 2_000))]);
        cluster.deploy("small", vec![("web", service(1, 500))]);
        cluster.run(5_000);
        cluster.world.machines.iter_mut().for_each(|machine| machine.short = false);
        let (answer, down) = (check(&mut cluster), kill(&mut cluster, 0));
        assert!(down.is_empty() || answer.survives == Some(false), "SEED={seed}: {down:?}");
        outages += down.len();
    }
    assert!((1..6).contains(&outages), "the order decides: {outages}");
}

/// Kills one machine of a random cluster. Returns whether an outage was foreseen, and whether one happened.
fn trial(seed: u64) -> (bool, bool) {
    let mut rng = SimRng::new(seed, "standing forecast");
    let machines = rng.between(3, 5) as usize;
    let mut cluster = cluster(seed, machines);
    let mut quota = Quota::default();
    match rng.below(3) {
        0 => set_hard_limit(&mut cluster, rng.between(4, 12) * 1_000),
        kind => {
            let amounts = if kind == 1 { &mut quota.limit } else { &mut quota.guaranteed };
            amounts.set(CPU_MILLIS, rng.between(2, 6) * 1_000);
            cluster.set_quota("team", quota);
        }
    }
    rng.sample(machines, 1 + seed as usize % 3).into_iter().for_each(|at| import(&mut cluster, at));
    let mut draw = || service(rng.between(1, machines as u64) as u32, rng.between(4, 20) * 100);
    let (mut web, api, work) = (ServiceSpec { image: "web".into(), ..draw() }, draw(), draw());
    let urgent = ServiceSpec { priority: 20, ..draw() };
    web.rollout.max_unavailable = Some(1);
    cluster.deploy("shop", vec![("web", web), ("db", db(&[("data", if seed.is_multiple_of(5) { 0 } else { 2 })]))]);
    cluster.deploy("site", vec![("api", api), ("urgent", urgent)]);
    cluster.deploy_in("team", "batch", vec![("work", work)]);
    cluster.run(40_000);
    let (answer, victim) = (check(&mut cluster), rng.below(machines as u64) as usize);
    let is_foreseen = answer.risks.iter().any(|risk| risk.machines.contains(&format!("m{victim}")));
    let down = kill(&mut cluster, victim);
    if is_foreseen == down.is_empty() {
        println!("SEED={seed}: the loss of m{victim} left {down:?} down; foreseen: {:?}", texts(&answer));
    }
    (is_foreseen, !down.is_empty())
}

#[test]
fn the_answer_matches_the_outcome_in_random_clusters() {
    let trials: Vec<(bool, bool)> = (1..=8).map(trial).collect();
    assert!(trials.iter().all(|(is_foreseen, is_down)| is_foreseen == is_down), "{trials:?}");
    assert!(trials.contains(&(true, true)) && trials.contains(&(false, false)), "{trials:?}");
}

#[test]
#[ignore = "a measurement"]
fn the_cost_of_a_check_among_fifty_machines() {
    let cpu_ms = || {
        let statistics = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
        statistics.split(' ').next().unwrap().parse::<u64>().unwrap() / 1_000_000
    };
    for (millis, has_mirrors) in [(500, false), (500, true), (1_000, false)] {
        let mut cluster = cluster(7, 50);
        for app in 0..20 {
            let other = if has_mirrors { db(&[("data", 2)]) } else { service(1, millis) };
            cluster.deploy(&format!("app{app}"), vec![("web", service(9, millis)), ("db", other)]);
        }
        cluster.run(60_000);
        let view = cluster.view(0);
        let mut facts = Facts::default();
        facts.voters = cluster.world.machines[..5].iter().map(|machine| machine.id).collect();
        let began_ms = cpu_ms();
        let job = Job::new(&view, facts);
        let screened_ms = cpu_ms() - began_ms;
        check_losses(&view.snapshot(), &job, || {}).unwrap();
        let simulated = job.losses.iter().filter(|loss| !loss.is_decided).count();
        println!(
            "200 tasks of {millis} millicores, mirrors: {has_mirrors}; {simulated} of {} losses simulated; {} ms of CPU, \
             of which {screened_ms} ms in the brain",
            job.losses.len(),
            cpu_ms() - began_ms
        );
        assert!(simulated <= 3);
    }
}
