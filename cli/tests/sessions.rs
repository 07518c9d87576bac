//! Tests of commands that hold a connection or a lease: `exec`, `port-forward`, `volume backup`, `lock` and `machine drain`.

mod program;

use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::mpsc;
use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use program::{invoke, peer, rialto};
use rialto_protocol::api::session::Frame;
use serde_json::json;

#[test]
fn exec_can_be_interrupted_while_input_is_blocked() {
    let (tell, heard) = mpsc::channel();
    let (_dir, peer) = peer(move |_, response| {
        let mut session = response.session();
        // This is more than the opening frame, so input has started to flow.
        session.read_exact(&mut [0; 100_000]).unwrap();
        tell.send(session).unwrap();
    });
    let mut command = rialto(&peer.socket, "exec -i shop.web.1 -- sleep 9");
    let mut child = command.stdin(File::open("/dev/zero").unwrap()).stderr(Stdio::null()).spawn().unwrap();
    let _unread = heard.recv_timeout(Duration::from_secs(10)).unwrap();
    // There is no way to detect that the connection is full, so keep signalling.
    let ended = (0..500).find_map(|_| {
        kill(Pid::from_raw(child.id() as i32), Signal::SIGINT).unwrap();
        sleep(Duration::from_millis(10));
        child.try_wait().unwrap()
    });
    if ended.is_none() {
        child.kill().unwrap();
        child.wait().unwrap();
    }
    assert_eq!(ended.and_then(|status| status.code()), Some(130));
}

/// Starts `port-forward`, and connects to its local port.
fn forwarded(socket: &Path) -> (Child, TcpStream) {
    let mut command = rialto(socket, "port-forward shop.db :5432");
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let stream = TcpStream::connect(line.split(' ').next().unwrap()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    (child, stream)
}

#[test]
fn the_end_of_port_forward_resets_its_open_connections() {
    let (_dir, peer) = peer(|_, response| {
        let mut session = response.session();
        let _ = session.write_all(&Frame::Output(b"half".to_vec()).encode());
        let _ = session.read_to_end(&mut Vec::new());
    });
    for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGKILL] {
        let (mut child, mut stream) = forwarded(&peer.socket);
        stream.read_exact(&mut [0; 4]).unwrap();
        kill(Pid::from_raw(child.id() as i32), signal).unwrap();
        child.wait().unwrap();
        assert_eq!(stream.read(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset), "{signal}");
    }
}

#[test]
fn a_complete_forwarded_stream_ends_without_a_reset() {
    let (_dir, peer) = peer(|_, response| {
        let mut session = response.session();
        let frames = [Frame::Output(b"whole".to_vec()).encode(), Frame::Ended(0).encode()];
        let _ = session.write_all(&frames.concat());
        let _ = session.read_to_end(&mut Vec::new());
    });
    let (mut child, mut stream) = forwarded(&peer.socket);
    let mut received = String::new();
    let ended = stream.read_to_string(&mut received).map_err(|error| error.kind());
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!((ended, received.as_str()), (Ok(5), "whole"));
}

#[test]
fn a_backup_replaces_only_regular_files() {
    let (dir, peer) = peer(|request, response| {
        assert!(request.is("GET", "/v1/volumes/data/copy"), "{request:?}");
        let mut session = response.session();
        for frame in [Frame::Output(b"archive".to_vec()), Frame::Ended(0)] {
            session.write_all(&frame.encode()).unwrap();
        }
        // The client closes the connection once it has read everything.
        let _ = session.read_to_end(&mut Vec::new());
    });
    let (file, link) = (dir.path().join("data.tar"), dir.path().join("link"));
    std::os::unix::fs::symlink("/dev/null", &link).unwrap();
    for target in [&file, &link] {
        assert_eq!(invoke(&peer, &format!("volume backup data {}", target.display())).0, 0);
    }
    assert_eq!(std::fs::read(&file).unwrap(), b"archive");
    let redirected = dir.path().join("redirected.tar");
    let stdout = File::create(&redirected).unwrap();
    assert!(rialto(&peer.socket, "volume backup data").stdout(stdout).status().unwrap().success());
    for private in [&file, &redirected] {
        assert_eq!(std::fs::metadata(private).unwrap().permissions().mode() & 0o777, 0o600);
    }
    assert_eq!(std::fs::read_link(&link).unwrap(), Path::new("/dev/null"));
    let mut left = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
    assert!(left.all(|name| !name.to_string_lossy().ends_with("partial")));
}

#[test]
fn an_incomplete_backup_fails_and_keeps_the_earlier_one() {
    let (dir, peer) = peer(|_, response| {
        let mut session = response.session();
        session.write_all(&Frame::Output(b"half".to_vec()).encode()).unwrap();
    });
    let file = dir.path().join("data.tar");
    std::fs::write(&file, "earlier").unwrap();
    let entries = || std::fs::read_dir(dir.path()).unwrap().count();
    let before = entries();
    assert_eq!(invoke(&peer, &format!("volume backup data {}", file.display())).0, 1);
    assert_eq!((std::fs::read_to_string(&file).unwrap().as_str(), entries()), ("earlier", before));

    let (unread, stdout) = std::io::pipe().unwrap();
    drop(unread);
    assert_eq!(rialto(&peer.socket, "volume backup data").stdout(stdout).output().unwrap().status.code(), Some(1));
}

#[cfg(target_os = "linux")]
#[test]
fn a_lock_holder_ignores_ctrl_z() {
    let (_dir, peer) = peer(|request, response| match request.path.as_str() {
        "/v1/locks/sessions" => response.json(json!({ "session": "1", "ttl_seconds": 15 })),
        "/v1/locks/queues/nightly" => {
            let mut lines = response.lines();
            lines.line(&json!({ "held": { "session": "1", "token": 5, "ttl_seconds": 15 } }));
            lines.end();
        }
        _ => response.json(json!({})),
    });
    let (code, out, err) = invoke(&peer, "lock nightly -- /bin/grep SigIgn /proc/self/status");
    assert_eq!(code, 0, "{err}");
    let ignored = out.split_whitespace().nth(1).and_then(|mask| u64::from_str_radix(mask, 16).ok()).unwrap();
    assert_ne!(ignored & (1 << (Signal::SIGTSTP as u32 - 1)), 0, "{out}");
}

#[test]
fn a_drain_exits_by_its_own_recorded_result() {
    let (_dir, peer) = peer(|request, response| {
        // The machine is named after the state of its result. Its present report says that nothing is left to do.
        let state = request.path.split('/').nth(3).unwrap_or_default();
        response.json(json!({
            "machine": state, "draining": true, "moving": 0, "warnings": [], "obstacles": [], "remaining": [],
            "change": "abc", "result": { "id": "abc", "state": state, "reason": "a.web.1 exits", "recorded": true },
        }));
    });
    for (state, code, text) in
        [("succeeded", 0, "change abc"), ("failed", 1, "a.web.1 exits"), ("cancelled", 1, "was cancelled")]
    {
        let (found, _, err) = invoke(&peer, &format!("machine drain {state} --wait"));
        assert!(found == code && err.contains(text), "{state}: {found}: {err}");
    }
}

#[test]
fn a_drain_reports_its_effects_and_why_it_does_not_end() {
    let (_dir, peer) = peer(|request, response| {
        let machine = request.path.split('/').nth(3).unwrap_or_default();
        let remaining = if machine == "empty" { json!([]) } else { json!(["a.db.2 is stopping"]) };
        let obstacles = if machine == "held" { json!(["its budget"]) } else { json!([]) };
        response.json(json!({
            "machine": machine, "draining": true, "moving": 0, "warnings": ["a.db.1 stops"],
            "obstacles": obstacles, "remaining": remaining,
        }));
    });
    for (arguments, code, text) in [
        ("held", 0, "warning: the drain cannot end: its budget"),
        ("held --wait --timeout 1s", 1, "cannot end: its budget"),
        ("slow --wait --timeout 1s", 6, "a.db.2 is stopping"),
        ("empty --wait", 0, "drained empty"),
    ] {
        let (found, _, err) = invoke(&peer, &format!("machine drain {arguments}"));
        assert!(found == code && err.contains(text), "{arguments}: {found}: {err}");
        assert_eq!(err.matches("warning: a.db.1 stops").count(), 1, "{err}");
    }
}
