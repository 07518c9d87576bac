//! Lab tests: real peers and containers in network namespaces, under injected faults. They need root.
//!
//! Tests run in parallel, each in its own lab. A test whose name starts with `timed_` asserts a latency or a rate, and
//! `scripts/nextest` runs it alone.

mod builder;
mod faulty_registry;
mod framework_driver;
mod images;
mod lab_audit;
mod lab_auto_resources;
mod lab_autoscale;
mod lab_backup;
mod lab_block_volumes;
mod lab_bootstrap;
mod lab_builds;
mod lab_clients;
mod lab_clones;
mod lab_commands;
mod lab_compose_habits;
mod lab_compose_options;
mod lab_confined_runs;
mod lab_container_access;
mod lab_corruption;
mod lab_dashboard;
mod lab_deploys;
mod lab_disk_quotas;
mod lab_disruptions;
mod lab_dns;
mod lab_docker_api;
mod lab_docker_habits;
mod lab_doctor;
mod lab_examples;
mod lab_examples_cassandra;
mod lab_examples_docker;
mod lab_examples_guestbook;
mod lab_examples_hadoop;
mod lab_examples_kafka;
mod lab_examples_kubernetes;
mod lab_examples_load;
mod lab_examples_monitoring;
mod lab_examples_mpi;
mod lab_examples_patroni;
mod lab_examples_python;
mod lab_examples_shared_cluster;
mod lab_examples_spark;
mod lab_examples_spark_plugin;
mod lab_examples_storm;
mod lab_examples_torchrun;
mod lab_examples_traefik;
mod lab_examples_wordpress;
mod lab_examples_zookeeper;
mod lab_failover;
mod lab_fallback;
mod lab_faults;
mod lab_firewall;
mod lab_fitness;
mod lab_floating;
mod lab_forecast;
mod lab_foresee;
mod lab_forwarding;
mod lab_frameworks;
mod lab_full_disk;
mod lab_gpus;
mod lab_grammar;
mod lab_guards;
mod lab_half_close;
mod lab_hard_limits;
mod lab_histories;
mod lab_host_mounts;
mod lab_host_software;
mod lab_imports;
mod lab_incidents;
mod lab_ingress;
mod lab_invalid_input;
mod lab_job_runs;
mod lab_join;
mod lab_kinds;
mod lab_local_paths;
mod lab_lock_namespaces;
mod lab_lock_values;
mod lab_locks;
mod lab_logs;
mod lab_machine_add;
mod lab_manual;
mod lab_market;
mod lab_mirrors;
mod lab_model;
mod lab_monitoring;
mod lab_names;
mod lab_namespace_network;
mod lab_namespace_objects;
mod lab_network;
mod lab_notify;
mod lab_openapi;
mod lab_outputs;
mod lab_overflow;
mod lab_overload;
mod lab_partition;
mod lab_phases;
mod lab_policies;
mod lab_pools;
mod lab_programs;
mod lab_python;
mod lab_quorum;
mod lab_quotas;
mod lab_recovery;
mod lab_registry;
mod lab_registry_faults;
mod lab_repeats;
mod lab_replacements;
mod lab_replicas;
mod lab_restart;
mod lab_restores;
mod lab_routes;
mod lab_run;
mod lab_run_history;
mod lab_secret_env;
mod lab_singleton;
mod lab_sites;
mod lab_sizing;
mod lab_snapshots;
mod lab_soak;
mod lab_source_parity;
mod lab_sources;
mod lab_ssh;
mod lab_start;
mod lab_stateful;
mod lab_surges;
mod lab_survival;
mod lab_task_network_fitness;
mod lab_terminal;
mod lab_tls;
mod lab_tokens;
mod lab_upgrade;
mod lab_volume_backups;
mod lab_volume_moves;
mod lab_volume_presence;
mod lab_volumes;
mod lab_workload_identity;
mod polling;
mod readme;
mod registry;
mod replicas;
mod restic_keys;
mod scripted_faults;
mod seeds;
mod slow;
mod word_count;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rialto_chaos::netns::{Lab, Machine, Output, can_build, can_mirror, until};
use rialto_protocol::api::{Envelope, Locks, TaskRow};

/// The timeout for any step that has no target time.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Wraps a command so that it is terminated after `limit`.
pub fn at_most(limit: Duration, command: &Command) -> Command {
    let mut timed = Command::new("timeout");
    timed.arg(limit.as_secs().to_string()).arg(command.get_program()).args(command.get_args());
    timed.env_remove("RIALTO_API").env_remove("RIALTO_SOCKET");
    timed
}

/// Finds a program that `scripts/setup` installs from conda-forge, or else one in `PATH`. Reports a skip if it is missing.
pub fn tool(name: &str) -> Option<PathBuf> {
    let installed = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).with_file_name("tools").join("bin");
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::iter::once(installed).chain(std::env::split_paths(&path));
    let found = directories.map(|directory| directory.join(name)).find(|program| program.exists());
    if found.is_none() {
        rialto_test_support::skip(format!("{name} is missing; scripts/setup installs it"));
    }
    found
}

/// Returns whether this host can run a lab. Reports a skip if it cannot.
pub fn require_lab() -> bool {
    // The check builds a lab, and nextest starts a process for each test. One success therefore counts for a whole run.
    let run = std::env::var("NEXTEST_RUN_ID").ok();
    let checked = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("lab-checked-in-run");
    if run.is_some() && std::fs::read_to_string(&checked).ok() == run {
        return true;
    }
    if can_build().map_err(rialto_test_support::skip).is_err() {
        return false;
    }
    if let Some(run) = run {
        // Without the file, the next test only repeats the check.
        std::fs::write(checked, run).ok();
    }
    true
}

/// `count` machines without peers.
pub fn bare(count: usize) -> Option<Lab> {
    if !require_lab() {
        return None;
    }
    Some(Lab::bare(count).expect("machines"))
}

/// `count` machines, of which the first `peers` form a cluster.
pub fn cluster_of(peers: usize, count: usize) -> Option<Lab> {
    if !require_lab() {
        return None;
    }
    let mut lab = Lab::new(count).expect("machines");
    lab.found_with(peers).expect("a cluster");
    Some(lab)
}

/// Like [`cluster_of`], on a host that supports block volumes. Reports a skip on any other.
pub fn mirroring_cluster_of(peers: usize, count: usize) -> Option<Lab> {
    can_mirror().map_err(rialto_test_support::skip).ok()?;
    cluster_of(peers, count)
}

/// Three peers.
pub fn three() -> Option<Lab> {
    cluster_of(3, 3)
}

/// Three voting peers that serve the etcd API on port 2379 of `host`.
pub fn three_voters(host: &str) -> Option<Lab> {
    if !require_lab() {
        return None;
    }
    let mut lab = Lab::new(3).unwrap();
    lab.set_flags(&["--etcd", &format!("{host}:2379")]);
    lab.found().unwrap();
    let votes = || match lab.machine(0).api::<Envelope<Locks>>("/v1/locks") {
        Ok(reported) if reported.data.voters.len() == 3 && reported.data.quorum => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until("three voters", TIMEOUT, votes).unwrap();
    Some(lab)
}

/// Three peers that run `examples/web`.
pub fn three_with_web() -> Option<Lab> {
    let lab = three()?;
    lab.import_web(0).expect("the image");
    lab.deploy_web(1).expect("the app");
    Some(lab)
}

/// Writes an app file into the lab's directory.
pub fn app_file(lab: &Lab, name: &str, text: &str) -> PathBuf {
    let file = lab.folder().join(format!("{name}.yaml"));
    std::fs::write(&file, text).expect("an app file");
    file
}

/// Runs `rialto` in a namespace.
pub fn in_namespace(machine: &Machine, namespace: &str, arguments: &[&str]) -> Output {
    machine.cli(&[&["--namespace", namespace], arguments].concat()).unwrap()
}

/// Repeats a `rialto` command until its output is as expected.
pub fn wait_for_output(what: &str, machine: &Machine, arguments: &[&str], is_expected: impl Fn(&Output) -> bool) {
    let probe = || match machine.cli(arguments) {
        Ok(output) if is_expected(&output) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    polling::eventually(what, 2 * TIMEOUT, probe).unwrap();
}

/// The app's tasks that are running or may still start.
pub fn live<'a>(rows: &'a [TaskRow], app: &str) -> Vec<&'a TaskRow> {
    let ended = ["exited", "failed", "stopped", "preempted", "superseded"];
    rows.iter().filter(|row| row.app == app && !row.lost && !ended.contains(&row.state.as_str())).collect()
}

/// Whether exactly the slots 1 to `count` of the app are running, once each.
pub fn exactly(rows: &[TaskRow], app: &str, count: usize) -> bool {
    let mut slots: Vec<&str> = live(rows, app).iter().map(|row| row.slot.as_str()).collect();
    slots.sort();
    let mut wanted: Vec<String> = (1..=count).map(|slot| slot.to_string()).collect();
    wanted.sort();
    slots == wanted && live(rows, app).iter().all(|row| row.state == "running")
}

/// The name of the machine whose peer is the app's steward.
pub fn steward(lab: &Lab, at: usize, app: &str) -> String {
    let app: rialto_protocol::api::App = lab.machine(at).api(&format!("/v1/apps/{app}")).expect("the app");
    app.steward.expect("a steward")
}

/// Asserts that the kernel cannot reclaim the code of a process. `make guest-volumes` shows why that matters.
pub fn assert_code_is_locked(pid: impl std::fmt::Display) {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let kib = |field| status.split_once(field).unwrap().1.split_whitespace().next().unwrap().parse::<u64>().unwrap();
    assert!(kib("VmLck:") >= kib("VmExe:"), "{status}");
}
