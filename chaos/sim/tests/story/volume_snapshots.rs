//! The options of shared volumes, and what the cluster knows about snapshots.

use rialto_protocol::base::ids::{ChangeId, MoveId};
use rialto_protocol::compose;
use rialto_protocol::event::Request;
use rialto_protocol::model::snapshots::{Origin, Snapshot, SnapshotFailure, SnapshotRecord};
use rialto_sim::test_cluster::TestCluster;

use super::restores::{deployed, home};

/// Deploys an app without replicas whose volume has this declaration. Returns the refusal, if there is one.
fn declare(cluster: &mut TestCluster, app: &str, volume: &str) -> Option<String> {
    let text = format!(
        "services: {{db: {{image: host, scale: 0, volumes: ['data:/data']}}}}\nvolumes: {{data: {{{volume}}}}}"
    );
    let (spec, change) = (compose::parse(&text, "f").unwrap().spec, u128::from(cluster.world.now_us).to_be_bytes());
    let request = Request::Deploy { change: ChangeId(change), author: "ada".into(), app: app.into(), spec };
    let reply = cluster.world.call(0, request).unwrap();
    cluster.run(1_000);
    reply.err().map(|refusal| refusal.to_string())
}

#[test]
fn the_apps_that_share_a_volume_must_agree_on_its_options() {
    let mut cluster = TestCluster::new(1, 2);
    let options = |cluster: &TestCluster, name: &str| {
        let options = cluster.view(1).declared_volume(name)?.options;
        Some((options.copies, options.snapshots.map(|policy| policy.keep.last)))
    };
    assert_eq!(declare(&mut cluster, "reader", "name: media, external: true"), None);
    assert_eq!(options(&cluster, "media"), None, "an external volume without options says nothing");
    assert_eq!(declare(&mut cluster, "shop", "name: media, x-rialto: {copies: 2}"), None);
    assert_eq!(declare(&mut cluster, "blog", "name: media, x-rialto: {snapshots: {}}"), None);
    assert_eq!(options(&cluster, "media"), Some((2, Some(7))));
    let refusal = declare(&mut cluster, "blog", "name: media, x-rialto: {copies: 3}").unwrap();
    assert!(refusal.contains("shared with app shop, which sets other values for copies"), "{refusal}");
    assert_eq!(declare(&mut cluster, "shop", "name: media"), None);
    assert_eq!(options(&cluster, "media"), Some((0, Some(7))));

    assert_eq!(declare(&mut cluster, "queue", "x-rialto: {per_replica: true, snapshots: {keep: 3}}"), None);
    assert_eq!(options(&cluster, "queue/data-12"), Some((0, Some(3))));
    assert_eq!(options(&cluster, "queue/data"), None);
}

#[test]
fn every_peer_knows_the_snapshots_and_a_move_loses_none_unnoticed() {
    let mut cluster = deployed(3, "volumes: ['data:/data']", "data: {x-rialto: {snapshots: {}}}");
    let (holder, wall) = (home(&cluster), cluster.world.wall_ms());
    let (other, volume) = ((holder + 1) % 3, cluster.view(holder).volume("shop/data", None).unwrap().volume.id);
    assert!(
        cluster.view(holder).snapshot_duties()[0].policy.is_some() && cluster.view(other).snapshot_duties().is_empty()
    );
    let [requested, scheduled] =
        [Origin::Request, Origin::Schedule].map(|origin| Snapshot::new(origin as u32, wall, origin));
    let report = |cluster: &mut TestCluster, snapshots: &[&Snapshot], failure: Option<&str>| {
        let failure = failure.map(|message| SnapshotFailure::new(wall, message));
        let record = SnapshotRecord::new(snapshots.iter().copied().cloned().collect(), failure);
        cluster.world.report_snapshots(holder, volume, record);
        cluster.run(2_000);
    };
    let warnings = |cluster: &TestCluster| cluster.view(other).status().warnings.concat();
    report(&mut cluster, &[&requested, &scheduled], Some("the disk\n is full"));
    assert!(
        warnings(&cluster).contains("snapshot of volume shop/data failed")
            && warnings(&cluster).contains("disk is full")
    );
    assert_eq!(cluster.view(other).find_snapshots(&requested.id, None)[0].at.volume.id, volume);
    assert!(cluster.view(other).in_namespace("team").find_snapshots(&requested.id, None).is_empty());
    assert!(cluster.view(other).volume_dependents(&volume).warnings.concat().contains("2 snapshots"));

    let request = |number| Request::VolumeMove { id: MoveId([number; 16]), volume, to: None };
    let refusal = cluster.world.call(holder, request(1)).unwrap().unwrap_err().to_string();
    assert!(refusal.contains(&format!("snapshot rm shop/data {}", requested.id)), "{refusal}");
    report(&mut cluster, &[&scheduled], None);
    assert!(!warnings(&cluster).contains("snapshot"));
    cluster.world.call(holder, request(2)).unwrap().unwrap();
    assert!(cluster.view(holder).snapshot_duties()[0].obstacle.is_some());
    cluster.wait("the move", 90_000, |cluster| cluster.view(holder).own_volumes().is_empty());
    cluster.run(5_000);
    assert_eq!(cluster.view(other).snapshot_list("shop/data").unwrap().snapshots, []);
    assert!(cluster.view(home(&cluster)).snapshot_duties()[0].policy.is_some(), "the schedule goes on");
}
