//! Fills the data directories of three peers, archives them, and restores them on other machines.
//!
//! | App | Content |
//! |---|---|
//! | `shop` | A history of three deploys, a scale, a rollback and a restart |
//! | `store` | A volume with a file, a secret, a config, and a schedule that appends to the volume |
//! | `greeter` | A task of the imported image `tiny` |
//! | `batch` | A finished task with output and an exit code, and a dispatched run |
//! | `paused` | A rollout that a user paused |
//! | `reverted` | A failed deploy that the steward rolled back |
//! | `removed` | An app that was removed |
//!
//! Since release 5dfb702c, a recording also has the content of [`crate::tenants`], a TLS root and a backup file. Since
//! release 293ea295, it has the content of [`crate::features`] and a scheduled backup. Since release bb2a02a6, it has
//! the content of [`crate::protocol_5`].

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rialto_chaos::netns::{Binaries, Lab, Machine, run_within};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::archive;
use crate::cluster::{self, ETCD, TIMEOUT, now, retry, wait_for};
use crate::features::{self, Features, LEAP_DAY, Servers, acme, logs, shared};
use crate::http::{Request, elements, get, text};
use crate::image::{GREETING, Image};
use crate::protocol_5::{self, Protocol5};
use crate::tenants::{self, Tenants};

/// The value of the secret `password`.
pub const SECRET: &str = "correct horse battery staple";
/// The content of the config `motd`.
pub const CONFIG: &str = "welcome to the store";
/// The content of the file `kept` in the volume `store/files`.
pub const VOLUME_FILE: &str = "written by the release";
/// The apps whose rollback target is recorded.
pub const ROLLED_BACK: [&str; 5] = ["shop", "batch", "paused", "reverted", "removed"];

const BACKUP: &str = "cluster.backup";
const PASSPHRASE: (&str, &str) = ("RIALTO_BACKUP_PASSPHRASE", "the passphrase of the fixture");
const STATE: &str = "state.json";
/// Fields that depend on the time of the request, on the placement of new tasks or on the wording of messages.
const VOLATILE: [&str; 6] = ["as_of", "members_seen", "steward", "left_ms", "machines", "reason"];

/// The content of the recorded cluster, as the release reported it.
#[derive(Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct State {
    /// The time at which the peers stopped, in seconds since 1970.
    pub recorded_at: i64,
    pub cluster_id: String,
    /// The identity of each machine, by name.
    pub machines: BTreeMap<String, String>,
    /// A token that admits one more machine for a day.
    pub invitation: String,
    /// The token of the TCP API of the first machine.
    pub api_token: String,
    /// Responses that never expire, by path.
    pub permanent: BTreeMap<String, Value>,
    /// Responses that garbage collection removes after an hour or more, by path.
    pub expiring: BTreeMap<String, Value>,
    /// The claims of the tasks that were running.
    pub running: Vec<String>,
    /// The etcd keys with their values and revisions.
    pub etcd_keys: Value,
    /// The revision of the lock group's store.
    pub etcd_revision: i64,
    /// The first version of the key `fixture/changed`.
    pub etcd_first_version: Value,
    /// The spec of each app after the released `rialto rollback APP`.
    pub rollbacks: BTreeMap<String, Value>,
    /// The credentials of the namespaces' users. Release 0a461c7 has none.
    pub tenants: Option<Tenants>,
    /// The responses after the release restored its backup file, by path.
    #[serde(default)]
    pub restored: BTreeMap<String, Value>,
    /// The data of protocol 4, since release 293ea295.
    pub features: Option<Features>,
    /// The data of protocol 5, since release bb2a02a6.
    pub protocol_5: Option<Protocol5>,
}

impl State {
    /// Reads the state of the release whose files are in `release`.
    pub fn read(release: &Path) -> Result<Self> {
        Ok(serde_json::from_slice(&fs::read(release.join(STATE))?)?)
    }
}

/// Records the data directories, a backup file and their content into the directory `release`.
pub fn record(binaries: &Binaries, release: &Path) -> Result<()> {
    let mut lab = cluster::machines(4, binaries)?;
    features::prepare(&mut lab)?;
    lab.machine_mut(0).set_flags(&cluster::TLS_FLAGS);
    logs::create_forgotten_run(binaries, lab.machine(0))?;
    cluster::bootstrap(&mut lab)?;
    deploy_apps(&lab)?;
    let tenants = Some(Tenants::create(&lab)?);
    let servers = Servers::start(&lab)?;
    let added = Protocol5::create(&lab, &servers.git)?;
    let mut features = Features::create(&lab, &servers)?;
    acme::order(&lab, &mut features.roots, |enable| enable.fetch(lab.machine(0)))?;
    for machine in &lab.machines()[..3] {
        features.check(machine, &servers, now())?;
        added.check(machine)?;
    }
    let mut state = State { tenants, features: Some(features), protocol_5: Some(added), ..describe(&lab)? };
    let mut enable = lab.machine(0).cli_command(&["backups", "enable", shared::RESTIC, "--schedule", LEAP_DAY]);
    run_within(enable.envs([PASSPHRASE]), TIMEOUT)?.ok()?;
    state.permanent.extend(features::definitions(lab.machine(0))?);
    state.permanent.extend(protocol_5::definitions(lab.machine(0))?);
    let mut backup = lab.machine(0).cli_command(&["backup", &release.join(BACKUP).to_string_lossy()]);
    run_within(backup.envs([PASSPHRASE]), TIMEOUT)?.ok()?;
    // The peers stop as for an upgrade and leave their tasks running. Then the machines lose power.
    for index in 0..3 {
        ensure!(lab.machine_mut(index).stop(TIMEOUT)? == 0, "a peer did not stop cleanly");
    }
    for index in 0..3 {
        lab.die(index)?;
    }
    state.recorded_at = now();
    archive::pack(&lab, binaries, release)?;
    drop(servers);
    drop(lab);

    let mut lab = cluster::machines(3, binaries)?;
    features::prepare(&mut lab)?;
    restore(&mut lab, release, state.recorded_at + 60)?;
    for app in ROLLED_BACK {
        state.rollbacks.insert(app.into(), roll_back(lab.machine(0), app)?);
    }
    drop(lab);

    let mut lab = cluster::machines(1, binaries)?;
    restore_backup(lab.machine_mut(0), release, state.recorded_at + 60)?;
    let resources = ["volumes", "secrets", "logins"].map(|resource| format!("/v1/{resource}"));
    for path in app_paths().chain(resources).chain(tenants::BACKED_UP.map(String::from)) {
        let response = stable_part(get(lab.machine(0), &path)?);
        state.restored.insert(path, response);
    }
    state.restored.extend(features::definitions(lab.machine(0))?);
    state.restored.extend(protocol_5::definitions(lab.machine(0))?);
    Ok(fs::write(release.join(STATE), serde_json::to_string_pretty(&state)? + "\n")?)
}

/// Unpacks the recorded data directories on the first three machines, starts their peers and waits for the cluster. On
/// another host, the peers first confirm each other's hardware.
///
/// The clocks of all peers in the lab start at `time`, in seconds since 1970, so the result does not depend on today's date.
pub fn restore(lab: &mut Lab, release: &Path, time: i64) -> Result<()> {
    archive::unpack(lab, release, &[])?;
    let offset = time - now();
    for machine in lab.machines() {
        machine.set_clock(offset)?;
    }
    for index in 0..3 {
        lab.machine_mut(index).spawn(&[])?;
    }
    for index in 0..3 {
        cluster::wait_until_ready(lab.machine_mut(index))?;
    }
    cluster::wait_until_formed(lab)
}

/// Starts a new cluster from the recorded backup file. The peer's clock starts at `time`, in seconds since 1970.
pub fn restore_backup(machine: &mut Machine, release: &Path, time: i64) -> Result<()> {
    start_from(machine, &release.join(BACKUP).to_string_lossy(), time)
}

/// Like [`restore_backup`], from the recorded restic repository and on the first machine.
pub fn restore_scheduled_backup(lab: &mut Lab, release: &Path, time: i64) -> Result<()> {
    features::prepare(lab)?;
    archive::unpack(lab, release, &[shared::NAME])?;
    start_from(lab.machine_mut(0), shared::RESTIC, time)
}

/// Starts an empty cluster on the first machine, which can reach the recorded restic repositories.
pub fn start_beside_repositories(lab: &mut Lab, release: &Path, time: i64) -> Result<()> {
    features::prepare(lab)?;
    archive::unpack(lab, release, &[shared::NAME])?;

    let machine = lab.machine_mut(0);
    machine.set_clock(time - now())?;
    machine.spawn(&[])?;
    cluster::wait_until_ready(machine)
}

fn start_from(machine: &mut Machine, backup: &str, time: i64) -> Result<()> {
    machine.set_clock(time - now())?;
    machine.spawn_with_variables(&["--restore", backup], &[PASSPHRASE])?;
    cluster::wait_until_ready(machine)
}

/// Runs `rialto rollback` without a revision and returns the resulting spec without its service addresses.
pub fn roll_back(machine: &Machine, app: &str) -> Result<Value> {
    machine.done(&["rollback", app])?;
    let mut spec = get(machine, &format!("/v1/apps/{app}"))?["spec"].take();
    // An app that was removed may come back with other service addresses.
    for service in spec["services"].as_object_mut().context("no services")?.values_mut() {
        service.as_object_mut().context("no service")?.remove("address");
    }
    Ok(spec)
}

/// Calls etcd's JSON gateway, for example with the method `kv/range`.
pub fn etcd(machine: &Machine, method: &str, body: Value) -> Result<Value> {
    Request::new(&format!("POST /v3/{method}")).json(body).over_tcp(ETCD).fetch(machine)
}

/// Writes an etcd key and returns the revision of the write.
pub fn etcd_put(machine: &Machine, key: &str, value: &str) -> Result<i64> {
    let response = etcd(machine, "kv/put", json!({"key": STANDARD.encode(key), "value": STANDARD.encode(value)}))?;
    Ok(text(&response["header"]["revision"]).parse()?)
}

/// Returns all etcd keys with their values, versions, revisions and leases.
pub fn etcd_keys(machine: &Machine) -> Result<Value> {
    let all = json!({"key": STANDARD.encode([0]), "range_end": STANDARD.encode([0])});
    Ok(etcd(machine, "kv/range", all)?["kvs"].take())
}

/// Takes a lock for a day and returns its fencing token.
pub fn hold_lock(machine: &Machine, name: &str) -> Result<i64> {
    let session = Request::new("POST /v1/locks/sessions").json(json!({"ttl_seconds": 86_400})).fetch(machine)?;
    let body = json!({"session": session["session"], "value": "holder"});
    let line = Request::new(&format!("POST /v1/locks/queues/{name}")).json(body).fetch(machine)?;
    line["held"]["token"].as_i64().with_context(|| format!("the lock {name} was not granted: {line}"))
}

fn deploy_apps(lab: &Lab) -> Result<()> {
    let machine = lab.machine(0);
    let write = |name: &str, content: &[u8]| -> Result<String> {
        let path = lab.folder().join(name);
        fs::write(&path, content)?;
        Ok(path.to_string_lossy().into_owned())
    };
    let deploy = |app: &str, yaml: &str, flags: &[&str]| -> Result<()> {
        let file = write("compose.yaml", yaml.as_bytes())?;
        machine.done(&[&["deploy", "--app", app, "-f", &file], flags].concat())?;
        Ok(())
    };
    let service = |version: u32, more: &str| {
        let keys = "image: host, init: true, command: sleep infinity";
        format!("services:\n  web: {{{keys}, environment: {{VERSION: {version}}}, {more}}}\n")
    };

    deploy("shop", &service(1, "deploy: {replicas: 2}"), &[])?;
    deploy("shop", &service(2, "deploy: {replicas: 2}"), &[])?;
    machine.done(&["scale", "shop.web=4"])?;
    machine.done(&["rollback", "shop"])?;
    deploy("shop", &service(3, "deploy: {replicas: 3}"), &[])?;
    machine.done(&["restart", "shop"])?;

    lab.machine(1).done(&["secret", "set", "password", &write("password", SECRET.as_bytes())?])?;
    wait_for(machine, "/v1/secrets", |body| !elements(&body["secrets"]).is_empty())?;
    let login = json!({"user": "ada", "password": "sample"});
    Request::new("PUT /v1/logins/registry.example?unchecked").json(login).fetch(machine)?;
    let store = format!(
        r#"services:
  db:
    image: host
    init: true
    command: sleep infinity
    volumes: ["files:/data"]
    secrets: [password]
    configs: [motd]
  tick:
    image: host
    command: [sh, -c, 'echo $$RIALTO_SCHEDULED_AT >>/data/ticks']
    volumes: ["files:/data"]
    x-rialto: {{schedule: {{cron: "*/10 * * * * *", time_zone: Europe/Berlin, catch_up: skip}}}}
volumes: {{files: }}
secrets: {{password: {{external: true}}}}
configs: {{motd: {{content: {CONFIG}}}}}
"#
    );
    deploy("store", &store, &[])?;
    machine.done(&["exec", "store.db.1", "--", "sh", "-c", &format!("printf '{VOLUME_FILE}' >/data/kept")])?;

    machine.done(&["image", "import", "--name", "tiny", &write("tiny.tar", &Image::new(GREETING).to_archive())?])?;
    deploy("greeter", "services:\n  main: {image: tiny}\n", &[])?;

    for version in [1, 2] {
        let job = format!("  job: {{image: host, restart: 'no', command: [sh, -c, 'echo run {version}']}}\n");
        deploy("batch", &format!("services:\n{job}"), &[])?;
        machine.done(&["wait", "batch", "--until", "finished"])?;
    }
    machine.done(&["job", "dispatch", "batch.job"])?;
    let output = machine.cli(&["run", "--name", "once", "host", "--", "sh", "-c", "echo out; echo err >&2; exit 7"])?;
    ensure!(output.code == 7, "the single run did not exit with 7: {output:?}");

    for version in [1, 2] {
        deploy("paused", &service(version, "deploy: {replicas: 2}, x-rialto: {canary: 1}"), &[])?;
    }
    machine.done(&["rollout", "pause", "paused"])?;

    let policy = "deploy: {update_config: {monitor: 2s, failure_action: rollback}}";
    for version in [1, 2] {
        deploy("reverted", &service(version, policy), &[])?;
        wait_for(machine, "/v1/apps/reverted/rollout", |body| {
            elements(&body["rollouts"]).iter().all(|rollout| rollout["phase"] == "done")
        })?;
    }
    deploy("reverted", &service(3, policy).replace("sleep infinity", "'false'"), &["--detach"])?;
    wait_for(machine, "/v1/apps/reverted/history", |body| elements(&body["revisions"]).len() == 4)?;
    machine.done(&["wait", "reverted", "--until", "running"])?;

    deploy("removed", &service(1, "restart: always"), &[])?;
    machine.done(&["rm", "--yes", "removed"])?;
    retry("a scheduled run", || Ok(machine.done(&["exec", "store.db.1", "--", "test", "-s", "/data/ticks"])?))?;
    Ok(())
}

/// Writes the lock keys, and returns the content of the cluster.
fn describe(lab: &Lab) -> Result<State> {
    let machine = lab.machine(0);
    let mut state = State::default();
    etcd_put(machine, "fixture/constant", "one")?;
    etcd_put(machine, "fixture/changed", "first")?;
    state.etcd_first_version = etcd_keys(machine)?[0].take();
    etcd_put(lab.machine(1), "fixture/changed", "second")?;
    etcd_put(machine, "fixture/deleted", "gone")?;
    etcd(machine, "kv/deleterange", json!({"key": STANDARD.encode("fixture/deleted")}))?;
    state.etcd_revision = hold_lock(machine, "nightly")?;
    state.etcd_keys = etcd_keys(machine)?;

    state.invitation = machine.invite(&["--uses", "1"])?;
    state.api_token = fs::read_to_string(machine.data().join("api-token"))?.trim().into();
    state.cluster_id = machine.status()?.cluster_id;
    state.machines = machine.machines()?.into_iter().map(|row| (row.name, row.id)).collect();
    let running = machine.ps()?.into_iter().filter(|row| row.state == "running" && row.app == "shop");
    state.running = running.filter_map(|row| row.claim).collect();

    let resources = ["volumes", "secrets", "logins", "images/tiny", "locks/queues/nightly"];
    let of_tenants = tenants::BACKED_UP.into_iter().chain([tenants::LOCK]).map(String::from);
    for path in app_paths().chain(resources.map(|resource| format!("/v1/{resource}"))).chain(of_tenants) {
        let response = stable_part(get(machine, &path)?);
        state.permanent.insert(path, response);
    }
    let tls = wait_for(machine, "/v1/tls", |body| body["root"].is_string())?;
    state.permanent.insert("/v1/tls".into(), json!({"root": tls["root"]}));
    for path in ["/v1/tokens?all", "/v1/apps/removed/history?all", "/v1/tasks?app=once&all", "/v1/tasks?app=batch&all"]
    {
        state.expiring.insert(path.into(), stable_part(get(machine, path)?));
    }
    Ok(state)
}

/// Returns the paths of the specs and histories of the apps in the namespace `default`.
fn app_paths() -> impl Iterator<Item = String> {
    let apps = ["shop", "store", "greeter", "batch", "paused", "reverted"];
    apps.into_iter().flat_map(|app| [format!("/v1/apps/{app}"), format!("/v1/apps/{app}/history")])
}

/// Removes the [`VOLATILE`] fields.
fn stable_part(mut value: Value) -> Value {
    match &mut value {
        Value::Object(fields) => {
            fields.retain(|name, _| !VOLATILE.contains(&name.as_str()));
            fields.values_mut().for_each(|field| *field = stable_part(field.take()));
        }
        Value::Array(items) => items.iter_mut().for_each(|item| *item = stable_part(item.take())),
        _ => {}
    }
    value
}
