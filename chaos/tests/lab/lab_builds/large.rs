//! A large context streams through the peers.

use std::fs::{self, File};
use std::io::Read;

use rialto_chaos::netns::{GitServer, Machine, run_within};

use super::{BUSYBOX, Project, sh};
use crate::{TIMEOUT, cluster_of};

const FILES: usize = 50_000;

/// The daemon's highest resident memory so far, in KiB.
fn peak_kib(machine: &Machine) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", machine.pid().unwrap())).unwrap();
    status.split_once("VmHWM:").unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
#[ignore = "it takes minutes; make verify runs it"]
fn a_context_of_500_mb_takes_little_of_the_peers_memory() {
    let Some(lab) = cluster_of(1, 1) else { return };
    let machine = lab.machine(0);
    let project = Project::new(&lab);
    project.define("", BUSYBOX);
    project.deploy(machine, "default").ok().unwrap();
    // The peak of the start would hide a part of the growth.
    fs::write(format!("/proc/{}/clear_refs", machine.pid().unwrap()), "5").unwrap();
    let before = peak_kib(machine);
    let check = |by: &str, files: usize| {
        assert_eq!(sh(machine, "cat /count").trim(), files.to_string());
        let growth = peak_kib(machine) - before;
        println!("after the build of {by}, the peak has grown by {growth} KiB");
        assert!(growth * 1024 < 100_000_000);
    };
    let mut noise = File::open("/dev/urandom").unwrap();
    for number in 0..FILES {
        let mut content = [0; 10_000];
        noise.read_exact(&mut content).unwrap();
        project.write(&format!("data/{}/{number}", number % 200), content);
    }
    let steps = "FROM tools AS all\nCOPY data /data\nRUN find /data -type f | wc -l >/count\nFROM tools\nCOPY --from=all /count /\n";
    project.define("", &format!("{BUSYBOX}{steps}"));
    project.deploy(machine, "default").ok().unwrap();
    check("a deploy", FILES);

    let server = GitServer::start(&lab, machine).unwrap();
    project.write("data/more", "");
    let commit = "git add -A && git -c gc.auto=0 -c user.name=Ada -c user.email=ada@example.com commit -qm All";
    let mut git = std::process::Command::new("sh");
    git.args(["-c", &format!("git config core.compression 0 && git config pack.window 0 && {commit}")]);
    git.current_dir(&project.0).env("GIT_DIR", server.repository()).env("GIT_WORK_TREE", &project.0);
    run_within(&mut git, 20 * TIMEOUT).unwrap().ok().unwrap();
    project.write("../login", GitServer::LOGIN);
    machine.done(&["secret", "set", "login", lab.folder().join("login").to_str().unwrap()]).unwrap();
    let add =
        ["source", "add", "shop", "--repo", &server.url(), "--secret", "login", "--env", "TOKEN=1", "--timeout", "15m"];
    run_within(&mut machine.cli_command(&add), 31 * TIMEOUT).unwrap().ok().unwrap();
    check("a source", FILES + 1);
}
