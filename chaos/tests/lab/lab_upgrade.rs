//! `rialto upgrade` between two builds. The second is a copy of the first with another commit in its version.
//! `chaos/package/upgrade` tests it with systemd and apt.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use rialto_chaos::netns::{Binaries, Lab, Machine, Output, run_within, until};
use rialto_operations::upgrade::{UpgradeStatus, architecture};

use crate::{TIMEOUT, app_file, require_lab};

/// The timeout of a whole upgrade, which copies a program without optimisation several times.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(400);
const NEW_COMMIT: &str = "(commit 22222222)";
/// `derive FILE OLD NEW` writes a copy of the program with other bytes. `pack FILE` moves it into the signed package
/// `FILE_ARCH.deb`, which is much smaller.
const FUNCTIONS: &str = r#"umask 022
derive() {
  python3 -c 'import sys; sys.stdout.buffer.write(sys.stdin.buffer.read().replace(*map(str.encode, sys.argv[1:])))' \
    "$2" "$3" <old >"$1"
}
pack() {
  mkdir -p root/DEBIAN root/usr/bin
  mv "$1" root/usr/bin/rialtod
  arch=$(dpkg --print-architecture)
  printf 'Package: rialto\nVersion: 1\nArchitecture: %s\nMaintainer: -\nDescription: -\n' "$arch" >root/DEBIAN/control
  dpkg-deb -Zzstd -z1 --build root "$1_$arch.deb"
  sign key "$1_$arch.deb"
}
sign() { rm -f "$2.sig"; ssh-keygen -q -Y sign -n rialto-package -f "$1" "$2"; }"#;
/// One machine has no task, and still forwards the published port.
const APP: &str = "name: shop
services:
  web:
    image: web
    ports: ['8080:8080']
    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}
    x-rialto: {routes: [{host: shop.test, port: 8080, plain_http: true}]}";

/// Runs a script in the lab's directory. Another test's child could inherit a program that this process writes.
fn shell(lab: &Lab, script: &str) {
    let mut shell = Command::new("sh");
    shell.current_dir(lab.folder()).args(["-ec", &format!("{FUNCTIONS}\n{script}")]);
    run_within(&mut shell, UPGRADE_TIMEOUT).unwrap().ok().unwrap();
}

/// A cluster whose peers each have their own program and trust `key`, one more machine, and the program `new`.
fn cluster(peers: usize) -> Option<Lab> {
    ["ssh-keygen", "strip", "python3", "dpkg-deb"]
        .into_iter()
        .all(rialto_test_support::require_program)
        .then_some(())?;
    require_lab().then_some(())?;
    let mut lab = Lab::new(peers + 1).unwrap();
    let built = Binaries::find().unwrap();
    let rialtod = built.rialtod.display();
    shell(&lab, &format!("strip -o old '{rialtod}'; ssh-keygen -q -t ed25519 -N '' -f key"));
    shell(&lab, &format!(r#"derive new "$('{rialtod}' --version | grep -o '(.*)')" '{NEW_COMMIT}'"#));
    let keys = lab.folder().join("key.pub");
    lab.set_flags(&["--upgrade-keys", &keys.to_string_lossy()]);
    for index in 0..peers {
        let rialtod = program(lab.machine(index));
        fs::hard_link(lab.folder().join("old"), &rialtod).unwrap();
        lab.machine_mut(index).set_binaries(Binaries { rialtod, ..built.clone() });
    }
    lab.found_with(peers).unwrap();
    Some(lab)
}

fn program(machine: &Machine) -> PathBuf {
    machine.data().with_file_name("rialtod")
}

/// Whether the old program is installed, and the peer's original process runs it.
fn runs_old(lab: &Lab, index: usize) -> bool {
    let machine = lab.machine(index);
    let files = [lab.folder().join("old"), program(machine), format!("/proc/{}/exe", machine.pid().unwrap()).into()];
    let [old, installed, running] = files.map(|file| fs::metadata(file).unwrap().ino());
    installed == old && running == old
}

fn upgrade(lab: &Lab, at: usize, arguments: &[&str]) -> Output {
    let mut command = lab.machine(at).cli_command(&[&["upgrade"], arguments].concat());
    run_within(command.current_dir(lab.folder()), UPGRADE_TIMEOUT).unwrap()
}

fn assert_stops(output: Output, cause: &str) {
    assert!(output.code == 1 && output.stderr.contains(cause), "{output:?}");
}

fn wait_for(machine: &Machine, what: &str, is_met: impl Fn(&UpgradeStatus) -> bool) {
    let probe = || match machine.api::<UpgradeStatus>("/v1/upgrade") {
        Ok(status) if is_met(&status) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until(what, UPGRADE_TIMEOUT, probe).unwrap();
}

fn request(address: SocketAddr) -> io::Result<()> {
    let (mut stream, mut response) = (TcpStream::connect_timeout(&address, TIMEOUT)?, String::new());
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.1\r\nhost: shop.test\r\nconnection: close\r\n\r\n")?;
    stream.read_to_string(&mut response)?;
    if response.split(' ').nth(1) == Some("200") { Ok(()) } else { Err(io::Error::other(response)) }
}

/// Requests from the last machine to the route and the published port of every other, each on a new connection.
struct Load {
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<(usize, Vec<String>)>>,
}

impl Load {
    fn start(lab: &Lab) -> Self {
        let (client, peers) = lab.machines().split_last().unwrap();
        let ports = |peer: &Machine| [80, 8080].map(|port| SocketAddr::from((peer.address(), port)));
        let (targets, client): (Vec<_>, _) = (peers.iter().flat_map(ports).collect(), client.entrance());
        for target in &targets {
            let probe = || client.within(|| request(*target)).unwrap().map_err(|error| error.to_string());
            until(&format!("a response from {target}"), TIMEOUT, probe).unwrap();
        }
        let is_over = Arc::new(AtomicBool::new(false));
        let ends = is_over.clone();
        let send = move || {
            let (mut count, mut failures) = (0, Vec::new());
            for target in targets.iter().cycle().take_while(|_| !ends.load(Ordering::Relaxed)) {
                count += 1;
                failures.extend(request(*target).err().map(|error| format!("{count} to {target}: {error}")));
                std::thread::sleep(Duration::from_millis(5));
            }
            (count, failures)
        };
        Self { is_over, thread: Some(std::thread::spawn(move || client.within(send).unwrap())) }
    }

    /// Returns the number of requests, and those that failed.
    fn finish(mut self) -> (usize, Vec<String>) {
        self.is_over.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

fn attempts(machine: &Machine) -> BTreeSet<String> {
    let rows = machine.ps().unwrap().into_iter();
    rows.map(|row| format!("{} {} {:?} {:?}", row.task, row.state, row.claim, row.started_at)).collect()
}

#[test]
fn an_upgrade_under_load_restarts_no_task_and_loses_no_request_even_with_a_bad_package() {
    let Some(lab) = cluster(3) else { return };
    lab.import_web(0).unwrap();
    lab.machine(0).done(&["deploy", "-f", &app_file(&lab, "shop", APP).to_string_lossy()]).unwrap();
    let (load, tasks) = (Load::start(&lab), attempts(lab.machine(0)));

    shell(&lab, "cp /bin/false false; ssh-keygen -q -t ed25519 -N '' -f other; sign other false");
    assert_stops(upgrade(&lab, 0, &["false"]), "which is not in");
    shell(&lab, "sign key false");
    assert_stops(upgrade(&lab, 0, &["false"]), "the new program does not start");
    // This version loads, but does not know one of the machine's flags.
    shell(&lab, "pack new; derive broken upgrade-keys upgrade-keyz; pack broken");
    let [broken, new] = ["broken", "new"].map(|name| format!("{name}_{}.deb", architecture()));
    assert_stops(upgrade(&lab, 0, &[&broken]), "stopped at m2: the new version rejects the machine's settings");
    assert!((0..3).all(|index| runs_old(&lab, index)));
    assert!(!lab.machine(2).log().contains("restarting to check"), "m3 comes after the failure");
    assert!(lab.machine(0).status().unwrap().warnings.iter().any(|warning| warning.contains("stopped at m2")));

    let output = upgrade(&lab, 0, &["--check", "1s", &new]).ok().unwrap();
    assert_eq!(output.stdout.matches(NEW_COMMIT).count(), 3, "{output:?}");
    let (requests, failures) = load.finish();
    assert!(requests > 60 && failures.is_empty(), "of {requests} requests: {failures:?}");
    println!("the upgrade took {:?}; none of {requests} requests failed", output.took);
    for machine in &lab.machines()[..3] {
        assert_eq!(attempts(machine), tasks, "at {}", machine.name());
        assert_eq!(fs::read_link(format!("/proc/{}/exe", machine.pid().unwrap())).unwrap(), program(machine));
        let version = Command::new(program(machine)).arg("--version").output().unwrap().stdout;
        assert!(String::from_utf8(version).unwrap().contains(NEW_COMMIT));
        let is_empty = || fs::read_dir(machine.data().join("upgrade/packages")).unwrap().next().is_none();
        until("the deletion of the packages", TIMEOUT, || is_empty().then_some(()).ok_or_else(String::new)).unwrap();
    }
}

#[test]
fn a_power_failure_during_the_check_leaves_the_old_version_and_the_upgrade_resumes() {
    let Some(mut lab) = cluster(2) else { return };
    let is_checking = |status: &UpgradeStatus| status.machines.iter().any(|row| row.stage == "checking");
    // A data directory of the first format has no such file.
    let format = lab.machine(1).data().join("format");
    fs::remove_file(&format).unwrap();
    shell(&lab, "sign key new; cp /bin/false false; sign key false");
    upgrade(&lab, 1, &["--detach", "--check", "1h", "--machine", "m2", "new"]).ok().unwrap();
    wait_for(lab.machine(0), "the trial", is_checking);
    assert!(!format.exists(), "the new version has converted the data directory before its check");
    let other = upgrade(&lab, 0, &["false"]);
    assert!(other.code == 4 && other.stderr.contains("other packages or machines is running"), "{other:?}");

    lab.die(1).unwrap();
    let is_paused = |status: &UpgradeStatus| status.detail.as_deref() == Some("waiting for m2, which is down");
    wait_for(lab.machine(0), "the pause", is_paused);
    lab.revive(1).unwrap();
    assert!(runs_old(&lab, 1));
    let has_resumed = || match lab.machine(1).log().matches("runs on trial").count() {
        2 => Ok(()),
        trials => Err(format!("{trials} trials")),
    };
    until("the second trial", UPGRADE_TIMEOUT, has_resumed).unwrap();

    upgrade(&lab, 0, &["cancel"]).ok().unwrap();
    let staged = program(lab.machine(1)).with_file_name(".rialtod.next");
    until("the old version", 2 * TIMEOUT, || (!staged.exists()).then_some(()).ok_or_else(String::new)).unwrap();
    assert!(runs_old(&lab, 1) && lab.machine(1).processes_named("rialto-upgrade").is_empty());
    assert_eq!(lab.machine_mut(1).stop(TIMEOUT).unwrap(), 0);
}

#[test]
#[ignore = "waits 50 s for a version that hangs"]
fn an_upgrade_outlives_the_peer_that_took_it_and_replaces_a_version_that_hangs() {
    let Some(mut lab) = cluster(3) else { return };
    let stages = |status: &UpgradeStatus| status.machines.iter().map(|row| row.stage.clone()).collect::<Vec<_>>();
    let new = format!("new_{}.deb", architecture());
    shell(&lab, "pack new");
    // m3 must later get the package from m2.
    lab.machine(2).pause();
    let is_down = || match lab.machine(0).machines().unwrap()[2].state.as_str() {
        "down" => Ok(()),
        state => Err(state.to_owned()),
    };
    until("the failure of m3", 2 * TIMEOUT, is_down).unwrap();
    let refused = upgrade(&lab, 0, &[&new]);
    assert!(refused.code == 4 && refused.stderr.contains("--skip m3"), "{refused:?}");
    lab.machine(2).resume();
    lab.machine(0).sees(3, 2 * TIMEOUT).unwrap();
    // A file in place of the directory keeps m3 from storing the package.
    let obstacle = lab.machine(2).data().join("upgrade");
    fs::write(&obstacle, "").unwrap();
    upgrade(&lab, 0, &["--detach", "--skip", "m1", "--check", "10s", &new]).ok().unwrap();
    wait_for(lab.machine(1), "m2's copy", |status| stages(status) == ["ready", "preparing"]);
    lab.die(0).unwrap();
    fs::remove_file(obstacle).unwrap();

    wait_for(lab.machine(1), "m3's trial", |status| stages(status) == ["done", "checking"]);
    let [on_trial] = lab.machine(2).processes_named(".rialtod.next")[..] else { panic!("m3 has one new peer") };
    shell(&lab, &format!("kill -STOP {on_trial}"));
    assert_stops(upgrade(&lab, 1, &["status", "--wait"]), "stopped at m3: the new version failed its check");
    assert!(runs_old(&lab, 2) && !runs_old(&lab, 1));
}
