//! Tests the lifecycle, limits, isolation and adoption of tasks in real containers. Skipped where containers cannot
//! run.

use std::os::unix::process::ExitStatusExt;
use std::time::{Duration, Instant};

use super::support::session::{Session, with};
use super::support::*;
use rialto_node::executor::logs::Stream;
use rialto_node::executor::{Command, ExecutorEvent};
use rialto_protocol::api::session::{Frame, Open};
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::event::TaskReport;

macro_rules! on_containers {
    ($(#[$doc:meta])* async fn $name:ident($peer:ident) $body:block) => {
        $(#[$doc])*
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            if !containers_run() {
                return;
            }
            #[allow(unused_mut)]
            let mut $peer = Peer::new().await;
            tokio::time::timeout(Duration::from_secs(120), async { $body }).await.expect("in time");
            $peer.close().await;
        }
    };
}

on_containers! {
    async fn exit_codes_are_those_of_a_shell(peer) {
        assert_eq!(peer.run(host(&["true"])).await.0, 0);
        assert_eq!(peer.run(script("exit 7")).await.0, 7);
        let (code, printed) = peer.run(host(&["no-such-program", "x"])).await;
        assert_eq!((code, printed.as_str()), (127, "rialto: no-such-program: not found\n"));
        let (code, printed) = peer.run(host(&["/usr/bin"])).await;
        assert_eq!((code, printed.as_str()), (126, "rialto: /usr/bin: permission denied\n"));
        let (code, _) = peer.run(script("sh -c 'kill -TERM $$'; exit $?")).await;
        assert_eq!(code, 143);
    }
}

on_containers! {
    async fn a_small_init_hands_every_signal_on_once(peer) {
        let small = |spec| with(spec, |container| container.init = true);
        // Real-time signals have no names.
        assert_eq!(peer.run(small(script("kill -40 $$"))).await.0, 128 + 40);
        let heeds = "trap 'exit 5' 40; kill -40 1; while :; do sleep 0.01; done";
        assert_eq!(peer.run(small(script(heeds))).await.0, 5);
        // Terminal signals reach the program directly. A handler could interrupt a `print` and must not print itself.
        let program = "\
import signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
print('up', flush=True)
signal.sigwait([signal.SIGINT])
print('interrupted', flush=True)
sys.stdin.readline()
print('interrupted' if signal.sigpending() else '', 'heard', flush=True)
";
        let reader = with(host(&["python3", "-c", program]), |c| (c.tty, c.stdin_open) = (true, true));
        let claim = peer.start(small(reader));
        peer.line(claim, "up").await;
        let mut session = Session::open(&peer, claim, Open::Attach { input: true, size: None }).await;
        session.send(&Frame::Input(vec![3])).await;
        session.until("interrupted").await;
        session.send(&Frame::Input(b"word\n".to_vec())).await;
        session.until("heard").await;
        assert_eq!(session.outcome.output.matches("interrupted").count(), 1, "{:?}", session.outcome);
    }
}

on_containers! {
    async fn a_signal_is_told_as_128_and_its_number(peer) {
        let claim = peer.start(host(&["sleep", "60"]));
        peer.running(claim).await;
        peer.stop(claim, 0);
        peer.until(claim, exited(137)).await;
    }
}

on_containers! {
    /// A health check or `exec` that is about to enter keeps the cgroup busy.
    async fn who_is_still_in_a_tasks_cgroup_ends_with_it(peer) {
        let claim = peer.start(host(&["sleep", "60"]));
        peer.running(claim).await;
        let mut other = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        std::fs::write(peer.cgroup_file(claim, "pids", "cgroup.procs"), other.id().to_string()).unwrap();
        peer.stop(claim, 0);
        peer.until(claim, exited(137)).await;
        assert_eq!(other.wait().unwrap().signal(), Some(9));
    }
}

on_containers! {
    async fn a_stop_lets_a_task_finish(peer) {
        let claim = peer.start(script("trap 'echo bye; exit 3' TERM; echo ready; while :; do sleep 0.01; done"));
        peer.line(claim, "ready").await;
        peer.stop(claim, GRACE_MS);
        peer.stop(claim, GRACE_MS);
        peer.until(claim, exited(3)).await;
        assert_eq!(peer.output(claim).await, "ready\nbye\n");
        // A repeated stop reports the exit again.
        peer.stop(claim, GRACE_MS);
        peer.until(claim, exited(3)).await;
    }
}

on_containers! {
    async fn a_task_that_will_not_end_is_killed_after_its_grace(peer) {
        let claim = peer.start(script("trap '' TERM; echo ready; while :; do sleep 0.01; done"));
        peer.line(claim, "ready").await;
        let asked = Instant::now();
        peer.stop(claim, 300);
        peer.until(claim, exited(137)).await;
        let took = asked.elapsed();
        assert!(took >= Duration::from_millis(300) && took < Duration::from_secs(2), "{took:?}");
    }
}

on_containers! {
    async fn a_task_that_cannot_hear_is_not_waited_for(peer) {
        let claim = peer.start(host(&["sleep", "60"]));
        peer.running(claim).await;
        let asked = Instant::now();
        peer.stop(claim, 30_000);
        peer.until(claim, exited(137)).await;
        assert!(asked.elapsed() < Duration::from_secs(2));
    }
}

on_containers! {
    async fn a_stop_of_nothing_is_told_as_ended(peer) {
        let nobody = ClaimId([7; 16]);
        peer.stop(nobody, 0);
        assert!(matches!(peer.ended(nobody).await, TaskReport::Failed { .. }));
        let claim = peer.start(host(&["sleep", "60"]));
        peer.stop(claim, 0);
        peer.ended(claim).await;
    }
}

on_containers! {
    async fn the_same_start_twice_is_one_container(peer) {
        let claim = peer.start(script("echo started; exec sleep 60"));
        peer.running(claim).await;
        peer.line(claim, "started").await;
        let again = std::sync::Arc::new(script("echo again"));
        peer.executor().order(Command::Start { claim, spec: again.clone() });
        peer.running(claim).await;
        peer.stop(claim, 0);
        peer.until(claim, exited(137)).await;
        peer.executor().order(Command::Start { claim, spec: again });
        peer.until(claim, exited(137)).await;
        assert_eq!(peer.output(claim).await, "started\n");
    }
}

on_containers! {
    async fn a_task_that_is_forgotten_leaves_nothing(peer) {
        let claim = peer.start(script("echo x; exec sleep 60"));
        peer.running(claim).await;
        peer.executor().order(Command::Forget { claim });
        peer.ended(claim).await;
        let ended = peer.start(host(&["true"]));
        peer.ended(ended).await;
        peer.executor().order(Command::Forget { claim: ended });
        let logs = peer.executor().logs().unwrap();
        while logs.has(claim) || logs.has(ended) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(logs.read(claim, None, ANY_TIME).await.unwrap_err().kind(), std::io::ErrorKind::NotFound);
    }
}

on_containers! {
    async fn the_environment_is_the_tasks_own(peer) {
        let mut spec = script("env | sort; hostname; pwd; id -u; cat /proc/1/comm; readlink /proc/self/fd/0");
        spec.environment.insert("PORT".into(), "20001".into());
        spec.environment.insert("WORDS".into(), "two words=3".into());
        let (code, printed) = peer.run(spec).await;
        assert_eq!(code, 0, "{printed}");
        for line in ["PORT=20001", "WORDS=two words=3", "HOSTNAME=main-1", "main-1", "/", "0", "sh", "/dev/null"] {
            assert!(printed.lines().any(|found| found == line), "{line:?} in {printed}");
        }
        assert!(printed.contains("PATH=/usr/local/sbin:"), "{printed}");
        assert!(!printed.contains("CARGO"), "the peer's environment is not inherited: {printed}");
    }
}

on_containers! {
    async fn logs_keep_streams_order_and_lines(peer) {
        // The task changes streams only after the previous line is in the log, and in a later millisecond.
        let claim = peer.start(script(
            "logged() { until [ -e /tmp/$1 ]; do sleep 0.01; done; sleep 0.01; }; \
             echo one; logged one; echo two >&2; logged two; printf three",
        ));
        peer.running(claim).await;
        for line in ["one", "two"] {
            peer.line(claim, line).await;
            super::support::session::exec(&peer, claim, &["touch", &format!("/tmp/{line}")]).await;
        }
        peer.ended(claim).await;
        let logs = peer.executor().logs().unwrap();
        let all = logs.read(claim, None, ANY_TIME).await.unwrap();
        assert_eq!(text(&all), "one\ntwo\nthree");
        assert_eq!(text_of(&all, Stream::Stderr), "two\n");
        assert!(all.windows(2).all(|pair| pair[0].at <= pair[1].at));
        assert_eq!(text(&logs.read(claim, Some(2), ANY_TIME).await.unwrap()), "two\nthree");
        // The time range is applied before the line count.
        let before = 0..all.last().unwrap().at;
        assert_eq!(text(&logs.read(claim, Some(1), before).await.unwrap()), "two\n");
    }
}

on_containers! {
    async fn a_log_is_followed_from_before_the_start_to_the_end(peer) {
        use futures::StreamExt;
        let claim = peer.start(script("for i in 1 2 3 4 5; do echo line $i; sleep 0.02; done"));
        let follow = peer.executor().logs().unwrap().follow(claim, None, ANY_TIME);
        let all: Vec<_> = tokio::time::timeout(Duration::from_secs(10), follow.collect()).await.unwrap();
        let all: Vec<_> = all.into_iter().map(Result::unwrap).collect();
        assert_eq!(text(&all), "line 1\nline 2\nline 3\nline 4\nline 5\n");
        peer.until(claim, exited(0)).await;
    }
}

on_containers! {
    async fn a_log_is_bounded(peer) {
        let claim = peer.start(script("yes 0123456789012345678901234567890123456789 | head -c 20000000; echo; echo last"));
        peer.until(claim, exited(0)).await;
        let size: u64 = ["log", "log.1"].iter().map(|name| peer.dir(claim).join(name).metadata().unwrap().len()).sum();
        assert!(size <= 8 << 20, "{size}");
        let printed = peer.output(claim).await;
        assert!(printed.len() > 4_000_000 && printed.ends_with("\nlast\n"));
    }
}

on_containers! {
    async fn a_memory_limit_bites_and_is_told(peer) {
        let mut spec = script("head -c 200000000 /dev/zero | tail | wc -c");
        spec.limits.set("memory_bytes", 32 << 20);
        let claim = peer.start(spec);
        let report = peer.ended(claim).await;
        assert!(matches!(report, TaskReport::Exited { oom_killed: true, .. }), "{report:?}");
        let claim = peer.start(host(&["true"]));
        assert!(matches!(peer.ended(claim).await, TaskReport::Exited { oom_killed: false, .. }));
    }
}

/// Returns the file from which a task reads its memory limit.
pub fn memory_file() -> &'static str {
    match std::path::Path::new("/sys/fs/cgroup/memory").exists() {
        true => "/sys/fs/cgroup/memory/memory.limit_in_bytes",
        false => "/sys/fs/cgroup/memory.max",
    }
}

on_containers! {
    async fn a_task_sees_its_limits_and_cannot_change_them(peer) {
        let at = memory_file();
        let mut spec = script(&format!("exec 2>/dev/null; cat {at}; echo 1 > {at} || mkdir /sys/fs/cgroup/more || echo no"));
        spec.limits.set("memory_bytes", 32 << 20);
        assert_eq!(peer.run(spec).await, (0, "33554432\nno\n".into()));
    }
}

on_containers! {
    async fn a_pids_limit_bites(peer) {
        let mut spec = script("for i in 1 2 3 4 5 6 7 8 9; do sleep 1 & done; echo all");
        spec.limits.set("pids", 5);
        let (code, printed) = peer.run(spec).await;
        assert!(code != 0 && !printed.contains("all"), "{code} {printed}");
    }
}

on_containers! {
    async fn a_cpu_limit_is_set(peer) {
        let v1 = std::path::Path::new("/sys/fs/cgroup/cpu").exists();
        let mut spec = host(&["sleep", "60"]);
        spec.limits.set("cpu_millis", 250);
        let claim = peer.start(spec);
        peer.running(claim).await;
        let (controller, file, wanted) =
            if v1 { ("cpu", "cpu.cfs_quota_us", "25000") } else { ("", "cpu.max", "25000 100000") };
        let found = std::fs::read_to_string(peer.cgroup_file(claim, controller, file)).unwrap();
        assert_eq!(found.trim(), wanted);
    }
}

on_containers! {
    async fn a_task_is_alone(peer) {
        let (code, printed) = peer.run(script("ls /proc | grep -c '^[0-9]*$'; readlink /proc/self/ns/*; cat /proc/self/cgroup")).await;
        assert_eq!(code, 0);
        let processes: u32 = printed.lines().next().unwrap().parse().unwrap();
        assert!(processes <= 4, "{printed}");
        for kind in ["pid", "mnt", "ipc", "uts", "cgroup"] {
            let own = std::fs::read_link(format!("/proc/self/ns/{kind}")).unwrap();
            assert!(!printed.contains(own.to_str().unwrap()), "{kind}: {printed}");
        }
        assert!(!printed.contains(&peer.prefix), "the task cannot see its cgroup's path: {printed}");
    }
}

on_containers! {
    async fn the_host_image_hides_what_is_private(peer) {
        let key = peer.data.path().join("identity.key");
        std::fs::write(&key, "the secret").unwrap();
        let script_text = format!(
            "cat {} ; cat /etc/shadow; cat /proc/1/root{} ; ls -A /root /home /run /var /var/tmp; ls -d {}; ls /etc/ssh",
            key.display(), key.display(), peer.data.path().display(),
        );
        let (code, printed) = peer.run(script(&script_text)).await;
        assert_ne!(code, 0);
        assert!(!printed.contains("the secret") && !printed.contains("root:*"), "{printed}");
        assert_eq!(printed.matches("No such file or directory").count(), 5, "{printed}");
        let (code, printed) = peer.run(script("touch /usr/x || touch /etc/x || touch /bin/x || echo y > /proc/sys/kernel/hostname")).await;
        assert!(code != 0 && printed.matches("Read-only file system").count() == 4, "{printed}");
        assert_eq!(peer.run(script("echo x > /tmp/x && touch /run/x /var/tmp/x && cat /tmp/x && getent passwd root")).await.0, 0);
    }
}

on_containers! {
    async fn what_must_be_hidden_is_hidden_among_the_programs_too(peer) {
        let place = tempfile::Builder::new().prefix("rialto-hidden-").tempdir_in("/opt").unwrap();
        std::fs::write(place.path().join("key"), "the secret").unwrap();
        let before = peer.run(host(&["cat", place.path().join("key").to_str().unwrap()])).await;
        assert_eq!(before, (0, "the secret".into()));
        let hiding = Peer::hiding(place.path()).await;
        let mut hiding = hiding;
        let (code, printed) = hiding.run(host(&["cat", place.path().join("key").to_str().unwrap()])).await;
        assert!(code != 0 && !printed.contains("the secret"), "{printed}");
        hiding.close().await;
    }
}

on_containers! {
    async fn a_task_has_few_rights(peer) {
        let (_, printed) = peer.run(script(
            "grep -E 'NoNewPrivs|Seccomp:|CapEff|CapBnd' /proc/self/status; unshare -m true; mount -t tmpfs x /tmp; mknod /tmp/d c 1 3;\
             dmesg; cat /proc/kcore; ls -A /sys/firmware | wc -l",
        )).await;
        assert!(printed.contains("NoNewPrivs:\t1") && printed.contains("Seccomp:\t2"), "{printed}");
        assert!(printed.contains("CapEff:\t00000000a00405fb") && printed.contains("CapBnd:\t00000000a00405fb"), "{printed}");
        assert_eq!(printed.matches("Operation not permitted").count(), 3, "{printed}");
        assert!(printed.contains("dmesg: ") && printed.contains("\n0\n"), "{printed}");
        // Threads, processes and networking are allowed. Namespaces and kernel cryptography are not.
        let program = "\
import ctypes, errno, socket, subprocess, threading
thread = threading.Thread(target=print, args=('thread',), kwargs={'flush': True})
thread.start(); thread.join()
subprocess.run(['echo', 'process'])
for family in (socket.AF_INET, socket.AF_UNIX, socket.AF_NETLINK, socket.AF_ALG, socket.AF_VSOCK):
    try:
        socket.socket(family, socket.SOCK_DGRAM if family != socket.AF_ALG else socket.SOCK_SEQPACKET).close()
        print('socket', family.name)
    except OSError as error:
        print('no', family.name, errno.errorcode[error.errno])
libc = ctypes.CDLL(None, use_errno=True)
# A namespace, and AF_ALG behind bits that the kernel ignores.
for call in ((56, 0x10000000 | 17, 0, 0, 0, 0), (41, 1 << 32 | socket.AF_ALG, 5, 0)):
    print(libc.syscall(*map(ctypes.c_long, call)), errno.errorcode[ctypes.get_errno()])
";
        let (code, printed) = peer.run(host(&["python3", "-c", program])).await;
        let wanted = "thread\nprocess\nsocket AF_INET\nsocket AF_UNIX\nsocket AF_NETLINK\nno AF_ALG EPERM\nno AF_VSOCK EPERM\n-1 EPERM\n-1 EPERM\n";
        assert_eq!((code, printed.as_str()), (0, wanted));
    }
}

#[cfg(target_arch = "x86_64")]
on_containers! {
    async fn unknown_system_calls_fail_with_enosys_and_denied_ones_with_eperm(peer) {
        // Two calls that do not exist, `file_getattr`, `add_key`, `PTRACE_TRACEME`, and a read of the clock's status.
        let program = "\
import ctypes, errno
libc = ctypes.CDLL(None, use_errno=True)
for call in ((400,), (9999,), (468,), (248,), (101, 0, 0, 0, 0), (159, ctypes.create_string_buffer(256))):
    print(errno.errorcode[ctypes.get_errno()] if libc.syscall(*call) < 0 else 'ok', end=' ')
";
        let wanted = "ENOSYS ENOSYS ENOSYS EPERM ok ok ";
        let command = ["python3", "-c", program];
        assert_eq!(peer.run(host(&command)).await, (0, wanted.into()));
        assert_eq!(peer.run(with(host(&command), |c| c.gains_privileges = true)).await, (0, wanted.into()));
        // The capability that loads the filter does not stay, not even in an init that executes no program.
        let status = host(&["grep", "-hE", "^Cap(Prm|Eff)", "/proc/1/status", "/proc/self/status"]);
        let status = with(status, |c| (c.gains_privileges, c.init) = (true, true));
        assert_eq!(peer.run(status).await.1, "CapPrm:\t00000000a00405fb\nCapEff:\t00000000a00405fb\n".repeat(2));
        let claim = peer.start(host(&["sleep", "60"]));
        peer.running(claim).await;
        assert_eq!(super::support::session::exec(&peer, claim, &command).await.output, wanted);
    }
}

on_containers! {
    async fn tasks_share_a_compiled_seccomp_profile_and_are_filtered_without_it(peer) {
        let cache = peer.data.path().join("executor/seccomp");
        let programs = || std::fs::read_dir(&cache).unwrap().count();
        // Only the filter keeps a task from creating a user namespace.
        let unshare = || script("unshare -U true 2>&1 | grep -c 'Operation not permitted'");
        let refused = (0, "1\n".to_owned());
        for _ in 0..2 {
            assert_eq!(peer.run(unshare()).await, refused);
            assert_eq!(programs(), 1);
        }
        let privileged = with(host(&["unshare", "-m", "true"]), |c| c.cap_add = vec!["SYS_ADMIN".into()]);
        assert_eq!(peer.run(privileged).await.0, 0);
        assert_eq!(peer.run(unshare()).await, refused);
        assert_eq!(programs(), 2);
        peer.die();
        peer.restart().await;
        assert_eq!(programs(), 0);
        std::fs::remove_dir(&cache).unwrap();
        assert_eq!(peer.run(unshare()).await, refused);
    }
}

on_containers! {
    async fn a_cpu_reservation_sets_the_weight_and_the_shim_has_a_name(peer) {
        let mut spec = host(&["sleep", "60"]);
        spec.reserved_cpu_millis = 500;
        let claim = peer.start(spec);
        peer.running(claim).await;
        let (file, wanted) = if is_unified() { ("cpu.weight", "50\n") } else { ("cpu.shares", "512\n") };
        assert_eq!(std::fs::read_to_string(peer.cgroup_file(claim, "cpu", file)).unwrap(), wanted);
        assert_eq!(std::fs::read_to_string(format!("/proc/{}/comm", peer.shim(claim))).unwrap(), "rialto-shim\n");
    }
}

#[cfg(target_arch = "x86_64")]
on_containers! {
    /// 32-bit programs have their own system call table, and the same calls are denied in it.
    async fn programs_of_32_bits_run_and_may_do_no_more(peer) {
        // Each makes one call, and exits with its error.
        let program = "\
import pathlib, struct, subprocess
def small(call, one=0, two=0):
    code = struct.pack('<BIBIBI', 0xb8, call, 0xbb, one, 0xb9, two) + bytes.fromhex('cd80 f7d8 93 6a01 58 cd80')
    start, size = 0x8048000, 84 + len(code)
    header = struct.pack('<B3s3B9x2H5I6H', 127, b'ELF', 1, 1, 1, 2, 3, 1, start + 84, 52, 0, 0, 52, 32, 1, 0, 0, 0)
    file = pathlib.Path('/tmp/small')
    file.write_bytes(header + struct.pack('<8I', 1, 0, start, start, size, size, 5, 4096) + code)
    file.chmod(0o755)
    return subprocess.run([file]).returncode
print('exit', small(1, 42), 'geteuid32', small(201))
print('socket', small(359, 1, 1), 'of AF_ALG', small(359, 38, 5), 'by socketcall', small(102, 1))
print('clone with a namespace', small(120, 0x10000000 | 17))
";
        let (code, printed) = peer.run(host(&["python3", "-c", program])).await;
        if printed.contains("Exec format error") {
            rialto_test_support::skip("this kernel cannot run 32-bit programs");
            return;
        }
        // The socket is descriptor 3, an error of -3 to the program; 1 is EPERM, 38 ENOSYS.
        let wanted = "exit 42 geteuid32 0\nsocket 253 of AF_ALG 1 by socketcall 38\nclone with a namespace 1\n";
        assert_eq!((code, printed.as_str()), (0, wanted));
    }
}

on_containers! {
    async fn a_restarted_daemon_finds_what_runs_and_what_ended(peer) {
        let stays = peer.start(script("echo before; while [ ! -e /tmp/never ]; do sleep 0.05; echo tick; done"));
        let before = peer.running(stays).await;
        let ends = peer.start(script("sleep 0.3; echo done; exit 5"));
        peer.running(ends).await;
        peer.die();
        // The exit is recorded while no daemon is running.
        while !peer.dir(ends).join("exit.json").exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let found = peer.restart().await;
        let of = |claim: ClaimId| found.iter().find(|(found, _)| *found == claim).unwrap().1.clone();
        assert_eq!(of(stays), before, "the same container");
        assert!(exited(5)(&of(ends)));
        assert_eq!(peer.output(ends).await, "done\n");
        peer.line(stays, "tick").await;
        // Restart again, with a copy of /etc that cannot be updated and with commands that arrive at once.
        let etc = peer.data.path().join("executor/etc");
        std::fs::rename(&etc, etc.with_extension("before")).unwrap();
        std::fs::write(&etc, "").unwrap();
        peer.restart().await;
        peer.executor().order(Command::Start { claim: stays, spec: std::sync::Arc::new(script("echo again")) });
        peer.running(stays).await;
        peer.stop(stays, 0);
        peer.until(stays, exited(137)).await;
        let found = peer.restart().await;
        assert_eq!(found.len(), 2, "ended tasks are reported until they are forgotten");
        assert!(!peer.output(stays).await.contains("again"));
    }
}

on_containers! {
    async fn tasks_of_a_moved_or_deleted_directory_end_unless_a_peer_has_them(peer) {
        let (data, moved) = (peer.data.path().to_owned(), peer.data.path().join("moved"));
        std::fs::create_dir(&moved).unwrap();
        for is_deleted in [false, true] {
            peer.restart().await;
            let claim = peer.start(script("trap 'exit 0' TERM; echo ready; sleep 60 & wait"));
            peer.running(claim).await;
            peer.line(claim, "ready").await;
            let runs = peer.cgroup_file(claim, "pids", "cgroup.procs");

            std::fs::rename(data.join("executor"), moved.join("executor")).unwrap();
            assert!(rialto_node::peer::was_moved(&moved));
            assert!(!rialto_node::peer::end_remains(&data).await.unwrap(), "its peer still runs");

            peer.die();
            if is_deleted {
                std::fs::remove_dir_all(moved.join("executor")).unwrap();
            }
            assert!(!rialto_node::peer::end_remains(&moved).await.unwrap(), "it is adoptable, or a neighbour's");
            assert!(runs.exists());

            // The session of the dropped executor closes in the background.
            while !rialto_node::peer::end_remains(&data).await.unwrap() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            assert!(!runs.exists(), "{is_deleted}");
            let _ = std::fs::remove_dir_all(moved.join("executor"));
        }

        // The check for leftovers needs a running peer.
        peer.restart().await;
    }
}

on_containers! {
    async fn a_container_dies_with_its_shim(peer) {
        let claim = peer.start(script("echo $$; sleep 60 & sleep 61"));
        peer.running(claim).await;
        peer.kill_shim(claim);
        peer.until(claim, exited(137)).await;
        // The same without a running daemon.
        let claim = peer.start(host(&["sleep", "60"]));
        peer.running(claim).await;
        peer.die();
        peer.kill_shim(claim);
        let found = peer.restart().await;
        let report = &found.iter().find(|(found, _)| *found == claim).unwrap().1;
        if !exited(137)(report) {
            peer.until(claim, exited(137)).await;
        }
    }
}

on_containers! {
    async fn after_another_boot_tasks_are_gone(peer) {
        let claim = peer.start(host(&["true"]));
        peer.ended(claim).await;
        peer.die();
        peer.shim_gone(claim).await;
        // Recreate the state after a power loss.
        std::fs::remove_file(peer.dir(claim).join("exit.json")).unwrap();
        let life = peer.dir(claim).join("life.json");
        let text = std::fs::read_to_string(&life).unwrap();
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
        std::fs::write(&life, text.trim_end().replace(boot.trim(), "00000000-0000-0000-0000-000000000000")).unwrap();
        let written = peer.dir(claim).join("upper");
        std::fs::create_dir(&written).unwrap();
        let found = peer.restart().await;
        while written.exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(matches!(&found[..], [(found, TaskReport::Failed { reason })] if *found == claim && reason.contains("restarted")), "{found:?}");
        assert_eq!(peer.restart().await, found, "a second restart reports the same");
    }
}

on_containers! {
    async fn a_task_with_damaged_files_is_stopped_or_reported_as_failed(peer) {
        let (running, ended) = (peer.start(host(&["sleep", "60"])), peer.start(host(&["true"])));
        peer.running(running).await;
        peer.ended(ended).await;
        peer.die();
        peer.shim_gone(ended).await;
        for file in [peer.dir(running).join("plan.json"), peer.dir(ended).join("exit.json")] {
            let text = std::fs::read_to_string(&file).unwrap();
            std::fs::write(&file, text.replace(r#""version":1"#, r#""version":2"#)).unwrap();
        }
        let found = peer.restart().await;
        let is_unknown = |report: &TaskReport| matches!(report, TaskReport::Failed { reason } if reason.contains("exit.json is damaged"));
        assert!(found.iter().any(|(claim, report)| *claim == ended && is_unknown(report)), "{found:?}");
        peer.shim_gone(running).await;
    }
}

on_containers! {
    async fn a_shim_meets_other_versions(peer) {
        use std::io::{BufRead, BufReader, Write};
        let claim = peer.start(host(&["sleep", "60"]));
        peer.running(claim).await;
        let dir = peer.dir(claim);
        let printed = tokio::task::spawn_blocking(move || {
            let mut stream = std::os::unix::net::UnixStream::connect(dir.join("control.sock")).unwrap();
            stream.write_all(b"{\"verb\":\"hello\",\"version\":9,\"new\":true}\n{\"verb\":\"exec\",\"command\":[\"sh\"]}\nrubbish\n").unwrap();
            stream.write_all(b"{\"verb\":\"kill\",\"signal\":9000}\n{\"verb\":\"watch\"}\n").unwrap();
            BufReader::new(stream).lines().take(5).map(Result::unwrap).collect::<Vec<_>>()
        }).await.unwrap();
        assert_eq!(printed[0], r#"{"answer":"hello","version":1}"#);
        assert!(printed[1..4].iter().all(|line| line.contains("refused")), "{printed:?}");
        assert!(printed[4].contains("running"), "{printed:?}");
    }
}

on_containers! {
    async fn many_tasks_at_once(peer) {
        let claims: Vec<_> = (0..24).map(|number| peer.start(script(&format!("echo {number}; exit {number}")))).collect();
        let mut codes = std::collections::BTreeMap::new();
        while codes.len() < claims.len() {
            if let ExecutorEvent::Task { claim, report } = peer.next_event().await
                && has_ended(&report)
            {
                codes.insert(claim, report);
            }
        }
        for (number, claim) in claims.iter().enumerate() {
            assert!(exited(number as i32)(&codes[claim]), "{:?}", codes[claim]);
            assert_eq!(peer.output(*claim).await, format!("{number}\n"));
        }
    }
}
