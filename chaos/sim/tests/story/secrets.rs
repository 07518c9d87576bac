//! Tests that a deploy restarts exactly the services whose secrets have changed, and which tasks hold an old value.

use rialto_protocol::base::ids::{ChangeId, ClaimId, KeyId};
use rialto_protocol::event::Request;
use rialto_protocol::model::secret::Secret;
use rialto_protocol::model::volume::{Content, FileMount, Named};
use rialto_protocol::model::{Condition, Restart, ServiceSpec};
use rialto_sim::test_cluster::{TestCluster, service};

fn set_secret(cluster: &mut TestCluster) {
    let secret = Secret { name: "token".into(), at: 0, key: KeyId([1; 16]), sealed: Some(vec![1]) };
    cluster.ask(Request::Secret { secret, anew: false });
    cluster.run(1_000);
}

/// Deploys the same app, and returns how many containers `web` and `other` have had.
fn deploy(cluster: &mut TestCluster) -> [usize; 2] {
    let mut web: ServiceSpec = service(2, 100);
    let content = Content::Sealed(Named::Shared { name: "token".into(), external: true });
    web.container.mounts.files.push(FileMount { path: "/token".into(), content, uid: 0, gid: 0, mode: 0o444 });
    cluster.deploy("shop", vec![("web", web), ("other", service(1, 100))]);
    cluster.run(20_000);
    let runs = |name| cluster.world.promises.history.all().filter(move |(task, _)| task.service == name);
    ["web", "other"].map(|name| runs(name).map(|(_, runs)| runs.len()).sum())
}

#[test]
fn a_changed_secret_rolls_out_once_whatever_the_clocks_show() {
    let mut cluster = TestCluster::new(1, 3);
    cluster.world.machines[1].wall_offset_ms = 3_600_000;
    cluster.at = 1;
    set_secret(&mut cluster);
    cluster.at = 0;
    assert_eq!([deploy(&mut cluster), deploy(&mut cluster)], [[2, 1]; 2]);

    set_secret(&mut cluster);
    assert_eq!(cluster.view(2).outdated_secrets("shop").unwrap().outdated["web"], ["token"]);
    // Another change in between does not hide the secret.
    cluster.scale("shop", 2);
    cluster.run(5_000);
    cluster.at = 2;
    assert_eq!([deploy(&mut cluster), deploy(&mut cluster)], [[4, 2]; 2]);

    // A restart has already delivered this value.
    set_secret(&mut cluster);
    let (change, author, service) = (ChangeId([99; 16]), "ada".into(), Some("web".into()));
    cluster.ask(Request::Renew { change, author, app: "shop".into(), service });
    assert_eq!(deploy(&mut cluster), [6, 2]);
}

/// Without recorded versions, as for a revision that release 0a461c7 wrote, timestamps decide.
#[test]
fn a_revision_without_versions_restarts_only_for_a_later_secret() {
    let mut cluster = TestCluster::new(2, 3);
    assert_eq!([deploy(&mut cluster), deploy(&mut cluster)], [[2, 1]; 2]);
    set_secret(&mut cluster);
    assert_eq!([deploy(&mut cluster), deploy(&mut cluster)], [[4, 1]; 2]);
}

#[test]
fn the_holders_of_an_old_value_are_named_only_as_far_as_they_are_known() {
    let mut cluster = TestCluster::new(3, 3);
    set_secret(&mut cluster);
    deploy(&mut cluster);
    let holders = |cluster: &TestCluster, at| cluster.view(at).secret_holders(&["token".into()], |_, _| false);
    let earlier_holders = |cluster: &TestCluster| cluster.view(0).earlier_secret_holders("token").remarks();
    assert!(earlier_holders(&cluster).is_empty());

    set_secret(&mut cluster);
    let cure = "renew them with `rialto restart shop.web`";
    assert_eq!(holders(&cluster, 0).remarks(), [format!("shop.web.1, shop.web.2 still have their old value; {cure}")]);
    assert_eq!(earlier_holders(&cluster), [format!("shop.web.1, shop.web.2 may still have an old value; {cure}")]);
    assert!(cluster.view(0).secret_holders(&["token".into()], |app, _| app == "shop").remarks().is_empty());

    // Nothing is known about the tasks of a machine that is cut off.
    let has_web =
        |machine: &usize| cluster.containers(*machine, "shop").iter().any(|one| one.spec.task.service == "web");
    let lost = (0..3).find(has_web).unwrap();
    let other = (lost + 1) % 3;
    cluster.cut_off(lost);
    cluster.wait("the doubt", 60_000, |cluster| holders(cluster, other).remarks().concat().contains("is unreachable)"));
}

#[test]
fn a_task_of_an_earlier_revision_holds_the_secrets_of_that_revision() {
    let mut cluster = TestCluster::new(4, 3);
    set_secret(&mut cluster);
    deploy(&mut cluster);

    // The canary drops the secret, and the other task stays as it is.
    let mut web = service(2, 100);
    web.rollout.canary = 1;
    cluster.deploy("shop", vec![("web", web)]);
    cluster.run(20_000);
    set_secret(&mut cluster);

    let remarks = cluster.view(0).secret_holders(&["token".into()], |_, _| false).remarks();
    assert!(matches!(&remarks[..], [remark] if remark.contains("still has its old value")), "{remarks:?}");
}

/// Deploys a migration and a service that waits for it. Both have the secret. Returns the claims of the service.
fn deploy_with_migration(cluster: &mut TestCluster) -> Vec<ClaimId> {
    let content = Content::Sealed(Named::Shared { name: "token".into(), external: true });
    let mut web: ServiceSpec = service(1, 100);
    web.container.mounts.files.push(FileMount { path: "/token".into(), content, uid: 0, gid: 0, mode: 0o444 });
    let migrate = ServiceSpec { command: vec!["true".into()], restart: Restart::No, ..web.clone() };
    web.depends_on.insert("migrate".into(), Condition::ServiceCompletedSuccessfully);
    cluster.deploy("shop", vec![("web", web), ("migrate", migrate)]);
    cluster.run(30_000);

    let live = cluster.world.machines.iter().flat_map(|machine| &machine.executor.live);
    live.filter(|(_, task)| task.spec.task.service == "web").map(|(claim, _)| *claim).collect()
}

#[test]
fn a_migration_that_fails_with_a_changed_secret_keeps_the_old_tasks() {
    let mut cluster = TestCluster::new(7, 3);
    let break_migration = |cluster: &mut TestCluster, command: Option<&str>| {
        cluster.world.machines.iter_mut().for_each(|machine| machine.executor.crashes = command.map(String::from));
    };
    set_secret(&mut cluster);
    let before = deploy_with_migration(&mut cluster);
    assert_eq!(before.len(), 1);

    break_migration(&mut cluster, Some("true"));
    set_secret(&mut cluster);
    assert_eq!(deploy_with_migration(&mut cluster), before);

    break_migration(&mut cluster, None);
    set_secret(&mut cluster);
    let after = deploy_with_migration(&mut cluster);
    assert!(after.len() == 1 && after != before, "{after:?}");
}
