//! Machines that lack an ability: they get no work that needs it, and users are told why.

use rialto_protocol::Input;
use rialto_protocol::model::fitness::Ability;
use rialto_protocol::model::{AppSpec, Mode, NetworkMode, OnLost, Restart, ServiceSpec};
use rialto_protocol::view::explain::Subject;
use rialto_sim::foresee::{WhatIf, foresee};
use rialto_sim::preparation::SLOW_IMAGE;
use rialto_sim::test_cluster::{TestCluster, service};

const REASON: &str = "the kernel lacks a module; load it";

fn lack(cluster: &mut TestCluster, machine: usize, ability: Ability) {
    cluster.world.tell(machine, Input::Tried { ability, result: Err(REASON.into()) });
}

#[test]
fn lacks_that_come_and_go_keep_the_invariants() {
    for seed in 1..=6 {
        assert_eq!(rialto_sim::fitness::run(seed, None, false), [], "SEED={seed}");
    }
}

#[test]
fn a_machine_gets_only_the_work_that_it_can_do() {
    let mut cluster = TestCluster::new(1, 3);
    let global = ServiceSpec { mode: Mode::Global, ..service(1, 10) };
    cluster.deploy("old", vec![("agent", global.clone())]);
    cluster.wait("the first tasks", 10_000, |cluster| cluster.running("old") == 3);

    // The first auction overtakes the record, like that of a steward which does not read it.
    lack(&mut cluster, 1, Ability::TaskNetwork);
    cluster.deploy("shop", vec![("web", service(6, 10))]);
    cluster.deploy("new", vec![("agent", global.clone())]);
    cluster.deploy("host", vec![("agent", ServiceSpec { network_mode: NetworkMode::Host, ..global })]);
    cluster.run(20_000);
    assert_eq!((cluster.running("shop"), cluster.by_machine("shop")[1]), (6, 0));
    assert_eq!(cluster.by_machine("new"), [1, 0, 1]);
    assert_eq!(cluster.by_machine("host"), [1, 1, 1]);
    assert_eq!((cluster.running("old"), cluster.starts("old")), (3, 3));

    let warning = format!("machine m1 cannot set up the task network: {REASON}");
    for at in [0, 1] {
        assert!(cluster.view(at).status().warnings.contains(&warning));
    }
    assert!(cluster.view(0).troubles().iter().any(|trouble| trouble.text == warning));
    assert!(cluster.view(0).machine("m1").unwrap().1.reason.unwrap().contains(REASON));

    cluster.world.tell(1, Input::Tried { ability: Ability::TaskNetwork, result: Ok(()) });
    cluster.wait("the missing global task", 10_000, |cluster| cluster.running("new") == 3);
    assert!(!cluster.view(0).status().warnings.contains(&warning));
}

#[test]
fn a_job_that_cannot_start_runs_on_another_machine() {
    let mut cluster = TestCluster::new(2, 3);
    let job =
        ServiceSpec { image: SLOW_IMAGE.into(), restart: Restart::No, on_lost: OnLost::Retry(0), ..service(1, 10) };
    cluster.deploy("job", vec![("main", job)]);
    let holder = |cluster: &TestCluster| (0..3).find(|at| cluster.world.machines[*at].executor.of_app("job") > 0);
    cluster.wait("the pull", 10_000, |cluster| holder(cluster).is_some());

    let first = holder(&cluster).unwrap();
    lack(&mut cluster, first, Ability::Layers);
    cluster.wait("another machine", 10_000, |cluster| holder(cluster).is_some_and(|at| at != first));
    cluster.run(40_000);
    assert_eq!((cluster.running("job"), cluster.by_machine("job")[first]), (1, 0));
}

#[test]
fn explanations_and_forecasts_do_not_count_on_an_unfit_machine() {
    let mut cluster = TestCluster::new(3, 3);
    [0, 1].into_iter().for_each(|machine| lack(&mut cluster, machine, Ability::Containers));
    cluster.deploy("shop", vec![("web", service(1, 10))]);
    cluster.wait("the task", 10_000, |cluster| cluster.running("shop") == 1);
    cluster.run(5_000);

    let what_if = WhatIf { lose: vec!["m2".into()], seed: 1, ..WhatIf::default() };
    assert_eq!(foresee(&cluster.view(0).snapshot(), &what_if).unwrap().waiting.len(), 1);

    let spec = AppSpec { services: [("api".to_string(), service(1, 10))].into(), single_run: false };
    assert_eq!(cluster.view(0).unfit_for(&spec), None);
    lack(&mut cluster, 2, Ability::Containers);
    cluster.scale("shop", 2);
    cluster.run(10_000);
    assert!(cluster.view(0).unfit_for(&spec).unwrap().contains(REASON));
    let explained = format!("{:?}", cluster.view(cluster.steward("shop")).explain(&Subject::of("shop")).unwrap());
    assert!(explained.contains(&format!("cannot run containers: {REASON}")), "{explained}");
    assert_eq!(cluster.running("shop"), 1);
}
