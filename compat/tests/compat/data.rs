//! Starts the current daemon on the recorded data directories and backup files, and checks their content.
//!
//! The peers' clocks are set relative to the time of the recording, so these tests pass at any date.

use std::collections::BTreeMap;
use std::fs::File;

use anyhow::ensure;
use rialto_chaos::netns::{Lab, Machine};
use rialto_compat::cluster::{API, TIMEOUT, retry};
use rialto_compat::data::{self, CONFIG, SECRET, State, VOLUME_FILE};
use rialto_compat::features::endpoint::Endpoint;
use rialto_compat::features::{self, Servers, pools, sign_on, targets, volumes};
use rialto_compat::http::{Request, contains, elements, get, text};
use rialto_compat::image::{self, GREETING, Image};
use rialto_compat::protocol_5::{built_image, route_keys};
use rialto_compat::{releases, tenants};
use serde_json::{Value, json};

use crate::{can_run_features, machines};

const DAY: i64 = 86_400;

/// The recorded cluster, running on the current binaries.
struct Restored {
    lab: Lab,
    state: State,
    /// The time at which the peers started, in seconds since 1970.
    started_at: i64,
    /// A peer's cgroups are named after its identity, and a lab removes them when it ends. So only one lab at a time may
    /// run a recording. This field is dropped after the lab.
    _recording: File,
}

impl Restored {
    fn after(release: &str, seconds: i64) -> Option<Self> {
        let release = releases().join(release);
        let recording = File::open(&release).unwrap();
        recording.lock().unwrap();
        let state = State::read(&release).unwrap();
        let mut lab = machines(if state.features.is_some() { 5 } else { 4 })?;
        if state.features.is_some() {
            can_run_features().then_some(())?;
            features::prepare(&mut lab).unwrap();
        }
        let started_at = state.recorded_at + seconds;
        data::restore(&mut lab, &release, started_at).unwrap();
        Some(Self { lab, state, started_at, _recording: recording })
    }

    fn peers(&self) -> &[Machine] {
        &self.lab.machines()[..3]
    }

    /// Repeats a command until it succeeds and its output contains `expected`.
    fn expect_output(&self, arguments: &[&str], expected: &str) {
        retry(&arguments.join(" "), || {
            let output = self.lab.machine(0).done(arguments)?;
            ensure!(output.stdout.contains(expected), "{output:?} lacks {expected:?}");
            Ok(())
        })
        .unwrap();
    }

    fn check_responses(&self, recorded: &BTreeMap<String, Value>) {
        for machine in self.peers() {
            check_responses(machine, recorded);
        }
    }

    fn check_identities(&self) {
        for machine in self.peers() {
            assert_eq!(machine.status().unwrap().cluster_id, self.state.cluster_id);
            let ids: BTreeMap<_, _> = machine.machines().unwrap().into_iter().map(|row| (row.name, row.id)).collect();
            assert_eq!(ids, self.state.machines);
        }
        Request::new("GET /v1/status").bearer(&self.state.api_token).over_tcp(API).fetch(self.lab.machine(0)).unwrap();
    }

    /// New tasks start and receive the recorded volume, secret, config and image.
    fn check_tasks(&self) {
        let machine = self.lab.machine(0);
        let is_new = |claim: &String| !self.state.running.contains(claim);
        machine
            .ps_until("three new tasks of shop", TIMEOUT, |rows| {
                let running = rows.iter().filter(|row| row.app == "shop" && row.state == "running");
                running.filter(|row| row.claim.as_ref().is_some_and(is_new)).count() == 3
            })
            .unwrap();
        self.expect_output(&["exec", "shop.web.1", "--", "printenv", "VERSION"], "3\n");
        for (path, content) in [("/data/kept", VOLUME_FILE), ("/run/secrets/password", SECRET), ("/motd", CONFIG)] {
            self.expect_output(&["exec", "store.db.1", "--", "cat", path], content);
        }

        check_image_layer(machine);
        if image::runs_here() {
            // A new app, so that the output cannot come from a recorded log.
            machine.done(&["run", "--detach", "--name", "fresh", "tiny"]).unwrap();
            self.expect_output(&["logs", "fresh"], GREETING);
        } else {
            rialto_test_support::skip("the recorded image holds an x86-64 program");
        }
    }

    /// The schedule starts runs again. Each run appends its scheduled time to a file in the volume.
    fn check_schedule(&self) {
        let last_tick = r#"date -d "$(tail -n 1 /data/ticks)" +%s"#;
        retry("a scheduled run", || {
            let output = self.lab.machine(0).done(&["exec", "store.db.1", "--", "sh", "-c", last_tick])?;
            let time: i64 = output.stdout.trim().parse()?;
            ensure!(time >= self.started_at && time % 10 == 0, "the last run was scheduled at {time}");
            Ok(())
        })
        .unwrap();
    }

    fn check_lock_keys(&self) {
        for machine in self.peers() {
            assert_eq!(retry("the etcd keys", || data::etcd_keys(machine)).unwrap(), self.state.etcd_keys);
        }
        let (machine, first) = (self.lab.machine(0), &self.state.etcd_first_version);
        let range = json!({"key": first["key"], "revision": first["mod_revision"]});
        assert_eq!(
            retry("an old version", || data::etcd(machine, "kv/range", range.clone())).unwrap()["kvs"][0],
            *first
        );
        assert!(retry("a write", || data::etcd_put(machine, "new", "value")).unwrap() > self.state.etcd_revision);
    }

    fn check_tenants(&self) {
        let Some(tenants) = &self.state.tenants else { return };
        for machine in self.peers() {
            tenants.check_tokens(machine, (self.started_at - self.state.recorded_at) / DAY).unwrap();
        }
        let machine = self.lab.machine(0);
        tenants::check_shipped_content(machine).unwrap();
        tenants::check_replica_volumes(machine).unwrap();
        tenants::check_hard_limit(machine).unwrap();
        tenants::raise_hard_limit(machine).unwrap();
    }

    /// Returns the servers that the checks have used, if the recording has the data of protocol 4 or later.
    fn check_features(&self) -> Option<Servers> {
        let features = self.state.features.as_ref()?;
        let servers = Servers::start(&self.lab).unwrap();
        for machine in self.peers() {
            features.check(machine, &servers, self.started_at).unwrap();
            if let Some(added) = &self.state.protocol_5 {
                added.check(machine).unwrap();
            }
        }
        features.check_copies(self.lab.machine(0)).unwrap();
        Some(servers)
    }

    fn check_permanent_content(&self) {
        self.check_identities();
        self.check_responses(&self.state.permanent);
        self.check_lock_keys();
        self.check_tasks();
        self.check_tenants();
        self.check_schedule();
    }

    fn check_rollback(&self, app: &str) {
        let (actual, expected) = (data::roll_back(self.lab.machine(0), app).unwrap(), &self.state.rollbacks[app]);
        assert!(contains(&actual, expected), "the release rolled {app} back to {expected}, not to {actual}");
    }

    fn stop(mut self) {
        for index in 0..self.lab.len() {
            assert_eq!(self.lab.machine_mut(index).stop(TIMEOUT).unwrap(), 0);
        }
    }
}

fn check_responses(machine: &Machine, recorded: &BTreeMap<String, Value>) {
    for (path, expected) in recorded {
        retry(&format!("GET {path} at {}", machine.name()), || {
            let actual = without_provider_runs(get(machine, path)?);
            ensure!(contains(&actual, expected), "expected {expected}, found {actual}");
            Ok(())
        })
        .unwrap();
    }
}

/// Removes the runs of a pool's provider from the users of secrets. They are new, and a failed one stays for its log.
fn without_provider_runs(mut response: Value) -> Value {
    let secrets = response.get_mut("secrets").and_then(Value::as_array_mut).into_iter().flatten();
    for services in secrets.filter_map(|secret| secret.get_mut("services")?.as_array_mut()) {
        services.retain(|service| !text(service).ends_with("/provider"));
    }
    response
}

fn check_image_layer(machine: &Machine) {
    let layer = Image::new(GREETING).layer;
    let mut blob = Request::new(&format!("GET /v1/blobs/{}", image::digest(&layer))).send(machine).unwrap();
    assert!(blob.bytes().unwrap() == layer, "the layer of the imported image differs");
}

fn check_a_minute_later(release: &str) {
    let Some(mut cluster) = Restored::after(release, 60) else { return };
    cluster.check_responses(&cluster.state.expiring);
    // The output of a finished task comes from its recorded task directory.
    let logs = cluster.lab.machine(0).done(&["logs", "once"]).unwrap();
    assert!(logs.stdout.contains("out\n") && (logs.stdout + &logs.stderr).contains("err\n"));
    cluster.check_permanent_content();
    if let Some((features, servers)) = cluster.state.features.as_ref().zip(cluster.check_features()) {
        features.check_transfers(cluster.lab.machine(0), &servers).unwrap();
        if let Some(added) = &cluster.state.protocol_5 {
            added.check_changes(&cluster.lab, &servers.git).unwrap();
        }
    }
    data::ROLLED_BACK.iter().for_each(|app| cluster.check_rollback(app));
    if let Some(tenants) = &cluster.state.tenants {
        tenants.check_framework(cluster.lab.machine(1), "second").unwrap();
    }

    cluster.lab.machine_mut(3).start(&["--join", &cluster.state.invitation]).unwrap();
    cluster.lab.machine(1).sees(4, TIMEOUT).unwrap();
    if let Some(features) = &cluster.state.features {
        pools::check_join(&mut cluster.lab, &features.pool_request).unwrap();
    }
    cluster.stop();
}

fn check_a_year_later(release: &str) {
    let Some(cluster) = Restored::after(release, 400 * DAY) else { return };
    cluster.check_permanent_content();
    cluster.check_features();
    cluster.check_rollback("shop");
    cluster.stop();
}

#[test]
fn the_data_of_0a461c7_opens_a_minute_after_the_recording() {
    check_a_minute_later("0a461c7");
}

#[test]
fn the_data_of_0a461c7_opens_a_year_after_the_recording() {
    check_a_year_later("0a461c7");
}

#[test]
fn the_data_of_5dfb702c_opens_a_minute_after_the_recording() {
    check_a_minute_later("5dfb702c");
}

#[test]
fn the_data_of_5dfb702c_opens_a_year_after_the_recording() {
    check_a_year_later("5dfb702c");
}

#[test]
fn the_data_of_293ea295_opens_a_minute_after_the_recording() {
    check_a_minute_later("293ea295");
}

#[test]
fn the_data_of_293ea295_opens_a_year_after_the_recording() {
    check_a_year_later("293ea295");
}

#[test]
fn the_data_of_bb2a02a6_opens_a_minute_after_the_recording() {
    check_a_minute_later("bb2a02a6");
}

#[test]
#[ignore = "repeats the checks of the test above at a later date; `make verify` runs it"]
fn the_data_of_bb2a02a6_opens_a_year_after_the_recording() {
    check_a_year_later("bb2a02a6");
}

/// Checks the only machine of a cluster that was restored from a backup.
fn check_backup_content(machine: &Machine, state: &State) {
    assert!(!state.restored.is_empty());
    check_responses(machine, &state.restored);
    // A backup omits the keys that have a lease.
    let unleased: Vec<_> = elements(&state.etcd_keys).iter().filter(|key| key["lease"].is_null()).cloned().collect();
    assert_eq!(retry("the etcd keys", || data::etcd_keys(machine)).unwrap(), Value::Array(unleased));
    assert!(retry("a write", || data::etcd_put(machine, "new", "value")).unwrap() > state.etcd_revision);
    tenants::check_shipped_content(machine).unwrap();
    tenants::check_hard_limit(machine).unwrap();
    state.tenants.as_ref().unwrap().check_tokens_are_refused(machine).unwrap();

    let Some(features) = &state.features else { return };
    let endpoint = Endpoint::start(std::slice::from_ref(machine)).unwrap();
    features.roots.check(machine, state.recorded_at).unwrap();
    features.roots.check_floating_address(machine, state.recorded_at).unwrap();
    targets::check_notification(machine, &endpoint).unwrap();
    sign_on::check(machine, state.recorded_at).unwrap();

    if state.protocol_5.is_some() {
        route_keys::check(machine).unwrap();
    }
}

fn check_backup_file(release: &str) {
    let Some(mut lab) = machines(1) else { return };
    let release = releases().join(release);
    let state = State::read(&release).unwrap();
    data::restore_backup(lab.machine_mut(0), &release, state.recorded_at + 60).unwrap();
    check_backup_content(lab.machine(0), &state);
    assert_eq!(lab.machine_mut(0).stop(TIMEOUT).unwrap(), 0);
}

#[test]
fn the_backup_of_5dfb702c_is_restored() {
    check_backup_file("5dfb702c");
}

#[test]
fn the_backup_of_293ea295_is_restored() {
    if can_run_features() {
        check_backup_file("293ea295");
    }
}

#[test]
fn the_backup_of_bb2a02a6_is_restored() {
    if can_run_features() {
        check_backup_file("bb2a02a6");
    }
}

fn check_scheduled_backup(release: &str) {
    if !can_run_features() {
        return;
    }
    let Some(mut lab) = machines(1) else { return };
    let release = releases().join(release);
    let state = State::read(&release).unwrap();
    data::restore_scheduled_backup(&mut lab, &release, state.recorded_at + 60).unwrap();
    check_backup_content(lab.machine(0), &state);
    check_image_layer(lab.machine(0));
    volumes::check_backup_content(lab.machine(0)).unwrap();
    if let Some(added) = &state.protocol_5 {
        built_image::check_run(lab.machine(0), &added.built_image).unwrap();
    }
    assert_eq!(lab.machine_mut(0).stop(TIMEOUT).unwrap(), 0);
}

#[test]
fn the_scheduled_backup_of_293ea295_is_restored_with_its_image_and_volume() {
    check_scheduled_backup("293ea295");
}

#[test]
fn the_scheduled_backup_of_bb2a02a6_is_restored_with_its_images_and_volume() {
    check_scheduled_backup("bb2a02a6");
}

#[test]
fn the_app_backup_of_bb2a02a6_is_restored_in_a_new_cluster() {
    if !can_run_features() {
        return;
    }
    let Some(mut lab) = machines(1) else { return };
    let release = releases().join("bb2a02a6");
    let state = State::read(&release).unwrap();

    data::start_beside_repositories(&mut lab, &release, state.recorded_at + 60).unwrap();
    state.protocol_5.unwrap().app_backup.check_restore_elsewhere(lab.machine(0)).unwrap();

    assert_eq!(lab.machine_mut(0).stop(TIMEOUT).unwrap(), 0);
}
