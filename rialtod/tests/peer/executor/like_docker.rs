//! Tests what programs expect of a Docker container. Skipped where containers cannot run.

use std::fs;
use std::path::Path;

use rialto_node::executor::HostResources;
use rialto_protocol::model::TaskSpec;
use rialto_protocol::model::volume::{Bind, VolumeMount};

use super::support::session::{exec, with, words};
use super::support::*;

fn privileged(text: &str) -> TaskSpec {
    with(script(text), |container| container.privileged = true)
}

fn binding(spec: TaskSpec, host: &str, path: &str) -> TaskSpec {
    let bind = Bind { host: host.into(), path: path.into(), read_only: false, create: false };
    with(spec, |container| container.mounts.binds.push(bind))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_changes_its_own_name_files_unless_the_task_is_read_only() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let files = "/etc/hosts /etc/hostname /etc/resolv.conf";
    let append = script(&format!("echo '# own' | tee -a {files} >/dev/null 2>&1; cat {files} | grep -c '# own'"));
    for _ in 0..2 {
        assert_eq!(peer.run(append.clone()).await.1, "3\n");
    }
    assert_eq!(peer.run(with(append.clone(), |container| container.read_only = true)).await.1, "0\n");
    assert_eq!(peer.run(with(append, |container| container.user = Some("1000".into()))).await.1, "0\n");
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_is_the_terminal_even_after_the_task_has_closed_its_streams() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let boot = script("tty; exec </dev/null >/dev/null 2>&1; sleep 0.3; echo booting >/dev/console");
    assert_eq!(peer.run(with(boot, |container| container.tty = true)).await.1, "/dev/console\r\nbooting\r\n");
    assert_eq!(peer.run(script("test -e /dev/console")).await.0, 1);
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nested_cgroups_end_with_their_task_even_if_one_is_frozen() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let nest = privileged(
        "set -e; sleep 600 &
         for top in $(awk '$3 ~ /^cgroup/ && $2 !~ /cpuset/ {print $2}' /proc/mounts); do
           mkdir -p $top/pods/one; echo $! >$top/pods/one/cgroup.procs
           [ ! -e $top/pods/freezer.state ] || echo FROZEN >$top/pods/freezer.state
         done
         echo nested; [ -n \"$EXITS\" ] || wait",
    );
    let mut brief = nest.clone();
    brief.environment.insert("EXITS".into(), "1".into());
    assert_eq!(peer.run(brief).await, (0, "nested\n".into()));

    let claim = peer.start(nest);
    peer.running(claim).await;
    peer.line(claim, "nested").await;
    let list = peer.cgroup_file(claim, "pids", "pods/one/cgroup.procs");
    let pid = fs::read_to_string(&list).unwrap();
    let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", pid.trim())).unwrap();
    assert!(cgroups.lines().all(|line| line.contains(&claim.hex())), "{cgroups}");
    assert!(exec(&peer, claim, &["cat", "/proc/1/cgroup"]).await.output.lines().all(|line| line.ends_with(":/")));
    peer.stop(claim, 0);
    peer.until(claim, exited(137)).await;
    eventually("the nested cgroups are gone", || !list.exists()).await;
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_can_gain_privileges_if_its_task_can() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    for gains in [false, true] {
        let mut spec = host(&["sleep", "60"]);
        spec.container.gains_privileges = gains;
        spec.container.user = Some("1000".into());
        let claim = peer.start(spec);
        peer.running(claim).await;
        let status = exec(&peer, claim, &["grep", "-E", "^(CapEff|NoNewPrivs|Seccomp):", "/proc/self/status"]).await;
        assert_eq!(status.output, format!("CapEff:\t{:016}\nNoNewPrivs:\t{}\nSeccomp:\t2\n", 0, u8::from(!gains)));
    }
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn device_files_in_mounts_work_as_far_as_the_task_is_allowed() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::providing(HostResources { allows: words(&["bind=/*"]), ..HostResources::default() }).await;
    assert_eq!(peer.run(binding(script("head -c3 /x | wc -c"), "/dev/zero", "/x")).await.1, "3\n");
    if Path::new("/dev/fuse").exists() {
        assert!(peer.run(binding(script(": </x"), "/dev/fuse", "/x")).await.1.contains("not permitted"));
    }
    let mut in_volume = privileged("rm -f /v/null; mknod /v/null c 1 3 && echo >/v/null");
    in_volume.container.mounts.volumes =
        vec![VolumeMount { path: "/v".into(), name: None, read_only: false, no_copy: true }];
    assert_eq!(peer.run(in_volume.clone()).await.0, 0);
    in_volume.container.privileged = false;
    in_volume.container.cap_add = words(&["MKNOD"]);
    assert!(peer.run(in_volume).await.1.contains("Permission denied"));

    // A directory stands in for the host's `/dev`, in which nothing may change.
    let dev = tempfile::tempdir().unwrap();
    fs::write(dev.path().join("ptmx"), "kept\n").unwrap();
    let whole = binding(privileged("ls /dev; cat /dev/ptmx"), dev.path().to_str().unwrap(), "/dev");
    assert_eq!(peer.run(whole).await, (0, "ptmx\nkept\n".into()));
    peer.close().await;
}
