//! Tests of commands that hold a connection or a lease: `exec`, `volume backup` and `lock`.

mod program;

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::process::Stdio;
use std::sync::mpsc;
use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use program::{peer, rialto, told};
use rialto_protocol::session::Frame;
use serde_json::json;

#[test]
fn exec_can_be_interrupted_while_input_is_blocked() {
    let (tell, heard) = mpsc::channel();
    let (_folder, peer) = peer(move |_, answer| {
        let mut session = answer.session();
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

#[test]
fn a_backup_replaces_only_regular_files() {
    let (folder, peer) = peer(|asked, answer| {
        assert!(asked.is("GET", "/v1/volumes/data/copy"), "{asked:?}");
        let mut session = answer.session();
        for frame in [Frame::Output(b"archive".to_vec()), Frame::Ended(0)] {
            session.write_all(&frame.encode()).unwrap();
        }
        // The client closes the connection once it has read everything.
        let _ = session.read_to_end(&mut Vec::new());
    });
    let (file, link) = (folder.path().join("data.tar"), folder.path().join("link"));
    std::os::unix::fs::symlink("/dev/null", &link).unwrap();
    for target in [&file, &link] {
        assert_eq!(told(&peer, &format!("volume backup data {}", target.display())).0, 0);
    }
    assert_eq!(std::fs::read(&file).unwrap(), b"archive");
    assert_eq!(std::fs::read_link(&link).unwrap(), Path::new("/dev/null"));
    let mut left = std::fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().file_name());
    assert!(left.all(|name| !name.to_string_lossy().ends_with("partial")));
}

#[cfg(target_os = "linux")]
#[test]
fn a_lock_holder_ignores_ctrl_z() {
    let (_folder, peer) = peer(|asked, answer| match asked.path.as_str() {
        "/v1/locks/sessions" => answer.json(json!({ "session": "1", "ttl_seconds": 15 })),
        "/v1/locks/queues/nightly" => {
            let mut lines = answer.lines();
            lines.line(&json!({ "held": { "session": "1", "token": 5, "ttl_seconds": 15 } }));
            lines.end();
        }
        _ => answer.json(json!({})),
    });
    let (code, out, err) = told(&peer, "lock nightly -- /bin/grep SigIgn /proc/self/status");
    assert_eq!(code, 0, "{err}");
    let ignored = out.split_whitespace().nth(1).and_then(|mask| u64::from_str_radix(mask, 16).ok()).unwrap();
    assert_ne!(ignored & (1 << (Signal::SIGTSTP as u32 - 1)), 0, "{out}");
}
