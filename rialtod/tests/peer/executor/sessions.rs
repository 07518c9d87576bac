//! Tests exec, copy and attach sessions, resource usage and container options. Skipped without root.

use std::io::Read;
use std::time::Duration;

use rialto_test_support::poll_async;

use super::support::session::{Session, command, exec, with, words};
use super::support::{GRACE_MS, PATIENCE, Peer, containers_run, exited, has_ended, host, script};
use rialto_protocol::api::session::{Exec, Frame, Open, Size};
use rialto_protocol::event::TaskReport;
use rialto_protocol::model::Container;
use rialto_protocol::model::container::{DeviceFile, Seccomp, Tmpfs, Ulimit};
use rialto_protocol::model::volume::VolumeMount;
use serde_json::json;
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_runs_with_the_tasks_environment_and_restrictions() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let mut spec = script("echo $$ > /tmp/own; exec sleep 600");
    spec.environment.insert("COLOUR".into(), "red".into());
    let claim = peer.start(spec);
    peer.running(claim).await;

    let shown = exec(&peer, claim, &["sh", "-c", "echo $COLOUR; echo oops >&2; hostname; cat /tmp/own; exit 3"]).await;
    assert_eq!((shown.code, shown.errors.as_str()), (Some(3), "oops\n"), "{shown:?}");
    assert_eq!(shown.output, "red\nmain-1\n1\n");
    // It has the same limits and capabilities as the task's own program.
    let status = "grep -E '^(CapBnd|CapEff|NoNewPrivs|Seccomp):' /proc/$1/status";
    let own = exec(&peer, claim, &["sh", "-c", status, "-", "1"]).await.output;
    let entered = exec(&peer, claim, &["sh", "-c", status, "-", "self"]).await.output;
    assert_eq!(own, entered);
    assert!(own.contains("NoNewPrivs:\t1") && own.contains("Seccomp:\t2"), "{own}");
    let home = "cat /proc/$1/oom_score_adj; cat /proc/$1/environ | tr '\\0' '\\n' | grep ^HOME=";
    let own = exec(&peer, claim, &["sh", "-c", home, "-", "1"]).await.output;
    let entered = exec(&peer, claim, &["sh", "-c", home, "-", "self"]).await.output;
    assert!(own == entered && own.starts_with("200\nHOME=/"), "{own} {entered}");
    let refused = exec(&peer, claim, &["unshare", "--mount", "true"]).await;
    assert_ne!(refused.code, Some(0), "{refused:?}");
    let pids = exec(&peer, claim, &["sh", "-c", "ls /proc | grep -c '^[0-9]*$'"]).await.output;
    assert!(pids.trim().parse::<u32>().unwrap() < 8, "it sees only the container's processes: {pids}");
    let cgroups = peer.cgroup_file(claim, "pids", "cgroup.procs");
    let mut long = Session::open(&peer, claim, Open::Exec(command(&["sh", "-c", "echo here; sleep 60"]))).await;
    long.until("here").await;
    assert!(std::fs::read_to_string(cgroups).unwrap().lines().count() >= 2, "it runs in the task's cgroup");
    long.send(&Frame::Signal(15)).await;
    assert_eq!(long.end().await.code, Some(128 + 15));

    for (words, code) in [(&["no-such-program"][..], 127), (&["/etc/passwd"], 126)] {
        let outcome = exec(&peer, claim, words).await;
        assert_eq!(outcome.code, Some(code), "{outcome:?}");
        assert!(outcome.errors.starts_with("rialto: "), "{outcome:?}");
    }
    let other = Exec {
        user: Some("nobody".into()),
        working_dir: Some("/usr".into()),
        environment: vec!["COLOUR=blue".into()],
        input: true,
        ..command(&["sh", "-c", "id -u; pwd; echo $COLOUR; cat"])
    };
    let mut session = Session::open(&peer, claim, Open::Exec(other)).await;
    session.send(&Frame::Input(b"from here\n".to_vec())).await;
    session.send(&Frame::InputEnd).await;
    let outcome = session.end().await;
    assert_eq!((outcome.code, outcome.output.as_str()), (Some(0), "65534\n/usr\nblue\nfrom here\n"), "{outcome:?}");
    // Like the task's first process, it can start in a directory that its user cannot access.
    let closed = Exec { user: Some("nobody".into()), working_dir: Some("/root".into()), ..command(&["pwd"]) };
    let outcome = Session::open(&peer, claim, Open::Exec(closed)).await.end().await;
    assert_eq!((outcome.code, outcome.output.as_str()), (Some(0), "/root\n"), "{outcome:?}");
    let nobody = Exec { user: Some("no-such-user".into()), ..command(&["true"]) };
    let outcome = Session::open(&peer, claim, Open::Exec(nobody)).await.end().await;
    assert!(outcome.failed.is_some_and(|why| why.contains("no-such-user")));

    // A disconnect ends the command.
    let mut left = Session::open(&peer, claim, Open::Exec(command(&["sh", "-c", "echo here; exec sleep 4711"]))).await;
    left.until("here").await;
    drop(left);
    let gone = || async { !exec(&peer, claim, &["sh", "-c", "cat /proc/*/cmdline"]).await.output.contains("4711") };
    let waited = timeout(Duration::from_secs(10), async {
        while !gone().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    waited.await.expect("the command ends when its client disconnects");
    peer.stop(claim, 0);
    peer.ended(claim).await;
    assert!(peer.executor().sessions().unwrap().enter(claim).await.is_err());
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_with_a_terminal_supports_resize_and_interrupt() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let claim = peer.start(host(&["sleep", "600"]));
    peer.running(claim).await;
    let size = Size { columns: 101, rows: 37 };
    let shell = Exec { terminal: Some(size), input: true, ..command(&["sh"]) };
    let mut session = Session::open(&peer, claim, Open::Exec(shell)).await;
    session.send(&Frame::Input(b"tty; stty size\n".to_vec())).await;
    session.until("37 101").await;
    assert!(session.outcome.output.contains("/dev/pts/0"), "{:?}", session.outcome);
    session.send(&Frame::Resize(Size { columns: 50, rows: 20 })).await;
    session.send(&Frame::Input(b"stty size\n".to_vec())).await;
    session.until("20 50").await;
    // Ctrl-C reaches the foreground process, not the shell. That must be a single process: a shell that is about to
    // start another one swallows the interrupt.
    session.send(&Frame::Input(b"sh -c 'echo beg''un; read line'\n".to_vec())).await;
    session.until("begun").await;
    session.send(&Frame::Input(vec![3])).await;
    session.until("^C\r\n# ").await;
    session.send(&Frame::Input(b"exit 7\n".to_vec())).await;
    assert_eq!(session.end().await.code, Some(7));
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_are_copied_both_ways_and_symlinks_cannot_escape() {
    if !containers_run() {
        return;
    }
    let peer = Peer::new().await;
    let outside = tempfile::tempdir().unwrap();
    std::fs::write(outside.path().join("secret"), "of the machine").unwrap();
    let trap = format!(
        "mkdir -p /srv-/d && cd /tmp && mkdir -p a/b && echo inner > a/b/f && ln -s b/f a/link && chmod 750 a/b/f
         mkdir -p {0} && ln -s {0} /tmp/way && ln -s ../../../../../..{0}/secret /tmp/up && ln -s /proc/1/root /tmp/magic
         echo ready; exec sleep 600",
        outside.path().display()
    );
    let claim = peer.start(script(&trap.replace("/srv-/d", "/tmp/d")));
    peer.line(claim, "ready").await;
    let read = |path: &str| Open::Read { path: path.into() };
    let outcome = Session::open(&peer, claim, read("/tmp/a")).await.end().await;
    assert_eq!((outcome.code, &outcome.failed), (Some(0), &None));
    let mut archive = tar::Archive::new(&outcome.archive[..]);
    let mut names = Vec::new();
    for entry in archive.entries().unwrap() {
        let mut entry = entry.unwrap();
        let name = entry.path().unwrap().display().to_string();
        if name == "a/b/f" {
            let mut text = String::new();
            entry.read_to_string(&mut text).unwrap();
            assert_eq!((text.as_str(), entry.header().mode().unwrap() & 0o7777), ("inner\n", 0o750));
        }
        names.push(name);
    }
    names.sort();
    assert_eq!(names, ["a", "a/b", "a/b/f", "a/link"]);
    for (path, why) in
        [("/no/such", "no such file"), ("relative", "not a valid absolute path"), ("/tmp/way/secret", "no such")]
    {
        let failed = Session::open(&peer, claim, read(path)).await.end().await.failed;
        assert!(failed.as_ref().is_some_and(|failed| failed.contains(why)), "{path}: {failed:?}");
    }
    let magic = Session::open(&peer, claim, read("/tmp/magic/etc/hostname")).await.end().await;
    assert!(magic.failed.is_some(), "{magic:?}");

    let packed = |entries: &[(&str, &str)]| {
        let mut builder = tar::Builder::new(Vec::new());
        for (name, text) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o640);
            header.set_uid(7);
            header.set_gid(7);
            header.set_mtime(0);
            header.set_size(text.len() as u64);
            // Write the name unchecked, as a malicious archive would.
            header.as_gnu_mut().unwrap().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_cksum();
            builder.append(&header, text.as_bytes()).unwrap();
        }
        builder.into_inner().unwrap()
    };
    let write = async |path: &str, archive: Vec<u8>| {
        let mut session = Session::open(&peer, claim, Open::Write { path: path.into(), kept: false }).await;
        session.send(&Frame::Input(archive)).await;
        session.send(&Frame::InputEnd).await;
        session.end().await
    };
    assert_eq!(write("/tmp", packed(&[("new", "one")])).await.code, Some(0));
    assert_eq!(write("/tmp/other", packed(&[("new", "two")])).await.code, Some(0));
    assert_eq!(write("/tmp/way", packed(&[("stays", "inside")])).await.code, Some(0));
    let shown = exec(&peer, claim, &["sh", "-c", "cat /tmp/new /tmp/other; stat -c %a:%u /tmp/new"]).await.output;
    assert_eq!(shown, "onetwo640:0\n");
    assert!(write("/tmp", packed(&[("../../evil", "x")])).await.failed.is_some());
    // Hard links are preserved, and so are owners if requested.
    let make = "mkdir /tmp/l; cd /tmp/l; echo x > one; ln one two; chown 5:6 one; mkdir sub; ln one sub/three";
    assert_eq!(exec(&peer, claim, &["sh", "-c", make]).await.code, Some(0));
    let linked = Session::open(&peer, claim, read("/tmp/l")).await.end().await.archive;
    for (path, kept, owner) in [("/tmp/plain", false, "0:0"), ("/tmp/kept", true, "5:6")] {
        let mut session = Session::open(&peer, claim, Open::Write { path: path.into(), kept }).await;
        session.send(&Frame::Input(linked.clone())).await;
        session.send(&Frame::InputEnd).await;
        assert_eq!(session.end().await.failed, None);
        let look = format!("cd {path}; stat -c '%h %u:%g' one; [ one -ef two ] && [ one -ef sub/three ] && cat two");
        assert_eq!(exec(&peer, claim, &["sh", "-c", &look]).await.output, format!("3 {owner}\nx\n"), "{path}");
    }
    assert!(write("/no/such/folder", packed(&[("f", "x")])).await.failed.is_some());
    let there: Vec<_> = std::fs::read_dir(outside.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(there, ["secret"], "nothing left the container");
    assert_eq!(std::fs::read_to_string(outside.path().join("secret")).unwrap(), "of the machine");
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_attach_to_the_tasks_streams() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let reader = with(script("while read line; do echo \"got $line\"; [ \"$line\" = end ] && exit 5; done"), |c| {
        c.stdin_open = true;
    });
    let claim = peer.start(reader);
    peer.running(claim).await;
    let attach = |input| Open::Attach { input, size: None };
    let mut looker = Session::open(&peer, claim, attach(false)).await;
    looker.send(&Frame::Input(b"unheard\n".to_vec())).await;
    let mut speaker = Session::open(&peer, claim, attach(true)).await;
    speaker.send(&Frame::Input(b"hello\n".to_vec())).await;
    speaker.until("got hello").await;
    looker.until("got hello").await;
    drop(speaker);
    let mut speaker = Session::open(&peer, claim, attach(true)).await;
    speaker.send(&Frame::Input(b"end\n".to_vec())).await;
    assert_eq!(speaker.end().await.code, Some(5));
    let looked = looker.end().await;
    assert_eq!((looked.code, looked.output.contains("unheard")), (Some(5), false));
    peer.ended(claim).await;

    let shell = with(host(&["sh"]), |c| (c.stdin_open, c.tty) = (true, true));
    let claim = peer.start(shell);
    peer.running(claim).await;
    let size = Some(Size { columns: 77, rows: 11 });
    let mut terminal = Session::open(&peer, claim, Open::Attach { input: true, size }).await;
    terminal.send(&Frame::Input(b"stty size; echo $TERM\n".to_vec())).await;
    terminal.until("11 77").await;
    terminal.until("xterm").await;
    terminal.send(&Frame::Input(b"exit 9\n".to_vec())).await;
    assert_eq!(terminal.end().await.code, Some(9));
    peer.ended(claim).await;
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn container_options_are_applied() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let shown = async |peer: &mut Peer, text: &str, change: &dyn Fn(&mut Container)| {
        peer.run(with(script(text), |container| change(container))).await
    };
    type Change = Box<dyn Fn(&mut Container)>;
    let cases: Vec<(&str, Change, &str)> = vec![
        ("id -u; id -G", Box::new(|c| (c.user, c.group_add) = (Some("1000:7".into()), words(&["adm"]))), "1000\n7 4\n"),
        ("pwd", Box::new(|c| c.working_dir = Some("/usr/lib".into())), "/usr/lib\n"),
        ("echo $0-$1", Box::new(|c| c.entrypoint = Some(words(&["env", "--"]))), "sh-\n"),
        (
            "touch /x 2>/dev/null || echo no; touch /run/y && echo yes",
            Box::new(|c| {
                c.read_only = true;
                c.tmpfs = vec![Tmpfs { path: "/run".into(), bytes: Some(1 << 20), mode: Some(0o755) }];
            }),
            "no\nyes\n",
        ),
        (
            "df -k --output=size /run | tail -1; stat -c %a /run",
            Box::new(|c| {
                c.tmpfs = vec![Tmpfs { path: "/run".into(), bytes: Some(2 << 20), mode: Some(0o711) }];
            }),
            " 2048\n711\n",
        ),
        ("df -k --output=size /dev/shm | tail -1", Box::new(|c| c.shm_bytes = Some(8 << 20)), " 8192\n"),
        (
            "ulimit -n; ulimit -Hn; ulimit -s",
            Box::new(|c| {
                c.ulimits.insert("nofile".into(), Ulimit { soft: 100, hard: 200 });
                c.ulimits.insert("stack".into(), Ulimit { soft: 1 << 20, hard: 1 << 20 });
            }),
            "100\n200\n1024\n",
        ),
        (
            "cat /proc/sys/kernel/msgmax",
            Box::new(|c| drop(c.sysctls.insert("kernel.msgmax".into(), "4096".into()))),
            "4096\n",
        ),
        ("cat /proc/1/comm; echo $$", Box::new(|_| {}), "sh\n1\n"),
        (
            "[ $$ -ne 1 ] && (sh -c 'sleep 0.1 & :'); sleep 0.3; ps -eo stat | grep -c Z",
            Box::new(|c| c.init = true),
            "0\n",
        ),
        ("grep CapBnd /proc/self/status", Box::new(|c| c.cap_drop = words(&["ALL"])), "CapBnd:\t0000000000000000\n"),
        (
            "grep CapEff /proc/self/status",
            Box::new(|c| {
                (c.cap_drop, c.cap_add) = (words(&["ALL"]), words(&["NET_BIND_SERVICE", "SYS_NICE"]));
            }),
            "CapEff:\t0000000000800400\n",
        ),
        (
            "grep -E '^(NoNewPrivs|Seccomp):' /proc/self/status",
            Box::new(|c| c.gains_privileges = true),
            "NoNewPrivs:\t0\nSeccomp:\t2\n",
        ),
        ("grep Seccomp: /proc/self/status", Box::new(|c| c.seccomp = Seccomp::Unconfined), "Seccomp:\t0\n"),
        ("mkdir /tmp/x && echo made; ls -d /tmp/x", Box::new(|c| c.seccomp = all_but(&["mkdir", "mkdirat"])), ""),
        ("echo ends", Box::new(|c| (c.init, c.seccomp) = (true, all_but(&["rt_sigtimedwait"]))), "ends\n"),
        (
            "stat -c '%t %T' /dev/own; head -c1 /dev/own | wc -c",
            Box::new(|c| {
                c.devices =
                    vec![DeviceFile { host: "/dev/zero".into(), container: "/dev/own".into(), access: "r".into() }];
            }),
            "1 5\n1\n",
        ),
        ("mkdir -p /tmp/m && mount -t tmpfs none /tmp/m 2>/dev/null || echo refused", Box::new(|_| {}), "refused\n"),
        (
            "mkdir -p /tmp/m && mount -t tmpfs none /tmp/m && echo mounted",
            Box::new(|c| c.privileged = true),
            "mounted\n",
        ),
        (
            "mkdir -p /tmp/m && mount -t tmpfs none /tmp/m && echo mounted",
            Box::new(|c| c.cap_add = words(&["SYS_ADMIN"])),
            "mounted\n",
        ),
        (
            "test -c /dev/net/tun && echo there",
            Box::new(|c| c.privileged = true),
            if std::path::Path::new("/dev/net/tun").exists() { "there\n" } else { "" },
        ),
        (
            "test -c /dev/net/tun || echo hidden",
            Box::new(|c| {
                let path = "/dev/net".into();
                c.mounts.volumes = vec![VolumeMount { path, name: None, read_only: false, no_copy: true }];
                c.privileged = true;
            }),
            "hidden\n",
        ),
    ];
    for (text, change, wanted) in &cases {
        let (_, written) = shown(&mut peer, text, change.as_ref()).await;
        let plain: Vec<&str> = written.lines().filter(|line| !line.contains("Operation not permitted")).collect();
        let wanted: Vec<&str> = wanted.lines().map(str::trim).collect();
        let plain: Vec<&str> = plain.into_iter().map(str::trim).filter(|line| !line.starts_with("ls:")).collect();
        assert_eq!(plain, wanted, "{text}");
    }
    // A task on the host network may not set network sysctls.
    let claim = peer.start(with(host(&["true"]), |c| drop(c.sysctls.insert("net.core.somaxconn".into(), "1".into()))));
    let report = peer.ended(claim).await;
    assert!(matches!(&report, TaskReport::Failed { reason } if reason.contains("net.core.somaxconn")), "{report:?}");
    peer.close().await;
}

/// Returns a Docker-format profile that allows everything except these calls.
fn all_but(calls: &[&str]) -> Seccomp {
    let refused = json!({"names": calls, "action": "SCMP_ACT_ERRNO", "errnoRet": 1});
    Seccomp::profile(json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [refused]}).to_string()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_signal_pre_stop_and_grace_period_are_applied() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let polite = "trap 'echo told; exit 4' USR1; echo up; while :; do sleep 0.05; done";
    let claim = peer.start(with(script(polite), |c| {
        c.stop_signal = Some("SIGUSR1".into());
        c.pre_stop = Some(words(&["sh", "-c", "echo before > /proc/1/fd/1"]));
    }));
    peer.line(claim, "up").await;
    peer.stop(claim, GRACE_MS);
    assert!(exited(4)(&peer.ended(claim).await));
    assert_eq!(peer.output(claim).await, "up\nbefore\ntold\n");

    // This also works behind the minimal init, which may not signal the program's new user.
    let other = "exec setpriv --reuid 1000 --regid 1000 --clear-groups \
                 sh -c 'trap \"exit 6\" TERM; echo up; while :; do sleep 0.05; done'";
    let claim = peer.start(with(script(other), |c| (c.init, c.cap_drop) = (true, words(&["KILL"]))));
    peer.line(claim, "up").await;
    peer.stop(claim, GRACE_MS);
    assert!(exited(6)(&peer.ended(claim).await));
    // A task that ignores the signal is killed after the grace period.
    let claim = peer.start(script("trap '' TERM; echo up; while :; do sleep 0.05; done"));
    peer.line(claim, "up").await;
    let began = std::time::Instant::now();
    peer.stop(claim, 300);
    assert!(exited(128 + 9)(&peer.ended(claim).await));
    assert!((300..3_000).contains(&(began.elapsed().as_millis() as u64)));
    // The task still ends if the daemon dies while stopping it.
    let claim = peer.start(script("trap 'echo told' TERM; echo up; while :; do sleep 0.05; done"));
    peer.line(claim, "up").await;
    peer.stop(claim, 3_000);
    peer.line(claim, "told").await;
    let found = peer.restart().await;
    if !found.iter().any(|(of, report)| *of == claim && has_ended(report)) {
        assert!(exited(128 + 9)(&peer.ended(claim).await));
    }
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resource_usage_is_measured_and_limited() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let mut busy = script("head -c 20000000 /dev/zero | tail -c 20000000 > /tmp/x; echo up; while :; do :; done");
    busy.limits.set("memory_bytes", 256 << 20);
    let claim = peer.start(busy);
    peer.line(claim, "up").await;
    let sessions = peer.executor().sessions().unwrap();
    let first = sessions.usage().await.pop().unwrap();
    let has_computed = async {
        loop {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let usage = sessions.usage().await.pop().unwrap();
            if usage.cpu_us > first.cpu_us + 50_000 {
                break usage;
            }
        }
    };
    let second = timeout(PATIENCE, has_computed).await.expect("the task's CPU time grows");
    assert_eq!((second.claim, second.memory_limit_bytes), (claim, Some(256 << 20)));
    assert!(second.memory_bytes > 19_000_000, "{second:?}");
    assert!(second.pids >= 1 && second.at > first.at);
    peer.stop(claim, 0);
    peer.ended(claim).await;

    // A fork bomb stays within its limit, and so does the log of a task that writes continuously.
    let mut bomb = script("echo up; b() { b | b & }; b; while :; do sleep 1; done");
    bomb.limits.set("pids", 40);
    let claim = peer.start(bomb);
    peer.line(claim, "up").await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    let pids = sessions.usage().await.pop().unwrap().pids;
    assert!(pids <= 40, "{pids}");
    peer.stop(claim, 100);
    peer.ended(claim).await;
    let claim = peer.start(host(&["timeout", "2", "yes", "a line of some length that is written again and again"]));
    peer.ended(claim).await;
    let kept: u64 =
        ["log", "log.1"].iter().map(|name| std::fs::metadata(peer.dir(claim).join(name)).unwrap().len()).sum();
    assert!(kept <= rialto_node::executor::logs::LOG_BYTES_MAX + 1024, "{kept}");
    peer.close().await;
}

/// Some tasks are killed and some are entered. Any leftover fails the test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_starts_and_stops_leave_nothing() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let descriptors = || std::fs::read_dir("/proc/self/fd").unwrap().count();
    let mut after_first = 0;
    for at in 0..rialto_test_support::quick_or_full(105, 500) {
        let claim = peer.start(with(host(&["sleep", "600"]), |c| c.init = at % 3 == 0));
        peer.running(claim).await;
        if at % 5 == 0 {
            assert_eq!(exec(&peer, claim, &["true"]).await.code, Some(0));
        }
        match at % 7 {
            0 => peer.kill_shim(claim),
            _ => peer.stop(claim, 0),
        }
        peer.ended(claim).await;
        peer.shim_gone(claim).await;
        peer.executor().order(rialto_node::executor::Command::Forget { claim });
        if at == 10 {
            after_first = descriptors();
        }
    }
    // Other tests in this process also hold descriptors temporarily.
    let few = async {
        while descriptors() > after_first + 8 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let left = timeout(Duration::from_secs(20), few).await;
    assert!(left.is_ok(), "{after_first} descriptors became {}", descriptors());
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disconnect_hangs_up_a_session_and_a_revocation_ends_all_its_processes() {
    if !containers_run() {
        return;
    }
    let mut peer = Peer::new().await;
    let claim = peer.start(with(host(&["sleep", "700"]), |container| container.init = true));
    peer.running(claim).await;
    let sleeps_become = async |expected: &[&str]| {
        poll_async(Duration::from_secs(60), tokio::time::sleep, async || {
            let lines = exec(&peer, claim, &["sh", "-c", "cat /proc/[0-9]*/cmdline"]).await.output;
            let all = ["700", "701", "702", "703", "704"];
            let found: Vec<&str> = all.into_iter().filter(|time| lines.contains(&format!("sleep\0{time}\0"))).collect();
            if found == expected { Ok(()) } else { Err(format!("{found:?} instead of {expected:?}")) }
        })
        .await;
    };
    // Another session's process, which must stay.
    exec(&peer, claim, &["sh", "-c", "sleep 704 >/dev/null 2>&1 &"]).await;
    let (revoke, revoked) = tokio::sync::oneshot::channel();
    let sessions = peer.executor().sessions().unwrap();
    let stream = sessions.enter_revocable(claim, async move { revoked.await.unwrap() }).unwrap();
    let mut session = Session { stream, decoder: Default::default(), outcome: Default::default() };
    let line = "(trap '' HUP; setsid sleep 701 &); (trap '' HUP; sleep 702) & sleep 703; echo done";
    session.send(&Frame::Open(Open::Exec(command(&["sh", "-c", line])))).await;
    sleeps_become(&["700", "701", "702", "703", "704"]).await;
    drop(session);
    sleeps_become(&["700", "701", "702", "704"]).await;
    revoke.send(()).unwrap();
    sleeps_become(&["700", "704"]).await;
    peer.close().await;
}
