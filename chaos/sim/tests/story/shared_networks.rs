//! Tests that a task with `network_mode: service:NAME` runs only next to a task of that service, and follows it.

use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::event::Request;
use rialto_protocol::model::volume::{Named, VolumeMount};
use rialto_protocol::model::{Condition, ServiceSpec};
use rialto_sim::SimRng;
use rialto_sim::test_cluster::{TestCluster, service};

fn guest(replicas: u32) -> ServiceSpec {
    let mut guest = service(replicas, 100);
    guest.container.network.shared_with = Some("vpn".into());
    guest.depends_on.insert("vpn".into(), Condition::ServiceStarted);
    guest
}

/// The machine and the owner's claim of each running guest whose owner runs on the same machine.
fn pairs(cluster: &TestCluster) -> Vec<(usize, ClaimId)> {
    let of = |at: usize| {
        let owners = cluster.containers(at, "shop").into_iter().filter_map(|one| one.spec.network_of);
        let is_here = move |owner: &ClaimId| cluster.world.machines[at].executor.live.contains_key(owner);
        owners.filter(is_here).map(move |owner| (at, owner))
    };
    (0..cluster.world.machines.len()).flat_map(of).collect()
}

#[test]
fn guests_follow_their_owners_through_a_rollout_and_the_loss_of_a_machine() {
    for seed in 1..=2 {
        let mut cluster = TestCluster::new(seed, 5);
        let is_settled = |cluster: &TestCluster| pairs(cluster).len() == 2 && cluster.all().get("shop") == Some(&4);
        cluster.deploy("shop", vec![("vpn", service(2, 100)), ("app", guest(2))]);
        cluster.wait("two pairs", 20_000, is_settled);
        let first = pairs(&cluster);
        assert_ne!(first[0].1, first[1].1, "each owner has one guest");

        let newer = ServiceSpec { environment: [("VERSION".into(), "2".into())].into(), ..service(2, 100) };
        cluster.deploy("shop", vec![("vpn", newer), ("app", guest(2))]);
        let is_renewed = |cluster: &TestCluster| pairs(cluster).iter().all(|pair| !first.contains(pair));
        cluster.wait("two new pairs", 120_000, |cluster| is_settled(cluster) && is_renewed(cluster));

        let lost = pairs(&cluster)[0].0;
        cluster.at = (lost + 1) % 5;
        cluster.world.crash(lost, true);
        cluster.wait("two pairs again", 120_000, is_settled);
    }
}

#[test]
fn guests_and_owners_pair_up_again_after_random_faults() {
    for seed in 1..=4 {
        let (mut cluster, mut rng) = (TestCluster::new(seed, 4), SimRng::new(seed, "shared networks"));
        cluster.deploy("shop", vec![("vpn", service(2, 100)), ("app", guest(2))]);
        cluster.run(2_000);
        for _ in 0..6 {
            let (machine, lasts_ms) = (rng.below(4) as usize, rng.between(100, 20_000));
            if rng.chance(0.4) {
                cluster.cut_off(machine);
                cluster.run(lasts_ms);
                cluster.world.network.mend_all();
            } else {
                cluster.world.crash(machine, rng.chance(0.5));
                cluster.run(lasts_ms);
                cluster.world.start(machine);
            }
            cluster.run(rng.between(100, 5_000));
        }
        let is_settled = |cluster: &TestCluster| pairs(cluster).len() == 2 && cluster.all().get("shop") == Some(&4);
        cluster.wait("two pairs", 180_000, is_settled);
    }
}

#[test]
fn an_owner_stays_on_the_machine_that_has_its_guests_volume() {
    let mut cluster = TestCluster::new(5, 5);
    let mut app = guest(1);
    let name = Some(Named::Own("data".into()));
    app.container.mounts.volumes = vec![VolumeMount { path: "/data".into(), name, read_only: false, no_copy: false }];
    cluster.deploy("shop", vec![("vpn", service(1, 100)), ("app", app)]);
    cluster.wait("the pair", 20_000, |cluster| pairs(cluster).len() == 1);
    let home = pairs(&cluster)[0].0;
    for _ in 0..4 {
        let (_, owner) = pairs(&cluster)[0];
        cluster.world.call(home, Request::Restart(owner)).unwrap().unwrap();
        cluster.wait("a new pair", 60_000, |cluster| pairs(cluster).iter().any(|(_, other)| *other != owner));
        assert_eq!(pairs(&cluster)[0].0, home);
    }
}
