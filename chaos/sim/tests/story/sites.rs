//! Clusters over several sites: where tasks, traffic and copies go, and what the loss of a site does.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use rialto_protocol::api::plan::site_notes;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::event::{Description, Request};
use rialto_protocol::model::health::{HealthCheck, HealthTest};
use rialto_protocol::model::images::IMPORT_MARK;
use rialto_protocol::model::options::Routing;
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::model::{AppSpec, Executor, Health, Mode, Resources, ServiceSpec, Singleton};
use rialto_protocol::view::explain::Subject;
use rialto_sim::World;
use rialto_sim::foresee::{ForeseeError, NewMachines, WhatIf, foresee};
use rialto_sim::network::Distance;
use rialto_sim::places::Attachment;
use rialto_sim::routes::routed;
use rialto_sim::test_cluster::{TestCluster, service};

use super::mirrors::{DATA, GIB, db, in_sync, synced};

const FAR: Distance = Distance::new(40, 0.0);

/// A cluster with one machine for each letter, which is the machine's site.
fn cluster(seed: u64, sites: &str) -> TestCluster {
    cluster_of(seed, sites, |_| {})
}

fn cluster_of(seed: u64, sites: &str, prepare: impl FnOnce(&mut World)) -> TestCluster {
    let mut world = World::new(seed, sites.len());
    world.place_in_sites(&Vec::from_iter((0..sites.len()).map(|at| &sites[at..=at])), FAR);
    for machine in &mut world.machines {
        machine.capacity = Resources::of(4_000, 8 * GIB);
        machine.capacity.set(DISK_BYTES, 100 * GIB);
    }
    prepare(&mut world);
    world.gather();
    TestCluster::of(world)
}

/// Only machines that run containers store images and give services addresses.
fn with_containers(world: &mut World) {
    for machine in &mut world.machines {
        machine.own = Some(Description { executor: Executor::Container, ..machine.description() });
    }
}

/// The site of each running task of an app, in alphabetical order.
fn sites_of(cluster: &TestCluster, app: &str) -> String {
    let site = |(at, count): (usize, usize)| cluster.world.machines[at].labels["site"].repeat(count);
    cluster.by_machine(app).into_iter().enumerate().map(site).collect()
}

fn deploy(cluster: &mut TestCluster, app: &str, services: Vec<(&str, ServiceSpec)>) {
    let tasks: u32 = services.iter().map(|(_, service)| service.replicas).sum();
    cluster.deploy(app, services);
    cluster.wait("all tasks run", 30_000, |cluster| cluster.running(app) == tasks as usize);
    cluster.run(2_000);
}

fn only_in(site: &str, service: ServiceSpec) -> ServiceSpec {
    ServiceSpec { constraints: vec![format!("node.labels.site == {site}").parse().unwrap()], ..service }
}

#[test]
fn the_services_of_a_new_app_start_in_one_site() {
    // An auction asks only some of these machines.
    let mut cluster = cluster(1, "aaaaaaaabbcc");
    for app in ["one", "two", "three", "four"] {
        deploy(&mut cluster, app, vec![("api", service(1, 300)), ("db", service(1, 300)), ("web", service(2, 300))]);
        let sites = sites_of(&cluster, app);
        assert_eq!(sites, sites[..1].repeat(4), "{app}");
    }
    for (app, site) in [("five", "b"), ("six", "c")] {
        deploy(&mut cluster, app, vec![("api", service(2, 10)), ("web", only_in(site, service(1, 10)))]);
        assert_eq!(sites_of(&cluster, app), site.repeat(3));
    }
}

#[test]
fn an_app_follows_its_volume_and_replacements_stay_with_it() {
    let mut cluster = cluster(2, "aaabb");
    deploy(&mut cluster, "shop", vec![("db", only_in("b", db(&[("data", 0)])))]);
    cluster.scale("shop", 0);
    cluster.wait("the task has stopped", 30_000, |cluster| cluster.all().is_empty());
    let version = |number: &str| ServiceSpec { environment: [("V".into(), number.into())].into(), ..service(2, 100) };
    deploy(&mut cluster, "shop", vec![("api", version("1")), ("db", db(&[("data", 0)]))]);
    assert_eq!(sites_of(&cluster, "shop"), "bbb");
    deploy(&mut cluster, "shop", vec![("api", version("2")), ("db", db(&[("data", 0)]))]);
    cluster.run(20_000);
    assert_eq!(sites_of(&cluster, "shop"), "bbb");
}

#[test]
fn spreading_and_capacity_come_before_the_site() {
    let mut cluster = cluster(3, "abc");
    deploy(&mut cluster, "shop", vec![("web", service(6, 100))]);
    assert_eq!(cluster.by_machine("shop"), [2, 2, 2]);
    deploy(&mut cluster, "big", vec![("api", service(1, 2_500)), ("db", only_in("b", service(1, 2_500)))]);
    assert_eq!(sites_of(&cluster, "big").matches('b').count(), 1);
    let explained = cluster.view(0).explain(&Subject::of("big")).unwrap();
    let said: Vec<String> = explained.services.into_iter().flat_map(|service| service.steward).collect();
    assert!(said.len() == 1 && said[0].contains("the app prefers site b, but the service has 1 task"), "{said:?}");
}

#[test]
fn rebalancing_crosses_sites_only_to_spread_a_service() {
    let mut cluster = cluster(4, "ab");
    deploy(&mut cluster, "shop", ["api", "db", "web"].map(|name| (name, service(1, 600))).into());
    assert!(cluster.by_machine("shop").contains(&3));
    assert_eq!(cluster.view(0).rebalance().1, []);

    // The second machine is full while the replicas start.
    let mut cluster = self::cluster(4, "ab");
    deploy(&mut cluster, "filler", vec![("all", only_in("b", service(1, 4_000)))]);
    deploy(&mut cluster, "shop", vec![("web", service(4, 600))]);
    cluster.scale("filler", 0);
    cluster.run(10_000);
    assert_eq!((sites_of(&cluster, "shop").as_str(), cluster.view(0).rebalance().1.len()), ("aaaa", 2));
}

fn web(replicas: u32, routing: Routing) -> ServiceSpec {
    let mut web = routed(replicas, 80, &[("a.test", "/")]);
    let mut options = web.options().clone();
    options.routing = routing;
    web.set_options(options);
    web
}

/// The machines to which a machine sends traffic: through the service's address, through DNS and through the proxy.
fn targets(cluster: &TestCluster, at: usize) -> Vec<usize> {
    let (view, machines) = (cluster.view(at), 0..cluster.world.machines.len());
    let having = |addresses: Vec<Ipv4Addr>| {
        let has = |at: &usize| {
            cluster.containers(*at, "shop").iter().any(|one| one.spec.address.is_some_and(|it| addresses.contains(&it)))
        };
        Vec::from_iter(machines.clone().filter(has))
    };
    let balanced = having(view.network_apps(None)["shop"].services[0].tasks.clone());
    let listed = view.near_endpoints("shop", "web").unwrap().tasks;
    assert_eq!(having(listed.iter().map(|task| task.address.parse().unwrap()).collect()), balanced);
    let routed = view.routes().remove(0).backends.into_iter().filter(|backend| backend.weight > 0);
    let routed: BTreeSet<usize> = routed.filter_map(|backend| cluster.world.machine_of(&backend.machine)).collect();
    assert_eq!(Vec::from_iter(routed), balanced);
    balanced
}

#[test]
fn traffic_stays_in_the_site_while_it_has_a_healthy_task() {
    let mut cluster = cluster_of(5, "aab", with_containers);
    deploy(&mut cluster, "shop", vec![("web", checked(web(3, Routing::Near)))]);
    assert_eq!([0, 2].map(|at| targets(&cluster, at)), [vec![0, 1], vec![2]]);
    // The far tasks keep their flows, stay listed, and are the proxy's reserve.
    let view = cluster.view(2);
    assert_eq!(view.network_apps(None)["shop"].services.iter().flat_map(|one| &one.tasks).count(), 3);
    assert_eq!((view.endpoints("shop", "web").unwrap().tasks.len(), view.routes()[0].backends.len()), (3, 3));
    assert_eq!(["web", "tasks.web"].map(|name| view.resolve_in_app("shop", name).unwrap().tasks.len()), [1, 3]);

    cluster.world.find(2, "shop", Health::Unhealthy);
    cluster.run(2_000);
    assert_eq!(targets(&cluster, 2), [0, 1]);
    cluster.world.find(2, "shop", Health::Healthy);
    cluster.run(2_000);
    assert_eq!(targets(&cluster, 2), [2]);
    deploy(&mut cluster, "shop", vec![("web", checked(web(3, Routing::Any)))]);
    assert_eq!(targets(&cluster, 2), [0, 1, 2]);
}

/// Machines that share no segment. Those with different letters are far apart, and a capital letter is a `--site`.
fn rented(seed: u64, places: &str) -> TestCluster {
    let (mut world, letters) = (World::new(seed, places.len()), places.as_bytes());
    for (at, letter) in letters.iter().enumerate() {
        let mut attachment = Attachment::new(at as u8, Ipv4Addr::new(203, 0, at as u8, 2));
        attachment.settings.site = letter.is_ascii_uppercase().then(|| "named".into());
        (world.machines[at].attachment, world.machines[at].capacity) =
            (Some(attachment), Resources::of(4_000, 8 * GIB));
        for other in (0..at).filter(|other| !letters[*other].eq_ignore_ascii_case(letter)) {
            world.network.set_distance(at, other, Distance::new(60, 0.0));
        }
    }
    with_containers(&mut world);
    world.gather();
    let mut cluster = TestCluster::of(world);
    cluster.run(15_000);
    cluster
}

#[test]
fn machines_share_load_by_their_round_trip_unless_their_site_is_named() {
    // Heartbeats measure only some of these machines.
    let mut cluster = rented(6, "aaaaaaaaaaaaaaaaaaaaAb");
    deploy(&mut cluster, "shop", vec![("web", ServiceSpec { mode: Mode::Global, ..web(22, Routing::Near) })]);
    assert_eq!(cluster.by_machine("shop"), [1; 22]);
    (0..20).for_each(|at| assert_eq!(targets(&cluster, at), Vec::from_iter(0..20), "m{at}"));
    assert_eq!([20, 21].map(|at| targets(&cluster, at)), [[20], [21]]);

    // The line of a machine becomes slow.
    let mut cluster = rented(6, "aaa");
    deploy(&mut cluster, "shop", vec![("web", web(3, Routing::Near))]);
    assert_eq!(targets(&cluster, 0), [0, 1, 2]);
    (1..3).for_each(|other| cluster.world.network.set_distance(0, other, FAR));
    cluster.run(30_000);
    assert_eq!([0, 1].map(|at| targets(&cluster, at)), [vec![0], vec![1, 2]]);

    let mut cluster = rented(7, "AAB");
    deploy(&mut cluster, "shop", vec![("web", web(3, Routing::Near))]);
    assert_eq!([0, 2].map(|at| targets(&cluster, at)), [vec![0, 1], vec![2]]);
}

#[test]
fn the_services_of_an_app_spread_over_near_machines() {
    let mut cluster = rented(8, "aaab");
    let first = ServiceSpec { constraints: vec!["node.hostname == m1".parse().unwrap()], ..service(1, 1_000) };
    deploy(&mut cluster, "shop", vec![("db", first.clone())]);
    deploy(&mut cluster, "shop", vec![("api", service(1, 1_000)), ("db", first), ("web", service(1, 1_000))]);
    let tasks = cluster.by_machine("shop");
    assert!(tasks[3] == 0 && tasks[1] < 3, "{tasks:?}");
}

fn checked(mut service: ServiceSpec) -> ServiceSpec {
    let test = Some(HealthTest::Command(vec!["fit".into(), "100".into()]));
    service.container.health = Some(HealthCheck { test, ..HealthCheck::default() });
    service
}

#[test]
fn a_canary_gets_its_share_from_every_site() {
    let mut cluster = cluster(6, "abc");
    let version = |number: &str| {
        let mut web = ServiceSpec { environment: [("V".into(), number.into())].into(), ..web(3, Routing::Near) };
        let mut options = web.options().clone();
        (options.canary_share, web.rollout.canary) = (Some(10), 1);
        web.set_options(options);
        web
    };
    deploy(&mut cluster, "shop", vec![("web", version("1"))]);
    let old = cluster.view(0).routes()[0].backends[0].revision;
    cluster.deploy("shop", vec![("web", version("2"))]);
    cluster.run(15_000);
    for at in 0..3 {
        let backends = cluster.view(at).routes().remove(0).backends;
        let sum = |is_old| backends.iter().filter(|one| (one.revision == old) == is_old).map(|one| one.weight).sum();
        let (stable, canary): (u32, u32) = (sum(true), sum(false));
        assert!(canary > 0 && stable == 9 * canary, "{backends:?}");
    }
}

#[test]
fn images_come_from_near_peers_and_are_stored_in_two_sites() {
    let mut cluster = cluster_of(7, "aaaaaabc", with_containers);
    let record = |cluster: &mut TestCluster, at: usize| {
        let (name, digest, layers) = ("web:1".into(), format!("sha256:{}", "01".repeat(32)), vec![7, IMPORT_MARK]);
        let request = Request::Image { name, digest, bytes: 10, layers, present: true, brought: at == 0 };
        cluster.world.call(at, request).unwrap().unwrap();
        cluster.run(1_000);
    };
    let sites = |cluster: &TestCluster, peers: &[PeerId]| -> String {
        let site = |peer| cluster.world.machines[cluster.world.machine_of(peer).unwrap()].labels["site"].as_str();
        peers.iter().map(site).collect()
    };
    record(&mut cluster, 0);
    let wanted = sites(&cluster, &cluster.view(3).image_builds("web:1")[0].wanted_on);
    assert!(["ba", "ca"].contains(&wanted.as_str()), "{wanted}");

    [1, 6, 7].into_iter().for_each(|at| record(&mut cluster, at));
    assert!(sites(&cluster, &cluster.view(5).having_layer(7)).starts_with("aa"));
    assert_eq!(sites(&cluster, &cluster.view(6).nearest_in_site(7, 2)), "b");
    let kept = (0..8).filter(|at| cluster.view(*at).image_builds("web:1")[0].is_kept_here);
    let kept = Vec::from_iter(kept);
    assert!(kept.len() == 3 && kept.iter().any(|at| *at >= 6), "{kept:?}");
}

#[test]
fn a_mirror_stays_in_one_site_or_has_a_note() {
    for (sites, copies, expected) in [("abcc", 2, 0), ("aab", 3, 1)] {
        let mut cluster = cluster(8, sites);
        let spec = AppSpec { services: [("db".into(), db(&[("data", copies)]))].into(), single_run: false };
        let planned = |cluster: &TestCluster| site_notes("shop", &spec, &cluster.view(0).volume_list());
        assert_eq!(planned(&cluster).len(), expected, "{sites}");
        deploy(&mut cluster, "shop", vec![("db", db(&[("data", copies)]))]);
        synced(&mut cluster, DATA, copies.into());
        let mirror = cluster.view(0).volume_list().volumes.remove(0).mirror.unwrap();
        assert_eq!((mirror.notes.len(), mirror.problems.len()), (expected, 0), "{mirror:?}");
        assert_eq!(planned(&cluster), mirror.notes);
        assert!(expected > 0 || in_sync(&cluster, DATA) == [2, 3]);
    }
}

#[test]
fn a_partition_between_sites_is_detected_and_only_the_smaller_side_waits() {
    let mut cluster = cluster(9, "aaaaaaabb");
    deploy(&mut cluster, "shop", vec![("web", service(9, 100))]);
    for (near, far) in (0..7).flat_map(|near| [(near, 7), (near, 8)]) {
        cluster.world.network.cut(near, far);
        cluster.world.network.cut(far, near);
    }
    cluster.world.notice_cuts();
    let seen = |cluster: &TestCluster| Vec::from_iter((0..9).map(|at| cluster.view(at).members_seen()));
    cluster.wait("each side sees itself", 15_000, |cluster| seen(cluster) == [7, 7, 7, 7, 7, 7, 7, 2, 2]);
    cluster.wait("the larger side replaces", 20_000, |cluster| sites_of(cluster, "shop") == "aaaaaaaaabb");
    assert!(cluster.view(8).status().holding_back_ms.is_some());
    cluster.world.network.mend_all();
    cluster.wait("the sides merge", 60_000, |cluster| seen(cluster) == [9; 9] && cluster.running("shop") == 9);
}

#[test]
fn a_forecast_loses_a_site_with_its_share_of_the_votes() {
    let mut cluster = cluster(10, "aabc");
    let strict = ServiceSpec { singleton: Singleton::Strict, ..service(1, 100) };
    deploy(&mut cluster, "shop", vec![("web", service(4, 100)), ("lead", strict)]);
    assert_eq!(sites_of(&cluster, "shop"), "aaabc");
    let snapshot = cluster.view(0).snapshot();
    let lose = |sites: &[&str], add| {
        let lose = sites.iter().map(|site| format!("site={site}")).collect();
        foresee(&snapshot, &WhatIf { lose, add, seed: 1, ..WhatIf::default() })
    };
    let forecast = lose(&["a"], Vec::new()).unwrap();
    assert_eq!((forecast.lost.join(" ").as_str(), forecast.moves.len()), ("m0 m1", 3));
    assert_eq!(forecast.waiting, [""; 0], "half of the machines have two of three votes");
    assert!(
        lose(&["d"], Vec::new()).unwrap_err().to_string().contains("in site d not found; known machines: m0 (site a)")
    );
    let more = vec![NewMachines { count: 1, like: "m0".into() }];
    assert!(matches!(lose(&["a", "b", "c"], more), Err(ForeseeError::NobodyLeft(_))));
}
