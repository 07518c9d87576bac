//! Tests placement by the market: priority order, preemption, gangs, spread and anti-affinity.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::event::{Description, Request};
use rialto_protocol::model::{Mode, OnHeal, OnLost, Placement, PortSpec, Restart, ServiceSpec};
use rialto_protocol::view::TaskFilter;
use rialto_protocol::view::explain::Subject;
use rialto_sim::executor::Phase;
use rialto_sim::test_cluster::{TestCluster, service};

fn of_priority(priority: i32, service: ServiceSpec) -> ServiceSpec {
    ServiceSpec { priority, ..service }
}

#[test]
fn a_much_higher_priority_preempts_and_the_victims_return() {
    for seed in 1..=5 {
        let mut cluster = TestCluster::new(seed, 3);
        cluster.deploy("low", vec![("web", service(12, 1_000))]);
        cluster.wait("the low ones", 10_000, |cluster| cluster.running("low") == 12);
        cluster.deploy("high", vec![("web", of_priority(10, service(3, 2_000)))]);
        let took = cluster.wait("the high ones", 15_000, |cluster| cluster.running("high") == 3);
        cluster.run(3_000);
        assert_eq!(
            (cluster.running("low"), cluster.running("high")),
            (6, 3),
            "no extra task was preempted, seed {seed}, {took} ms"
        );
        cluster.scale("high", 0);
        cluster.wait("the low ones again", 30_000, |cluster| cluster.running("low") == 12);
    }
}

#[test]
fn capacity_that_is_still_being_freed_goes_to_the_highest_priority() {
    for seed in 1..=10 {
        let mut cluster = TestCluster::new(seed, 3);
        let slow = |priority| ServiceSpec { stop_grace_ms: Some(10_000), ..of_priority(priority, service(3, 4_000)) };
        cluster.deploy("low", vec![("web", slow(0))]);
        cluster.wait("the low ones", 10_000, |cluster| cluster.running("low") == 3);
        cluster.deploy("middle", vec![("web", slow(10))]);
        cluster.run(150 + 20 * seed);
        cluster.deploy("high", vec![("web", slow(20))]);
        cluster.wait("the high ones", 60_000, |cluster| cluster.running("high") == 3);
        assert_eq!((cluster.running("low"), cluster.running("middle")), (0, 0), "seed {seed}");
    }
}

#[test]
fn a_run_without_retries_is_never_preempted() {
    for retries in [0, 1] {
        let mut cluster = TestCluster::new(13, 3);
        let run = ServiceSpec { restart: Restart::No, on_lost: OnLost::Retry(retries), ..service(3, 4_000) };
        cluster.deploy("low", vec![("run", run)]);
        cluster.wait("the runs", 10_000, |cluster| cluster.running("low") == 3);
        cluster.deploy("high", vec![("web", of_priority(10, service(3, 4_000)))]);
        cluster.run(15_000);
        assert_eq!((cluster.running("low"), cluster.running("high")), if retries == 0 { (3, 0) } else { (0, 3) });
    }
}

#[test]
fn a_little_more_priority_only_orders_the_queue() {
    for seed in 1..=5 {
        let mut cluster = TestCluster::new(seed, 3);
        cluster.deploy("filler", vec![("web", service(12, 1_000))]);
        cluster.wait("the machines to be full", 10_000, |cluster| cluster.running("filler") == 12);
        cluster.deploy("first", vec![("web", service(2, 1_000))]);
        cluster.run(2_000);
        cluster.deploy("later", vec![("web", of_priority(9, service(2, 1_000)))]);
        cluster.run(12_000);
        assert_eq!(
            (cluster.running("first"), cluster.running("later")),
            (0, 0),
            "a priority difference of nine does not preempt"
        );
        for (left, later, first) in [(11, 1, 0), (10, 2, 0), (9, 2, 1), (8, 2, 2)] {
            cluster.scale("filler", left);
            cluster.wait("the next", 5_000, |cluster| {
                cluster.running("later") + cluster.running("first") == later + first
            });
            assert_eq!((cluster.running("later"), cluster.running("first")), (later, first), "seed {seed}");
        }
    }
}

#[test]
fn at_equal_priority_the_oldest_pending_task_goes_first() {
    let mut cluster = TestCluster::new(3, 3);
    cluster.deploy("filler", vec![("web", service(12, 1_000))]);
    cluster.wait("the machines to be full", 10_000, |cluster| cluster.running("filler") == 12);
    for app in ["c", "a", "b"] {
        cluster.deploy(app, vec![("web", service(1, 1_000))]);
        cluster.run(2_000);
    }
    for (left, apps) in [(11, vec!["c"]), (10, vec!["a", "c"]), (9, vec!["a", "b", "c"])] {
        cluster.scale("filler", left);
        cluster.wait("the next", 5_000, |cluster| {
            ["a", "b", "c"].iter().map(|app| cluster.running(app)).sum::<usize>() == apps.len()
        });
        let run: Vec<&str> = ["a", "b", "c"].into_iter().filter(|app| cluster.running(app) == 1).collect();
        assert_eq!(run, apps);
    }
}

#[test]
fn a_gang_starts_whole_or_not_at_all() {
    for seed in 1..=5 {
        let mut cluster = TestCluster::new(seed, 3);
        cluster.deploy("filler", vec![("web", service(4, 1_000))]);
        cluster.wait("the filler", 10_000, |cluster| cluster.running("filler") == 4);
        cluster.deploy("gang", vec![("work", ServiceSpec { gang: true, ..service(10, 1_000) })]);
        cluster.run(20_000);
        assert_eq!(cluster.all().get("gang"), None, "eight tasks fit, ten are needed");
        cluster.scale("filler", 2);
        cluster.wait("the gang", 15_000, |cluster| cluster.running("gang") == 10);
    }
}

#[test]
fn a_gang_with_one_task_per_machine_solicits_enough_machines() {
    let mut cluster = TestCluster::new(6, 20);
    let placement = Placement { max_per_machine: 1, ..Placement::default() };
    cluster.deploy("gang", vec![("work", ServiceSpec { gang: true, placement, ..service(15, 100) })]);
    cluster.wait("the gang", 30_000, |cluster| cluster.running("gang") == 15);
}

#[test]
fn a_gang_that_was_stopped_comes_back_whole_or_not_at_all() {
    for seed in 1..=3 {
        let mut cluster = TestCluster::new(seed, 3);
        cluster.deploy("gang", vec![("work", ServiceSpec { gang: true, ..service(8, 1_000) })]);
        cluster.wait("the gang", 15_000, |cluster| cluster.running("gang") == 8);
        cluster.scale("gang", 0);
        cluster.wait("nothing", 15_000, |cluster| cluster.running("gang") == 0);
        cluster.deploy("filler", vec![("web", service(7, 1_000))]);
        cluster.wait("the filler", 15_000, |cluster| cluster.running("filler") == 7);
        cluster.scale("gang", 8);
        cluster.run(20_000);
        assert_eq!(cluster.all().get("gang"), None, "five tasks fit, eight are needed");
        cluster.scale("filler", 4);
        cluster.wait("the gang again", 30_000, |cluster| cluster.running("gang") == 8);
    }
}

#[test]
fn two_gangs_with_capacity_for_one_run_in_sequence() {
    for seed in 1..=10 {
        let mut cluster = TestCluster::new(seed, 4);
        for app in ["one", "two"] {
            cluster.deploy(app, vec![("work", ServiceSpec { gang: true, ..service(10, 1_000) })]);
        }
        cluster.wait("one of them", 30_000, |cluster| cluster.running("one") + cluster.running("two") == 10);
        cluster.run(10_000);
        assert_eq!(cluster.all().values().sum::<usize>(), 10);
        let (first, second) = if cluster.running("one") == 10 { ("one", "two") } else { ("two", "one") };
        cluster.scale(first, 0);
        cluster.wait("the other", 30_000, |cluster| cluster.running(second) == 10);
    }
}

#[test]
fn a_gang_of_higher_priority_preempts_for_all_its_tasks() {
    let mut cluster = TestCluster::new(4, 3);
    cluster.deploy("low", vec![("web", service(12, 1_000))]);
    cluster.wait("the low ones", 10_000, |cluster| cluster.running("low") == 12);
    cluster.deploy("gang", vec![("work", ServiceSpec { gang: true, ..of_priority(50, service(6, 1_000)) })]);
    cluster.wait("the gang", 20_000, |cluster| cluster.running("gang") == 6);
    cluster.run(3_000);
    assert_eq!(cluster.running("low"), 6);
}

#[test]
fn a_gang_uses_free_capacity_and_preempts_only_for_the_rest() {
    for seed in 1..=5 {
        let mut cluster = TestCluster::new(seed, 3);
        cluster.deploy("low", vec![("web", service(9, 1_000))]);
        cluster.wait("the low ones", 10_000, |cluster| cluster.running("low") == 9);
        cluster.deploy("gang", vec![("work", ServiceSpec { gang: true, ..of_priority(50, service(6, 1_000)) })]);
        cluster.wait("the gang", 20_000, |cluster| cluster.running("gang") == 6);
        cluster.run(3_000);
        assert_eq!(cluster.running("low"), 6, "seed {seed}: no extra task was preempted");
    }
}

#[test]
fn a_preempting_task_solicits_machines_with_preemptible_tasks() {
    for seed in 1..=3 {
        let mut cluster = TestCluster::new(seed, 20);
        // Ten machines have some free capacity but no preemptible task. Ten are full of preemptible tasks.
        let alone = Placement { max_per_machine: 1, ..Placement::default() };
        let one_each = |cpu_millis| ServiceSpec { placement: alone.clone(), ..service(10, cpu_millis) };
        cluster.deploy("firm", vec![("web", of_priority(50, one_each(3_000)))]);
        cluster.wait("the firm ones", 20_000, |cluster| cluster.running("firm") == 10);
        cluster.deploy("low", vec![("web", one_each(4_000))]);
        cluster.wait("the low ones", 20_000, |cluster| cluster.running("low") == 10);
        cluster.deploy("high", vec![("web", of_priority(20, service(1, 2_000)))]);
        cluster.wait("the high one", 5_000, |cluster| cluster.running("high") == 1);
        assert_eq!((cluster.running("firm"), cluster.running("low")), (10, 9), "seed {seed}");
    }
}

#[test]
fn a_service_on_many_machines_is_placed_without_pauses() {
    let mut cluster = TestCluster::new(7, 60);
    let alone = Placement { max_per_machine: 1, ..Placement::default() };
    cluster.deploy("wide", vec![("web", ServiceSpec { placement: alone, ..service(60, 100) })]);
    let took = cluster.wait("all", 30_000, |cluster| cluster.running("wide") == 60);
    assert!(took < 5_000, "{took} ms");
}

#[test]
fn a_machine_offers_freed_capacity_to_a_pending_global_service() {
    let mut cluster = TestCluster::new(8, 3);
    cluster.deploy("filler", vec![("web", service(12, 1_000))]);
    cluster.wait("the machines to be full", 10_000, |cluster| cluster.running("filler") == 12);
    cluster.deploy("agent", vec![("log", ServiceSpec { mode: Mode::Global, ..service(1, 500) })]);
    cluster.run(30_000);
    assert_eq!(cluster.running("agent"), 0);
    for left in [9, 6, 3] {
        cluster.scale("filler", left);
        cluster.run(3_000);
        let free = cluster.by_machine("filler").iter().filter(|count| **count < 4).count();
        assert_eq!(cluster.running("agent"), free, "{left} left");
    }
}

#[test]
fn a_member_that_is_lost_is_replaced_alone_and_a_new_revision_changes_all() {
    let mut cluster = TestCluster::new(5, 4);
    let gang = ServiceSpec { gang: true, ..service(6, 1_000) };
    cluster.deploy("gang", vec![("work", gang.clone())]);
    cluster.wait("the gang", 10_000, |cluster| cluster.running("gang") == 6);
    let lost = cluster.by_machine("gang")[3];
    cluster.world.crash(3, true);
    cluster.wait("it to be whole again", 40_000, |cluster| cluster.by_machine("gang")[..3].iter().sum::<usize>() == 6);
    assert!(lost > 0 && cluster.by_machine("gang")[3] == 0);
    let changed = ServiceSpec { environment: BTreeMap::from([("V".into(), "2".into())]), ..gang };
    cluster.deploy("gang", vec![("work", changed)]);
    cluster.wait("the new one", 40_000, |cluster| {
        let live = cluster.world.machines.iter().flat_map(|machine| machine.executor.live.values());
        live.filter(|one| one.spec.environment.contains_key("V") && one.phase == Phase::Running).count() == 6
    });
}

#[test]
fn tasks_spread_over_labels_and_respect_the_limit_per_machine() {
    let mut cluster = TestCluster::new(6, 6);
    let spread = Placement { spread: vec!["rack".into()], ..Placement::default() };
    cluster.deploy("spread", vec![("web", ServiceSpec { placement: spread, ..service(6, 100) })]);
    cluster.wait("the spread", 10_000, |cluster| cluster.running("spread") == 6);
    // Racks r0, r1 and r2 have two machines each.
    assert_eq!(cluster.by_machine("spread"), [1; 6]);
    let most = Placement { max_per_machine: 2, ..Placement::default() };
    cluster.deploy("most", vec![("web", ServiceSpec { placement: most, ..service(20, 100) })]);
    cluster.run(15_000);
    assert_eq!(cluster.by_machine("most"), [2; 6], "eight wait");
}

#[test]
fn anti_affinity_holds_in_either_deploy_order() {
    for order in [["db", "web"], ["web", "db"]] {
        let mut cluster = TestCluster::new(7, 3);
        let apart = Placement { apart_from: vec!["db".into()], ..Placement::default() };
        let mut services =
            BTreeMap::from([("db", service(1, 100)), ("web", ServiceSpec { placement: apart, ..service(6, 100) })]);
        let first = services[order[0]].clone();
        cluster.deploy("shop", vec![(order[0], first)]);
        let count = if order[0] == "db" { 1 } else { 6 };
        cluster.wait("the first", 10_000, |cluster| cluster.running("shop") == count);
        if order[0] == "web" {
            // If `web` runs on every machine, it must shrink before `db` fits.
            services.get_mut("web").unwrap().replicas = 2;
        }
        cluster.deploy("shop", services.clone().into_iter().collect());
        let all = 1 + services["web"].replicas as usize;
        cluster.wait("all", 20_000, |cluster| cluster.running("shop") == all);
        for machine in &cluster.world.machines {
            let live: BTreeSet<&str> =
                machine.executor.live.values().map(|one| one.spec.task.service.as_str()).collect();
            assert!(live.len() < 2, "{} has {live:?}", machine.name);
        }
    }
}

#[test]
fn on_heal_decides_which_copy_stays() {
    for (on_heal, stays) in [(OnHeal::KeepOriginal, true), (OnHeal::KeepReplacement, false)] {
        let mut cluster = TestCluster::new(8, 5);
        let one = ServiceSpec { on_heal, ..service(1, 100) };
        cluster.deploy("one", vec![("web", one)]);
        cluster.wait("it", 10_000, |cluster| cluster.running("one") == 1);
        let at = cluster.by_machine("one").iter().position(|count| *count == 1).unwrap();
        for other in (0..5).filter(|other| *other != at) {
            cluster.world.network.cut(at, other);
            cluster.world.network.cut(other, at);
        }
        cluster.world.notice_cuts();
        cluster.wait("the replacement", 60_000, |cluster| cluster.running("one") == 2);
        let before = cluster.by_machine("one");
        cluster.world.network.mend_all();
        cluster.wait("one of them to go", 60_000, |cluster| cluster.running("one") == 1);
        let after = cluster.by_machine("one");
        assert_eq!(after[at] == 1, stays, "{before:?} {after:?}");
        // The event log records both placements and the copy that stayed.
        cluster.run(3_000);
        let machine = &cluster.world.machines[at];
        let events = machine.brain.as_ref().unwrap().view(machine.now(cluster.world.now_us)).events("one");
        let reported = |what: &str| -> Vec<String> {
            events.iter().filter(|event| event.what == what).map(|event| event.text.clone()).collect()
        };
        let (other, stayed) =
            (before.iter().enumerate().find(|(of, count)| *of != at && **count == 1), usize::from(!stays));
        let on = [at, other.unwrap().0];
        assert_eq!(reported("placed"), on.map(|at| format!("on m{at}")), "{events:#?}");
        assert_eq!(
            reported("superseded"),
            [format!("duplicate task stopped; the copy on m{} is kept", on[stayed])],
            "{events:#?}"
        );
    }
}

#[test]
fn an_isolated_machine_stops_tasks_with_an_isolation_timeout() {
    let mut cluster = TestCluster::new(9, 5);
    let wary = ServiceSpec { stop_when_isolated_ms: Some(20_000), ..service(5, 100) };
    cluster.deploy("wary", vec![("web", wary)]);
    cluster.deploy("brave", vec![("web", service(5, 100))]);
    cluster.wait("both", 10_000, |cluster| cluster.running("wary") == 5 && cluster.running("brave") == 5);
    (1..5).for_each(|other| {
        cluster.world.network.cut(0, other);
        cluster.world.network.cut(other, 0);
    });
    cluster.world.notice_cuts();
    cluster.run(15_000);
    assert!(cluster.by_machine("wary")[0] >= 1);
    cluster.wait("it to end", 30_000, |cluster| cluster.by_machine("wary")[0] == 0);
    cluster.run(70_000);
    assert_eq!(cluster.by_machine("wary")[0], 0, "the task stays stopped while the machine is isolated");
    assert!(cluster.by_machine("brave")[0] >= 1);
    cluster.world.network.mend_all();
    cluster.wait("as it was", 60_000, |cluster| cluster.running("wary") == 5 && cluster.running("brave") == 5);
}

#[test]
fn batches_of_all_priorities_finish_despite_preemption() {
    for seed in 1..=5 {
        let mut cluster = TestCluster::new(seed, 3);
        cluster.world.network.weather.loss = 0.05;
        for (n, priority) in [0, 30, 10, 20, 0].into_iter().enumerate() {
            let work = ServiceSpec {
                command: vec!["sleep".into(), "3000".into()],
                restart: Restart::No,
                gang: n % 2 == 0,
                ..of_priority(priority, service(8, 1_000))
            };
            cluster.deploy(&format!("batch{n}"), vec![("work", work)]);
            cluster.run(700);
        }
        cluster.wait("the end of all", 180_000, |cluster| {
            let machine = &cluster.world.machines[0];
            let view = machine.brain.as_ref().unwrap().view(machine.now(cluster.world.now_us));
            let rows = view.tasks(&TaskFilter { all: true, ..TaskFilter::default() });
            let done = rows.iter().filter(|row| row.exit_code == Some(0)).map(|row| (&row.app, &row.slot));
            done.collect::<BTreeSet<_>>().len() == 40 && cluster.all().is_empty()
        });
    }
}

/// This happens, for example, if only unreachable machines have the image.
#[test]
fn a_task_that_fails_to_start_is_tried_on_another_machine() {
    for able in 0..4 {
        let mut cluster = TestCluster::new(11, 4);
        for (at, machine) in cluster.world.machines.iter_mut().enumerate() {
            machine.executor.failing = if at == able { 0.0 } else { 1.0 };
        }
        cluster.deploy("shop", vec![("web", service(1, 100))]);
        cluster.wait("the one that can", 15_000, |cluster| cluster.by_machine("shop")[able] == 1);
    }
}

#[test]
fn a_machine_with_a_full_disk_gets_no_tasks_until_it_has_space() {
    for seed in 1..=5 {
        let mut cluster = TestCluster::new(seed, 2);
        cluster.world.machines[1].short = true;
        // Let the machine detect its full disk.
        cluster.run(6_000);
        cluster.deploy("shop", vec![("web", service(6, 1_000))]);
        cluster.wait("four run on the other", 10_000, |cluster| cluster.by_machine("shop") == [4, 0]);
        cluster.run(5_000);
        assert_eq!(cluster.by_machine("shop"), [4, 0], "seed {seed}");
        cluster.world.machines[1].short = false;
        cluster.wait("the remaining tasks are placed", 10_000, |cluster| cluster.by_machine("shop") == [4, 2]);
    }
}

#[test]
fn without_task_addresses_a_published_port_allows_one_task_per_machine() {
    let mut cluster = TestCluster::new(12, 2);
    for at in [1, 0] {
        cluster.at = at;
        let description = cluster.world.machines[at].description();
        cluster.ask(Request::Describe(Description { network: None, ..description }));
    }
    cluster.run(1_000);
    let port = PortSpec { container: 80, host: Some(8080), protocol: "tcp".into(), ..PortSpec::default() };
    cluster.deploy("shop", vec![("web", ServiceSpec { ports: vec![port], ..service(5, 100) })]);
    cluster.wait("one on each", 5_000, |cluster| cluster.by_machine("shop") == [1, 1]);
    cluster.run(5_000);
    let reported = cluster.view(cluster.steward("shop")).explain(&Subject::of("shop")).unwrap();
    let why: Vec<_> = reported.services[0].machines.iter().map(|row| (row.text.as_str(), row.count)).collect();
    assert_eq!(why, [("port 8080 is in use by this app's shop/web", 2)]);
}

#[test]
fn a_slow_bidder_does_not_delay_placement() {
    for seed in 1..=5 {
        let mut cluster = TestCluster::new(seed, 4);
        cluster.deploy("shop", vec![("web", service(0, 100))]);
        cluster.run(6_000);
        let steward = cluster.steward("shop");
        let slow = (1..4).find(|at| *at != steward).expect("there are others");
        cluster.world.pause(slow, 1_000);
        let asked_ms = cluster.world.now_ms();
        cluster.scale("shop", 1);
        cluster.wait("it", 500, |cluster| cluster.running("shop") == 1);
        let made = cluster.world.promises.history.all().map(|(_, runs)| runs[0].made_ms - asked_ms).next();
        assert!(made.is_some_and(|ms| ms < 80), "seed {seed}: made after {made:?} ms");
    }
}
