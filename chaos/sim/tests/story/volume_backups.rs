//! Tests that the schedule and the repository of a volume's backups outlive its peer, its machine and its cluster.

use rialto_protocol::base::ids::{KeyId, VolumeId};
use rialto_protocol::effect::{Reply, RequestError};
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::Executor;
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::backup_record::{BackupEvent, StoredBackup};
use rialto_protocol::model::drill::DrillReport;
use rialto_protocol::model::namespace::Namespace;
use rialto_protocol::model::protection::BackupPolicy;
use rialto_protocol::model::secret::Secret;
use rialto_protocol::model::setting::SettingChange;
use rialto_protocol::model::volume::Named;
use rialto_sim::test_cluster::TestCluster;

use super::restores::{deployed, home};

const VOLUME: &str = "shop/data";

fn submit(cluster: &mut TestCluster, machine: usize, request: ClientRequest) -> Result<Reply, RequestError> {
    let ticket = 1_000 + cluster.world.now_ms();
    cluster.world.submit(machine, ticket, request);
    cluster.run(2_000);
    cluster.world.answers.iter().find(|answer| answer.ticket == ticket).expect("a reply").reply.clone()
}

fn report(cluster: &mut TestCluster, machine: usize, event: BackupEvent) -> Result<Reply, RequestError> {
    submit(cluster, machine, ClientRequest::VolumeBackup { name: VOLUME.into(), event })
}

fn started() -> BackupEvent {
    BackupEvent::Started { to: "/b".into(), is_retry: false }
}

fn warnings(cluster: &TestCluster, at: usize) -> String {
    cluster.view(at).typed_status().status.warnings.concat()
}

#[test]
fn the_record_of_a_backup_outlives_its_peer_its_machine_and_its_cluster() {
    let mut cluster = deployed(3, "volumes: ['data:/data', 'tmp:/tmp']", "data: {}, tmp: {x-rialto: {backup: false}}");
    let (holder, mut policy, mut namespace) = (home(&cluster), BackupPolicy::default(), Namespace::new("default"));
    let other = (holder + 1) % 3;
    assert!(cluster.view(holder).own_backup_jobs().unwrap().is_empty() && !cluster.view(other).needs_restic());
    (policy.to, policy.schedule) = ("/b".into(), "*/10 * * * *".into());
    policy.secret = Some(Named::Shared { name: "key".into(), external: true });
    namespace.backup = Some(policy);
    submit(&mut cluster, other, Request::SetNamespace(namespace).into()).unwrap();
    let jobs = cluster.view(holder).own_backup_jobs().unwrap();
    assert_eq!(jobs.iter().map(|job| job.volume.name.as_str()).collect::<Vec<_>>(), [VOLUME], "`tmp` has opted out");
    assert!(warnings(&cluster, other).contains("cannot run: its secret is not set"), "before the first attempt");

    let due_in_ms = |cluster: &TestCluster, at| cluster.view(at).backup_job(VOLUME).unwrap().due_in_ms;
    cluster.run(due_in_ms(&cluster, holder) + 1_000);
    assert_eq!(due_in_ms(&cluster, holder), 0);
    assert!(report(&mut cluster, other, started()).is_err(), "only the holder reports");
    report(&mut cluster, holder, started()).unwrap();
    let mut stored = StoredBackup::default();
    (stored.id, stored.to, stored.secret) = ("0123abcd".into(), "/b".into(), "key".into());
    report(&mut cluster, holder, BackupEvent::Succeeded(stored)).unwrap();
    assert!(due_in_ms(&cluster, holder) > 500_000);

    // A restarted peer finds its unfinished attempt, and retries after a pause.
    report(&mut cluster, holder, started()).unwrap();
    cluster.world.crash(holder, false);
    cluster.world.start(holder);
    cluster.run(5_000);
    assert!(cluster.view(holder).backup_job(VOLUME).unwrap().is_unfinished);
    report(&mut cluster, holder, BackupEvent::Failed("no\nroute".into())).unwrap();
    assert!((1..=60_000).contains(&due_in_ms(&cluster, holder)));
    assert!(warnings(&cluster, other).contains("the backup of volume shop/data failed"));
    assert!(warnings(&cluster, other).contains("no route"));

    // The volume's successor on another machine continues the record.
    cluster.world.crash(holder, true);
    cluster.wait("the loss", 60_000, |cluster| cluster.view(other).members_seen() == 2);
    cluster.run(10_000);
    assert_eq!(cluster.view(other).monitored_backups(|_| true).len(), 1);
    let source = cluster.view(other).backup_source(VOLUME).unwrap();
    assert_eq!((source.repository.to_string(), source.last.is_some()), ("/b/default/shop/data".into(), true));
    let (scope, id) = (Scope::administrator("ada"), VolumeId([1; 16]));
    submit(&mut cluster, other, ClientRequest::VolumeRestored { scope, name: VOLUME.into(), id }).unwrap();
    report(&mut cluster, other, started()).unwrap();
    assert_eq!(cluster.view(other).backup_source(VOLUME), Some(source.clone()));

    let backup = cluster.view(other).backup();
    cluster.world = cluster.world.restore(&backup, 2, 1, 30_000);
    cluster.run(5_000);
    assert_eq!(cluster.view(0).backup_source(VOLUME), Some(source));
    assert!(cluster.view(0).needs_restic() && cluster.view(0).backup_job(VOLUME).is_err(), "it is awaited");
}

fn set_default(cluster: &mut TestCluster, to: &str) {
    let mut policy = BackupPolicy::default();
    policy.to = to.into();
    policy.schedule = "@yearly".into();
    policy.secret = Some(Named::Shared { name: "key".into(), external: true });
    let mut namespace = Namespace::new("default");
    namespace.backup = Some(policy);
    submit(cluster, 0, Request::SetNamespace(namespace).into()).unwrap();
}

fn set_secret(cluster: &mut TestCluster) {
    let secret = Secret { name: "key".into(), at: 0, key: KeyId([1; 16]), sealed: Some(vec![1]) };
    submit(cluster, 0, Request::Secret { secret, anew: false }.into()).unwrap();
}

fn back_up(cluster: &mut TestCluster) {
    let holder = home(cluster);
    let job = cluster.view(holder).backup_job(VOLUME).unwrap();
    report(cluster, holder, BackupEvent::Started { to: job.target.to_string(), is_retry: false }).unwrap();

    let mut stored = StoredBackup::default();
    stored.to = job.target.to_string();
    stored.secret = job.secret;
    stored.secret_version = Some(job.secret_version);
    report(cluster, holder, BackupEvent::Succeeded(stored)).unwrap();
}

/// Reports a drill that passes. `meanwhile` runs between its start and its end.
fn drill(cluster: &mut TestCluster, meanwhile: impl FnOnce(&mut TestCluster)) {
    let update = |cluster: &mut TestCluster, change: fn(&mut DrillReport, u64)| {
        let now = cluster.view(0).cluster_time();
        let mut own = cluster.view(0).own_drill_report("shop").unwrap();
        own.update(|own| change(own, now));
        submit(cluster, 0, ClientRequest::Setting(SettingChange::report("default", "shop", Some(&own)))).unwrap();
    };
    update(cluster, |own, now| own.running_since = Some(now));
    meanwhile(cluster);
    update(cluster, |own, _| own.passed = own.running_since.take().map(|since| (since, 1)));
}

#[test]
fn a_backup_and_a_drill_prove_nothing_about_another_secret_or_target() {
    let mut cluster = deployed(2, "volumes: ['data:/data']", "data: {}");
    let is_proved = |cluster: &TestCluster| cluster.view(1).drill_status("shop").unwrap().restored_at.is_some();
    let is_due = |cluster: &TestCluster| cluster.view(home(cluster)).backup_job(VOLUME).unwrap().due_in_ms == 0;
    let outdated = "first backup since its backup target or secret changed";
    set_default(&mut cluster, "s3:example.com/first");
    set_secret(&mut cluster);
    back_up(&mut cluster);
    drill(&mut cluster, |_| {});
    assert!(is_proved(&cluster) && !is_due(&cluster));

    let repositories = cluster.view(1).repositories_of_secret("key");
    let found: Vec<_> = repositories.iter().map(|found| (found.location.to_string(), found.has_backups)).collect();
    let below = |name: &str| format!("s3:example.com/first/default/shop/{name}");
    assert_eq!(found, [(below("data"), true), (below("_app"), false)]);
    assert_eq!(cluster.view(1).repositories_of_secret("other"), []);

    let mut policy = cluster.view(1).namespace("default").unwrap().backup.clone().unwrap();
    assert_eq!(cluster.view(1).default_backup_use(&policy).unwrap().taken_over, []);
    policy.secret = Some(Named::Shared { name: "other".into(), external: true });
    assert_eq!(cluster.view(1).default_backup_use(&policy).unwrap().taken_over, repositories[..1]);

    let changes: [fn(&mut TestCluster); 2] = [set_secret, |cluster| set_default(cluster, "s3:example.com/second")];
    for change in changes {
        change(&mut cluster);
        assert!(!is_proved(&cluster) && is_due(&cluster));
        assert!(warnings(&cluster, 1).contains(outdated), "{}", warnings(&cluster, 1));

        back_up(&mut cluster);
        assert!(!is_proved(&cluster) && !is_due(&cluster) && !warnings(&cluster, 1).contains(outdated));
        drill(&mut cluster, |_| {});
        assert!(is_proved(&cluster));
    }

    drill(&mut cluster, set_secret);
    assert!(!is_proved(&cluster), "the drill has used the earlier value");
}

#[test]
fn a_drill_that_read_a_directory_on_its_writer_counts_only_until_another_machine_can() {
    let mut cluster = deployed(2, "volumes: ['data:/data']", "data: {}");
    let is_proved = |cluster: &TestCluster| cluster.view(0).drill_status("shop").unwrap().restored_at.is_some();
    let other = 1 - home(&cluster);
    let restart_other = |cluster: &mut TestCluster, executor: Executor| {
        cluster.world.machines[other].described_executor = executor;
        cluster.world.crash(other, false);
        cluster.world.start(other);
        cluster.run(15_000);
    };
    restart_other(&mut cluster, Executor::Null);
    set_default(&mut cluster, "/b");
    set_secret(&mut cluster);
    back_up(&mut cluster);
    drill(&mut cluster, |_| {});
    assert!(is_proved(&cluster));

    restart_other(&mut cluster, Executor::Container);
    assert!(!is_proved(&cluster));
    drill(&mut cluster, |_| {});
    assert!(is_proved(&cluster));
}
