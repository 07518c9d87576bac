//! Tests of `rialto run` against a fake peer: exit codes, signals and reconnects.

mod program;

use std::io::{BufRead, BufReader, Read, Write};
use std::process::Stdio;
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use program::fake::Peer;
use program::{invoke, output, output_at, peer, rialto, row};
use rialto_protocol::api::session::Frame;
use serde_json::{Value, json};

/// A timeout that no passing test reaches.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Starts a peer whose runs print output and then reach the state `end`.
fn running(end: Value) -> (tempfile::TempDir, Peer) {
    peer(move |request, response| {
        assert!(request.is("POST", "/v1/runs"), "{request:?}");
        let mut lines = response.lines();
        lines.line(&json!({ "state": row("pending", json!({ "machine": null })) }));
        lines.line(&output("stdout", "b3V0Cg=="));
        lines.line(&output("stderr", "ZXJyCg=="));
        lines.line(&json!({ "state": end }));
        lines.end();
    })
}

#[test]
fn a_run_exits_with_its_tasks_code() {
    for (end, code, said) in [
        (row("exited", json!({ "exit_code": 0 })), 0, "err\n"),
        (row("exited", json!({ "exit_code": 3 })), 3, "err\n"),
        (row("exited", json!({ "exit_code": 139 })), 139, "err\n"),
        (
            row("failed", json!({ "exit_code": 127, "reason": "no such program" })),
            127,
            "err\nrialto: no such program\n",
        ),
        (row("failed", json!({ "reason": "no such image" })), 125, "err\nrialto: no such image\n"),
        (row("running", json!({ "lost": true })), 125, "err\nrialto: m2 was lost; the command may have run\n"),
    ] {
        let (_dir, peer) = running(end);
        assert_eq!(invoke(&peer, "run host true"), (code, "out\n".into(), said.into()));
    }
}

#[test]
fn output_that_also_reaches_the_input_session_is_printed_once() {
    let (tell, heard) = mpsc::channel();
    let heard = Mutex::new(heard);
    let (_dir, peer) = peer(move |request, response| {
        if request.is("POST", "/v1/runs") {
            let mut lines = response.lines();
            lines.line(&json!({ "state": row("running", json!({})) }));
            heard.lock().unwrap().recv_timeout(TIMEOUT).unwrap();
            lines.line(&output("stdout", "b3V0Cg=="));
            lines.line(&json!({ "state": row("exited", json!({ "exit_code": 0 })) }));
            return lines.end();
        }
        let mut session = response.session();
        for frame in [Frame::Output(b"out\n".to_vec()), Frame::Ended(0)] {
            session.write_all(&frame.encode()).unwrap();
        }
        // The client closes the connection once it has read everything.
        let _ = session.read_to_end(&mut Vec::new());
        tell.send(()).unwrap();
    });
    assert_eq!(invoke(&peer, "run -i host cat"), (0, "out\n".into(), String::new()));
}

#[test]
fn run_flags_reach_the_spec() {
    let (_dir, peer) = running(row("exited", json!({ "exit_code": 0 })));
    invoke(&peer, "run --name job --cpus 0.5 --memory 64m -e A=1 -p 8080:80 --retries 2 web:1 -- serve -x");
    let body = peer.requests()[0].json();
    assert_eq!(body["app"], "job");
    assert_eq!(body["change"].as_str().map(str::len), Some(32));
    let service = &body["spec"]["services"]["run"];
    assert_eq!(service["command"], json!(["serve", "-x"]));
    assert_eq!(service["restart"], "no");
    assert_eq!(service["on_lost"], json!({ "retry": 2 }));
    assert_eq!(service["limits"], json!({ "cpu_millis": 500, "memory_bytes": 64 << 20 }));
    assert_eq!(service["reservations"], service["limits"]);
    assert_eq!(service["ports"][0]["host"], 8080);
}

#[test]
fn rialtos_own_failures_of_a_run_are_125() {
    let (_dir, refusing) = peer(|_, response| response.refuse(422, "unplaceable", "no machine could ever hold it"));
    let (code, out, err) = invoke(&refusing, "run host true");
    assert_eq!((code, out.as_str()), (125, ""));
    assert_eq!(err, "rialto: no machine could ever hold it\n  hint: do otherwise\n");
    let dir = tempfile::tempdir().unwrap();
    let absent = rialto(&dir.path().join("missing"), "run host true").output().unwrap();
    assert_eq!(absent.status.code(), Some(125));
    assert_eq!(rialto(dir.path(), "run --bogus").output().unwrap().status.code(), Some(125));
}

#[test]
fn a_detached_run_prints_its_tasks_name() {
    let (_dir, peer) = peer(|request, response| {
        assert_eq!(request.path, "/v1/runs");
        response.json(json!({ "app": "job", "generation": 1, "copies": 3, "changed": true }));
    });
    assert_eq!(invoke(&peer, "run -d --name job host sleep 9"), (0, "job.run.1\n".into(), String::new()));
}

/// Starts a peer whose run continues until it is scaled to zero.
fn stoppable() -> (tempfile::TempDir, Peer) {
    let stopped = std::sync::Arc::new((std::sync::Mutex::new(false), std::sync::Condvar::new()));
    peer(move |request, response| {
        let (flag, changed) = &*stopped;
        if request.is("POST", "/v1/apps/job/scale") {
            assert_eq!(request.json()["replicas"], 0);
            *flag.lock().unwrap() = true;
            changed.notify_all();
            return response.json(json!({ "app": "job", "generation": 1, "copies": 1, "changed": true }));
        }
        let mut lines = response.lines();
        lines.line(&json!({ "state": row("running", json!({})) }));
        lines.line(&output("stdout", "Z28K"));
        drop(changed.wait_timeout_while(flag.lock().unwrap(), TIMEOUT, |stopped| !*stopped).unwrap());
        lines.line(&json!({ "state": row("stopped", json!({ "exit_code": 143 })) }));
        lines.end();
    })
}

#[test]
fn an_interrupt_stops_the_task() {
    for (signal, code) in [(Signal::SIGINT, 130), (Signal::SIGTERM, 143)] {
        let (_dir, peer) = stoppable();
        let mut child = rialto(&peer.socket, "run --name job host work").stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "go\n");
        kill(Pid::from_raw(child.id() as i32), signal).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(code));
        assert!(peer.requests().iter().any(|request| request.is("POST", "/v1/apps/job/scale")));
    }
}

#[test]
fn a_run_stops_on_timeout() {
    let (_dir, peer) = stoppable();
    let (code, out, err) = invoke(&peer, "run --name job --timeout 100ms host work");
    assert_eq!((code, out.as_str()), (125, "go\n"));
    assert_eq!(err, "rialto: timed out; the task was stopped\n");
    assert!(peer.requests().iter().any(|request| request.is("POST", "/v1/apps/job/scale")));
}

#[test]
fn a_run_stops_when_stdout_is_closed() {
    let (_dir, peer) = peer(|request, response| {
        if request.is("POST", "/v1/apps/job/scale") {
            return response.json(json!({ "app": "job", "generation": 1, "copies": 1, "changed": true }));
        }
        let mut lines = response.lines();
        for _ in 0..2000 {
            lines.line(&output("stdout", &"eHh4eHh4".repeat(1000)));
        }
        lines.line(&json!({ "state": row("stopped", json!({})) }));
        lines.end();
    });
    let mut child = rialto(&peer.socket, "run --name job host yes").stdout(Stdio::piped()).spawn().unwrap();
    drop(child.stdout.take());
    assert_eq!(child.wait().unwrap().code(), Some(141));
}

#[test]
fn a_run_reconnects_after_losing_its_peer() {
    let (_dir, peer) = peer(|request, response| match request.path.split('?').next() {
        Some("/v1/runs") => {
            let mut lines = response.lines();
            lines.line(&json!({ "state": row("running", json!({})) }));
            lines.line(&output_at(7, "stdout", "b25lCg=="));
            lines.line(&output_at(8, "stdout", "dHdvCg=="));
        }
        Some("/v1/tasks/job.run.1") => response.json(row("exited", json!({ "exit_code": 4 }))),
        Some("/v1/logs/job.run.1") => {
            // The beginning of the log is no longer retained.
            let mut lines = response.lines();
            lines.line(&output_at(8, "stdout", "dHdvCg=="));
            lines.line(&output_at(9, "stdout", "dGhyZWUK"));
            lines.end();
        }
        _ => response.refuse(404, "not_found", "?"),
    });
    let (code, out, _) = invoke(&peer, "run --name job host work");
    assert_eq!((code, out.as_str()), (4, "one\ntwo\nthree\n"));
}

#[test]
fn an_interrupt_stops_the_task_though_its_peer_went_away() {
    let (tell_found, found) = mpsc::channel();
    let (tell_stopped, stopped) = mpsc::channel();
    let stopped = Mutex::new(stopped);
    let (_dir, peer) = peer(move |request, response| match request.path.split('?').next() {
        Some("/v1/runs") => response.lines().line(&json!({ "state": row("running", json!({})) })),
        Some("/v1/tasks/job.run.1") => {
            tell_found.send(()).unwrap();
            stopped.lock().unwrap().recv_timeout(TIMEOUT).ok();
            response.json(row("stopped", json!({ "exit_code": 143 })));
        }
        Some("/v1/apps/job/scale") => {
            response.json(json!({ "app": "job", "generation": 1, "copies": 1, "changed": true }));
            tell_stopped.send(()).unwrap();
        }
        _ => response.lines().end(),
    });
    let mut child = rialto(&peer.socket, "run --name job host work").stderr(Stdio::null()).spawn().unwrap();
    found.recv_timeout(TIMEOUT).unwrap();
    kill(Pid::from_raw(child.id() as i32), Signal::SIGINT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(130));
    assert!(peer.requests().iter().any(|request| request.is("POST", "/v1/apps/job/scale")));
}

#[test]
fn a_run_with_unreadable_output_fails() {
    let unread = json!({ "failed": { "code": "unreachable", "message": "m2 cannot be reached" } });
    let run = |later: Option<Value>| {
        let unread = unread.clone();
        peer(move |request, response| {
            let mut lines = response.lines();
            if request.is("POST", "/v1/runs") {
                lines.line(&output("stdout", "b3V0Cg=="));
                lines.line(&unread);
                lines.line(&json!({ "state": row("exited", json!({ "exit_code": 0 })) }));
            } else {
                // The complete log.
                lines.line(&output("stdout", "b3V0CmVuZAo="));
                later.iter().for_each(|line| lines.line(line));
            }
            lines.end();
        })
    };
    let (_dir, healed) = run(None);
    assert_eq!(invoke(&healed, "run host work"), (0, "out\nend\n".into(), String::new()));
    let (_dir, cut) = run(Some(unread.clone()));
    let (code, out, err) = invoke(&cut, "run host work");
    assert_eq!((code, out.as_str()), (125, "out\nend\n"));
    assert!(err.contains("exited with code 0, but its output cannot be read: m2 cannot be reached"), "{err}");
}
