//! Compose's mount options, host namespaces and built-in constraints on real peers, and the hint about `restart`.

use std::path::Path;

use rialto_chaos::netns::{Lab, Output, run};
use rialto_protocol::api::App;

use crate::registry::{self, Registry};
use crate::{TIMEOUT, app_file, live, require_lab, wait_for_output};

fn deploy(lab: &Lab, app: &str, text: &str, flags: &[&str]) -> Output {
    let file = app_file(lab, app, text);
    lab.machine(0).cli(&[&["deploy", "--app", app, "-f", file.to_str().unwrap()], flags].concat()).unwrap()
}

/// A loop device with an ext4 file system. It is detached on drop.
struct Disk(String);

impl Disk {
    fn new(file: &Path) -> Self {
        let file = file.to_str().unwrap();
        run("mke2fs", &["-q", "-t", "ext4", file, "8M"]).unwrap();
        Self(run("losetup", &["--find", "--show", file]).unwrap().stdout.trim().into())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        run("losetup", &["--detach", &self.0]).ok();
    }
}

const APP: &str = "
x-task: &task {image: host, command: sleep 600, stop_grace_period: 100ms}
services:
  store:
    <<: *task
    volumes: ['data:/data', /cache, 'disk:/disk:nocopy']
    tmpfs: ['/scratch:size=8m,exec,uid=7', /plain]
    devices: ['/dev/net:/dev/below']
  reader:
    <<: *task
    volumes_from: ['store:ro']
    volumes:
      - {type: volume, source: data, target: /part, volume: {subpath: a/b}}
      - {type: volume, source: disk, target: /disk-part, volume: {subpath: c}}
  shared:
    <<: *task
    command: sh -c 'sleep 601 & sleep 600'
    pid: host
    ipc: host
    uts: host
    cgroup: host
volumes:
  data:
  disk: {driver_opts: {type: ext4, o: 'noatime,commit=7', device: DISK}}
";

#[test]
fn mount_options_and_host_namespaces_apply_and_a_job_without_restart_gets_a_hint() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(1).unwrap();
    let disk = Disk::new(&lab.folder().join("disk"));
    let mount = format!("mount=ext4:{}", disk.0);
    let allowed =
        [mount.as_str(), "mount=nfs:127.0.0.1:*", "device=/dev/net", "pid=host", "ipc=host", "uts=host", "cgroup=host"];
    lab.set_flags(&allowed.map(|one| ["--allow", one]).concat());
    lab.found().unwrap();
    let machine = lab.machine(0);
    deploy(&lab, "shop", &APP.replace("DISK", &disk.0), &[]).ok().unwrap();
    let exec = |service: &str, line: &str| machine.cli(&["exec", &format!("shop.{service}.1"), "--", "sh", "-c", line]);
    let shell = |service: &str, line: &str| exec(service, line).unwrap().ok().unwrap().stdout;

    let copy_and_run = |dir: &str| exec("store", &format!("cp /bin/true {dir} && {dir}/true")).unwrap().code;
    assert_eq!((copy_and_run("/scratch"), copy_and_run("/plain")), (0, 126));
    assert_eq!(shell("store", "stat -c %u /scratch; test -c /dev/below/tun"), "7\n");
    shell("store", "echo 1 > /cache/f; echo 2 > /data/a/b/f; echo 3 > /disk/c/f; ln -s /etc /data/out");
    assert_eq!(shell("reader", "cat /cache/f /part/f /disk-part/f /disk/c/f"), "1\n2\n3\n3\n");
    assert_eq!(shell("reader", "for d in /cache /data /disk /part; do touch $d/x && echo $d; done"), "/part\n");
    let mounts = shell("store", "grep ' /disk ' /proc/mounts");
    assert!(["ext4", "nodev", "noatime", "commit=7"].iter().all(|word| mounts.contains(word)), "{mounts}");

    for kind in ["pid", "ipc", "uts", "cgroup"] {
        let of_peer = std::fs::read_link(format!("/proc/{}/ns/{kind}", machine.pid().unwrap())).unwrap();
        let of = |service| shell(service, &format!("readlink /proc/self/ns/{kind}")).trim() == of_peer.as_os_str();
        assert_eq!((of("shared"), of("store")), (true, false), "{kind}");
    }
    let child = shell(
        "shared",
        "for p in $(cat /sys/fs/cgroup/cgroup.procs /sys/fs/cgroup/pids/cgroup.procs); do grep -qs 601 /proc/$p/cmdline && echo $p; done; true",
    );

    // Both tasks fail before they start, with the cause.
    let failing = "
services:
  escape: {image: host, command: 'true', volumes: [{type: volume, source: data, target: /a, volume: {subpath: out}}]}
  nfs: {image: host, command: 'true', volumes: ['nfs:/a:ro']}
volumes:
  data:
  nfs: {driver_opts: {type: nfs, o: 'addr=127.0.0.1,port=1,soft,timeo=1,retrans=1,vers=4', device: ':/none'}}";
    deploy(&lab, "shop", failing, &["--detach"]).ok().unwrap();
    for cause in ["a symlink in the subpath out leads out of the volume", "cannot mount 127.0.0.1:/none (nfs) at /a"] {
        wait_for_output(cause, machine, &["-o", "json", "ps", "--all", "shop"], |output| output.stdout.contains(cause));
    }
    // The processes in the machine's PID namespace end with their task.
    let is_stopped = |rows: &[_]| live(rows, "shop").iter().all(|row| row.service != "shared");
    machine.ps_until("the end of the shared task", TIMEOUT, is_stopped).unwrap();
    let is_running = |pid: &str| std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty());
    assert!(!child.is_empty() && !child.lines().any(is_running), "{child}");

    let job = deploy(&lab, "job", "services: {once: {image: host, command: 'true'}}", &[]);
    assert!(job.code == 1 && job.stderr.contains("set `restart: \"no\"`"), "{job:?}");
    let status = machine.done(&["status"]).unwrap().stdout;
    assert!(status.contains("job.once keeps exiting with code 0") && status.contains("restart: \"no\""), "{status}");
}

#[test]
fn tasks_go_only_to_machines_with_their_architecture_and_role() {
    if !require_lab() {
        return;
    }
    if !registry::can_run() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    let registry = Registry::start(&lab, 0);
    for machine in lab.machines() {
        std::fs::write(machine.data().with_file_name("rialtod.toml"), Registry::settings(&registry.name)).unwrap();
    }
    // The label replaces the architecture that the second machine detects.
    lab.machine_mut(1).set_flags(&["--label", "node.platform.arch=s390x", "--label", "node.role=worker"]);
    lab.found().unwrap();
    registry.push(&lab, 0, &lab.build_web().unwrap(), "web:1");
    registry.log_in(lab.machine(0), "default");
    lab.import_web(0).unwrap();
    let everywhere = |name: &str, image: &str, keys: &str, constraints: &str| {
        format!(
            "  {name}: {{image: '{image}', command: sleep 600, stop_grace_period: 100ms, {keys} deploy: {{mode: global, \
             placement: {{constraints: [{constraints}]}}}}}}\n"
        )
    };
    let services = [
        everywhere("pulled", &format!("{}/web:1", registry.name), "", ""),
        everywhere("imported", "web", "", ""),
        everywhere("platform", "host", "platform: linux/s390x,", ""),
        everywhere("arch", "host", "", "node.platform.arch == s390x"),
        everywhere("manager", "host", "", "node.role == manager"),
        everywhere("worker", "host", "", "node.role == worker, node.platform.os == linux"),
    ];
    let text = format!("services:\n{}", services.concat());
    deploy(&lab, "shop", &text, &[]).ok().unwrap();
    let rows = lab.machine(0).ps().unwrap();
    let mut placed: Vec<String> =
        rows.iter().map(|row| format!("{} {}", row.service, row.machine.as_deref().unwrap_or("nowhere"))).collect();
    placed.sort();
    assert_eq!(placed, ["arch m2", "imported m1", "manager m1", "platform m2", "pulled m1", "worker m1", "worker m2"]);
    let app: App = lab.machine(0).api("/v1/apps/shop").unwrap();
    assert_eq!(app.spec.services["pulled"].placement.image_architectures.len(), 1);
    assert!(deploy(&lab, "shop", &text, &[]).stderr.contains("already up to date"));
}
