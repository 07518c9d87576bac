//! Tests the file systems that every container has. Skipped where containers cannot run.

use super::support::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_standard_mount_exists_once_with_its_restrictions() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let (_, table) = peer.run(host(&["cat", "/proc/self/mounts"])).await;
    for (path, wanted) in [
        ("/proc", "rw,nosuid,nodev,noexec"),
        ("/dev", "rw,nosuid,size=65536k,mode=755"),
        ("/dev/pts", "rw,nosuid,noexec,gid=5,mode=620,ptmxmode=666"),
        ("/dev/shm", "rw,nosuid,nodev,noexec,size=65536k"),
        ("/dev/mqueue", "rw,nosuid,nodev,noexec"),
        ("/sys", "ro,nosuid,nodev,noexec"),
        ("/sys/fs/cgroup", "ro,nosuid,nodev,noexec"),
        ("/etc/hostname", "rw,nosuid,nodev"),
        ("/etc/hosts", "rw,nosuid,nodev"),
        ("/etc/resolv.conf", "rw,nosuid,nodev"),
    ] {
        let rows = table.lines().map(|line| line.split(' ').collect::<Vec<_>>());
        let found: Vec<&str> = rows.filter(|row| row[1] == path).map(|row| row[3]).collect();
        let [options] = found[..] else { panic!("{path} in\n{table}") };
        assert!(wanted.split(',').all(|option| options.split(',').any(|has| has == option)), "{path}: {options}");
    }
    peer.close().await;
}
