//! Tests the framing on socket pairs, and the rest with shell scripts and this test program as children.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

use tokio::io::Interest;

use crate::child::Child;
use crate::framing::{Inbox, Outbox, frame, send};
use crate::pidfd::Pidfd;
use crate::{confinement, inside};

/// The shell takes the role as the name of its script.
async fn start(dir: &Path, script: &str) -> (Child, tokio::net::UnixStream) {
    let file = dir.with_file_name("script");
    fs::write(&file, script).unwrap();
    Child::start(Path::new("/bin/sh"), file.to_str().unwrap(), dir).await.unwrap()
}

#[test]
fn a_frame_keeps_its_bytes_and_may_arrive_in_pieces() {
    let (mut one, mut other) = UnixStream::pair().unwrap();
    let mut outbox = Outbox::default();
    outbox.push(&"count", Vec::new());
    outbox.flush(&one).unwrap();
    let mut bytes = [0; 11];
    other.read_exact(&mut bytes).unwrap();
    assert_eq!(&bytes, b"\0\0\0\x07\"count\"");

    other.set_nonblocking(true).unwrap();
    let mut inbox = Inbox::<7>::default();
    for byte in bytes {
        assert_eq!(inbox.pull(&other).unwrap_err().kind(), ErrorKind::WouldBlock);
        one.write_all(&[byte]).unwrap();
    }
    one.write_all(&[frame(b""), frame(&[0; 8])].concat()).unwrap();
    assert_eq!(inbox.pull_json::<String>(&other).unwrap().0, "count");
    assert!(inbox.pull(&other).unwrap().0.is_empty());
    assert_eq!(inbox.pull(&other).unwrap_err().kind(), ErrorKind::InvalidData);
}

#[tokio::test]
async fn a_long_message_has_its_descriptors_once() {
    let (one, other) = tokio::net::UnixStream::pair().unwrap();
    let sending = async move { send(&one, &frame(&vec![7; 1 << 20]), &[tempfile::tempfile()?]).await };
    let mut inbox = Inbox::<{ 1 << 20 }>::default();
    let (sent, received) = tokio::join!(sending, other.async_io(Interest::READABLE, || inbox.pull(&other)));
    let (message, descriptors) = sent.and(received).unwrap();
    assert_eq!((message.len(), descriptors.len()), (1 << 20, 1));
    let end = other.async_io(Interest::READABLE, || inbox.pull(&other)).await;
    assert_eq!(end.unwrap_err().kind(), ErrorKind::UnexpectedEof);
}

#[tokio::test]
async fn a_child_gets_the_released_command_line_and_explains_its_end() {
    let data = tempfile::tempdir().unwrap();
    let dir = data.path().join("role");
    let shell = fs::metadata("/bin/sh").unwrap();
    let line = format!("rialtod {0}/script {0}/role {1}-{2}", data.path().display(), shell.dev(), shell.ino());
    for (script, cause) in
        [("tr '\\0' '\\n' </proc/$$/cmdline >&2", line.as_str()), ("exit 3", "its process ended with exit status: 3")]
    {
        let (child, _session) = start(&dir, script).await;
        assert!(Pidfd::of(child.pid).unwrap().wait(u16::MAX));
        assert_eq!(child.end().await, cause);
    }
}

#[tokio::test]
async fn a_running_child_is_adopted_and_a_reused_id_is_not() {
    let data = tempfile::tempdir().unwrap();
    let dir = data.path().join("longer-than-the-path-of-a-socket".repeat(4));
    let pid = start(&dir, "exec sleep 60").await.0.pid;
    let process = Pidfd::of(pid).unwrap();
    assert!(dir.join(format!("{pid}.sock")).exists());
    // A file refuses connections like the socket of an ended process.
    File::create(dir.join(format!("{}.sock", std::process::id()))).unwrap();

    let adopted = Child::adopt_all(&dir).await;
    assert_eq!(adopted.iter().map(|(child, _)| child.pid).collect::<Vec<_>>(), [pid]);
    assert!(!process.wait(0));
    assert_eq!(adopted[0].0.end().await, "its process ended");
    assert!(process.wait(0));
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
}

#[test]
fn a_confined_child_has_no_privileges() {
    if let Some(dir) = std::env::var_os("CONFINED_DIR") {
        let status = File::open("/proc/thread-self/status").unwrap();
        confinement::apply(Path::new(&dir)).unwrap();
        inside::exit(0, std::io::read_to_string(status).unwrap());
    }
    let dir = tempfile::tempdir().unwrap();
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", "tests::a_confined_child_has_no_privileges", "--nocapture"]).env("CONFINED_DIR", dir.path());
    let status = String::from_utf8(child.output().unwrap().stderr).unwrap();
    let mut lines = vec!["CapPrm:\t0000000000000000", "CapAmb:\t0000000000000000", "NoNewPrivs:\t1"];
    if nix::unistd::geteuid().is_root() {
        lines.extend(["CapBnd:\t0000000000000000", "Uid:\t65534\t65534\t65534", "Gid:\t65534\t65534\t65534"]);
    }
    for line in lines {
        assert!(status.contains(line), "{line} in {status}");
    }
}
