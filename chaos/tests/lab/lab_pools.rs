//! Machine pools on real peers, with the provider and the cloud of `examples/pool`.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rialto_chaos::netns::{Lab, Machine, Output, example, run_within, until};
use rialto_protocol::api::{Envelope, Invitations, Locks, PoolRow};

use crate::{TIMEOUT, app_file, require_lab, wait_for_output};

const APP: &str = "services:
  work:
    image: host
    command: [sleep, '600']
    stop_grace_period: 1s
    deploy: {replicas: 3, resources: {reservations: {cpus: '2'}}}
";

/// The process of `cloud.py`. It deletes its machines when it is dropped.
struct Cloud {
    process: Child,
    dir: PathBuf,
    rialto: PathBuf,
}

impl Cloud {
    /// The names of the machines that exist.
    fn machines(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.dir.join("machines")).into_iter().flatten().flatten();
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
    }

    /// Runs `rialto` at one of these machines.
    fn done(&self, machine: &str, arguments: &[&str]) -> Output {
        let mut command = Command::new(&self.rialto);
        command.arg("--socket").arg(self.dir.join("machines").join(machine).join("rialto.sock")).args(arguments);
        run_within(command.env_remove("RIALTO_API"), TIMEOUT).unwrap().ok().unwrap()
    }
}

impl Drop for Cloud {
    fn drop(&mut self) {
        for machine in self.machines().iter().filter(|_| std::thread::panicking()) {
            let log = std::fs::read_to_string(self.dir.join("machines").join(machine).join("rialtod.log"));
            eprintln!("--- {machine}'s log:\n{}", log.unwrap_or_default());
        }
        kill(Pid::from_raw(self.process.id() as i32), Signal::SIGTERM).ok();
        self.process.wait().ok();
    }
}

/// Permanent machines with one CPU each, and a cloud on their bridge. The last variable of a pattern is dropped first.
fn cluster_with_cloud(machines: usize) -> Option<(Lab, Cloud)> {
    if !std::path::Path::new("/usr/bin/python3").exists() {
        rialto_test_support::skip("/usr/bin/python3 is missing");
        return None;
    }
    if !require_lab() {
        return None;
    }
    let mut lab = Lab::new(machines).unwrap();
    let (dir, binaries) = (lab.folder().join("cloud"), rialto_chaos::netns::Binaries::find().unwrap());
    let [a, b, c, _] = lab.machine(0).address().octets();
    let process = Command::new("/usr/bin/python3")
        .arg(example("pool/cloud.py"))
        .args(["--bridge", "br0", "--bridge-netns", &lab.netns("net"), "--prefix", &lab.netns("")])
        .args(["--first", &format!("{a}.{b}.{c}.100/24"), "--dir"])
        .args([dir.as_os_str(), "--rialtod".as_ref(), binaries.rialtod.as_os_str()])
        .args(["--", "--evict-images-below=1m"])
        .stdin(Stdio::null())
        .spawn()
        .unwrap();
    let cloud = Cloud { process, dir, rialto: binaries.rialto };
    until("the cloud", TIMEOUT, || {
        std::fs::metadata(cloud.dir.join("api/api.sock")).map_err(|error| error.to_string())
    })
    .unwrap();
    lab.set_flags(&["--cpus", "1", "--allow", &format!("bind={}", cloud.dir.join("api").display())]);
    lab.found().unwrap();
    Some((lab, cloud))
}

fn set_key(machine: &Machine, file: PathBuf) {
    machine.done(&["secret", "set", "cloud-key", &file.to_string_lossy()]).unwrap();
}

fn create_pool(machine: &Machine, cloud: &Cloud, size: &[&str]) -> Output {
    let (script, mount) = (example("pool/provider.py"), format!("{}:/cloud", cloud.dir.join("api").display()));
    let pool =
        ["pool", "create", "workers", "--cpus", "2", "--memory", "1g", "--idle", "1s", "--provider-timeout", "10s"];
    let provider = ["--secret", "cloud-key", "--config", script.to_str().unwrap(), "-v", &mount];
    machine.cli(&[&pool[..], size, &provider, &["host", "/usr/bin/python3", "/provider.py"]].concat()).unwrap()
}

/// Waits for a state of the pool, and checks all the while that the cloud never has more than two machines.
fn wait_for_pool(what: &str, machine: &Machine, cloud: &Cloud, is_so: impl Fn(Option<&PoolRow>) -> bool) {
    let probe = || {
        assert!(cloud.machines().len() <= 2, "beyond the maximum: {:?}", cloud.machines());
        std::thread::sleep(std::time::Duration::from_millis(200));
        match machine.json::<Vec<PoolRow>>(&["pool", "ls"]) {
            Ok(pools) if is_so(pools.first()) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    };
    until(what, 5 * TIMEOUT, probe).unwrap();
}

fn wait_for_voters(machine: &Machine, count: usize) {
    let probe = || match machine.api::<Envelope<Locks>>("/v1/locks") {
        Ok(reported) if reported.data.voters.len() == count && reported.data.quorum => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until("the voters", 2 * TIMEOUT, probe).unwrap();
}

#[test]
fn a_pool_grows_for_pending_tasks_and_another_controller_shrinks_it_without_voiding_tokens() {
    let Some((mut lab, cloud)) = cluster_with_cloud(3) else { return };
    wait_for_voters(lab.machine(0), 3);
    let first = lab.machine(0);
    set_key(first, cloud.dir.join("key"));
    create_pool(first, &cloud, &["--max", "2"]).ok().unwrap();
    first.done(&["deploy", "-d", "--app", "load", "-f", &app_file(&lab, "load", APP).to_string_lossy()]).unwrap();
    wait_for_pool("two machines", first, &cloud, |pool| pool.is_some_and(|pool| pool.machines.len() == 2));
    wait_for_output("two tasks", first, &["ps", "load"], |output| output.stdout.matches("running").count() == 2);
    assert!(first.done(&["status"]).unwrap().stdout.contains("workers: 2 machines"));
    assert!(first.done(&["machine", "ls"]).unwrap().stdout.contains("POOL"));
    let open = first.api::<Envelope<Invitations>>("/v1/invitations").unwrap().data.invitations;
    assert!(open.is_empty(), "an invitation is not spent: {open:?}");

    let pooled = cloud.machines().remove(0);
    let token = cloud.done(&pooled, &["token", "create", "--user", "ada", "--role", "viewer"]).stdout;
    cloud.done(&pooled, &["secret", "set", "kept", &app_file(&lab, "kept", "treasure").to_string_lossy()]);
    let controller = first.json::<PoolRow>(&["pool", "inspect", "workers"]).unwrap().controller.unwrap();
    let controller = lab.index_of(&controller).expect("a permanent machine controls the pool");
    lab.die(controller).unwrap();

    let survivor = lab.machine((controller + 1) % 3);
    survivor.done(&["rm", "--yes", "load"]).unwrap();
    let is_empty =
        |pool: Option<&PoolRow>| pool.is_some_and(|pool| pool.machines.is_empty()) && cloud.machines().is_empty();
    wait_for_pool("no machines", survivor, &cloud, is_empty);
    let as_ada = |arguments| run_within(survivor.cli_command(arguments).env("RIALTO_API_TOKEN", token.trim()), TIMEOUT);
    assert!(as_ada(&["secret", "ls"]).unwrap().ok().unwrap().stdout.contains("kept"));
    assert!(as_ada(&["pool", "ls"]).unwrap().stderr.contains("needs a cluster administrator"));
    for machine in lab.machines() {
        let stored = ["ledger.redb", "ledger.wal"].map(|file| std::fs::read(machine.data().join(file)).unwrap());
        for bytes in stored.into_iter().chain([machine.log().into_bytes()]) {
            assert!(!String::from_utf8_lossy(&bytes).contains("rialto1."), "{} stores an invitation", machine.name());
        }
    }
}

#[test]
fn a_pool_reports_its_providers_errors_and_its_removal_leaves_a_quorum() {
    let Some((lab, cloud)) = cluster_with_cloud(2) else { return };
    let (machine, size) = (lab.machine(0), ["--min", "2", "--max", "2"]);
    assert!(create_pool(machine, &cloud, &size).stderr.contains("secret cloud-key"));
    set_key(machine, app_file(&lab, "wrong", "wrong"));
    create_pool(machine, &cloud, &size).ok().unwrap();
    assert!(create_pool(machine, &cloud, &size).stderr.contains("exists"));
    wait_for_output("the error", machine, &["status"], |output| output.stdout.contains("the cloud refused the key"));

    set_key(machine, cloud.dir.join("key"));
    // Any change ends the backoff.
    machine.done(&["pool", "update", "workers", "--label", "from=pool"]).unwrap();
    let is_grown =
        |pool: Option<&PoolRow>| pool.is_some_and(|pool| pool.machines.len() == 2 && pool.problems.is_empty());
    wait_for_pool("two machines", machine, &cloud, is_grown);
    assert_eq!(machine.machines().unwrap().iter().filter(|row| row.labels.contains_key("from")).count(), 2);
    // One machine of the pool is the third voter, so the permanent machines keep the majority.
    wait_for_voters(machine, 3);
    let voters = machine.api::<Envelope<Locks>>("/v1/locks").unwrap().data.voters;
    assert_eq!(voters.iter().filter(|name| name.starts_with("workers-")).count(), 1, "{voters:?}");

    machine.done(&["pool", "rm", "workers"]).unwrap();
    wait_for_pool("the end of the pool", machine, &cloud, |pool| pool.is_none());
    assert_eq!(cloud.machines(), [""; 0]);
    wait_for_voters(machine, 1);
    wait_for_output("no provider is left", machine, &["app", "ls", "--all"], |output| {
        output.code == 0 && !output.stdout.contains("pool-")
    });
}
