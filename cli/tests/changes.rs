//! Tests of how commands exit by the result of their change, against a fake peer.

mod program;

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use program::fake::{Peer, Request, Responder};
use program::{invoke, output, peer, row, unknown_route};
use serde_json::{Value, json};

/// Answers as a peer whose app `job` runs, whatever became of the change.
fn running_app(request: &Request, response: Responder) {
    match request.path.split('?').next().unwrap() {
        "/v1/apps/job/restart" => response.json(json!({ "app": "job", "generation": 1, "copies": 1, "changed": true })),
        "/v1/apps/job" => {
            let services = json!({ "run": { "image": "host", "replicas": 1, "restart": "always" } });
            response.json(json!({ "app": "job", "generation": 1, "spec": { "services": services } }));
        }
        "/v1/apps/job/rollout" => response.json(json!({ "rollouts": [] })),
        "/v1/tasks" | "/v1/apps/job/wait" => response.json(json!({ "tasks": [row("running", json!({}))] })),
        "/v1/logs/c1a1" => {
            let mut lines = response.lines();
            lines.line(&output("stderr", "b25lCg=="));
            lines.end();
        }
        _ => unknown_route(response),
    }
}

/// A peer that drops the first request for the result, and answers the others with these fields.
fn peer_with(fields: Value) -> (tempfile::TempDir, Peer) {
    let asked = AtomicUsize::new(0);
    peer(move |request, response| {
        if !request.path.starts_with("/v1/changes/") {
            running_app(request, response);
        } else if asked.fetch_add(1, Ordering::SeqCst) > 0 {
            let mut result = json!({ "id": "ab", "kind": "restart", "app": "job" });
            result.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
            response.json(result);
        }
    })
}

#[test]
fn only_the_result_decides_the_exit_code() {
    for (fields, exit, text) in [
        (json!({ "state": "succeeded", "warnings": ["port 80 is closed"] }), 0, "warning: port 80 is closed"),
        (json!({ "state": "open", "awaits_promotion": ["run"] }), 0, "`rialto rollout promote job.run`"),
        (json!({ "state": "open", "paused": ["run"] }), 1, "job.run is paused"),
        (json!({ "state": "rolled_back", "reason": "it crashed" }), 1, "was rolled back: it crashed"),
        (json!({ "state": "superseded", "replaced_by": "cd" }), 1, "was superseded by change cd"),
        (json!({ "state": "cancelled" }), 1, "was cancelled"),
        (json!({ "state": "of_a_later_version" }), 1, "does not know"),
    ] {
        for line in ["restart job", "wait --change ab"] {
            let (_dir, peer) = peer_with(fields.clone());
            let (code, out, err) = invoke(&peer, line);
            assert!(code == exit && out.is_empty() && err.contains(text), "{line} {fields}: {code} {err}");
        }
    }
}

#[test]
fn a_repeated_request_gets_the_result_of_its_first_attempt() {
    let (_dir, peer) = peer(|request, response| {
        if request.path.starts_with("/v1/apps/job/restart") {
            response.json(json!({ "app": "job", "generation": 1, "copies": 1, "changed": false }));
        } else if request.path.starts_with("/v1/changes/") {
            response.json(json!({ "id": "ab", "kind": "restart", "app": "job", "state": "rolled_back" }));
        } else if request.path.starts_with("/v1/apps/job/result") {
            response.json(json!({ "kind": "deploy", "app": "job", "state": "succeeded" }));
        } else {
            running_app(request, response);
        }
    });
    let (code, _, err) = invoke(&peer, "restart job");
    assert!(code == 1 && err.contains("was rolled back"), "{err}");
}

#[test]
fn a_request_that_changed_nothing_fails_if_a_stop_follows_it() {
    for line in ["scale job.run=1 --wait", "start job", "rollback job.run --wait"] {
        for (replicas_after, exit) in [(1, 0), (0, 1)] {
            let replicas = AtomicUsize::new(1);
            let (_dir, peer) = peer(move |request, response| {
                if request.method == "POST" {
                    replicas.store(replicas_after, Ordering::SeqCst);
                    response.json(json!({ "app": "job", "generation": 1, "copies": 1, "changed": false }));
                } else if request.path.starts_with("/v1/apps/job/result") {
                    response.json(json!({ "kind": "deploy", "app": "job", "state": "succeeded" }));
                } else if request.path == "/v1/apps/job" {
                    let run =
                        json!({ "image": "host", "replicas": replicas.load(Ordering::SeqCst), "restart": "always" });
                    response.json(json!({ "app": "job", "generation": 1, "spec": { "services": { "run": run } } }));
                } else {
                    running_app(request, response);
                }
            });
            let (code, _, err) = invoke(&peer, line);
            assert_eq!((code, err.contains("was superseded")), (exit, exit == 1), "{line}: {err}");
        }
    }
}

#[test]
fn a_timeout_says_what_the_change_waits_for_and_how_to_go_on() {
    let (_dir, peer) = peer_with(json!({ "state": "open", "reason": "job.run.1 is not stable yet" }));
    let (code, _, err) = invoke(&peer, "restart job --timeout 2s");
    assert!(code == 6 && err.contains("not stable yet") && err.contains("`rialto wait --change "), "{err}");
}

#[test]
fn a_failure_shows_the_last_lines_what_serves_and_the_way_back() {
    let (_dir, peer) = peer_with(json!({ "state": "failed", "task": "job.run.1", "claim": "c1a1", "last_good": "0a" }));
    let (code, out, err) = invoke(&peer, "restart job -o json");
    assert_eq!(code, 1);
    for text in ["last lines of job.run.1:\n  | one\n", "run has 1 task of", "`rialto rollback job --revision 0a`"] {
        assert!(err.contains(text), "{text} in {err}");
    }
    let printed: Value = serde_json::from_str(&out).unwrap();
    assert_eq!((&printed["changed"], &printed["result"]["state"]), (&json!(true), &json!("failed")));
    assert!(err.contains(&format!("change {}\n", printed["change"].as_str().unwrap())), "{err}");
}

#[test]
fn an_older_peer_that_runs_another_definition_is_no_success() {
    let own = Mutex::new(String::new());
    let (_dir, peer) = peer(move |request, response| {
        if let Some(query) = request.path.strip_prefix("/v1/apps/job/restart?change=") {
            *own.lock().unwrap() = query[..32].to_string();
        }
        if !request.path.starts_with("/v1/apps/job/history") {
            return running_app(request, response);
        }
        let revision = |id: &str, kind: &str, by_steward: bool| {
            json!({
                "revision": id, "at": "2026-01-01T00:00:00.000Z", "machine": "m1", "author": "admin", "summary": "",
                "generation": 1, "kind": kind, "by_steward": by_steward,
            })
        };
        let id = own.lock().unwrap().clone();
        let revisions = [revision(&id, "restart", false), revision("cd", "service_rollback", true)];
        response.json(json!({ "app": "job", "generation": 1, "revisions": revisions, "conflicts": [] }));
    });
    let (code, _, err) = invoke(&peer, "restart job");
    assert!(code == 1 && err.contains("was rolled back"), "{err}");
    assert_eq!(invoke(&peer, "wait --change ab").0, 4);
}

#[test]
fn an_older_peer_gets_only_the_restore_that_it_knows() {
    let (_dir, peer) = peer(|request, response| {
        if request.is("GET", "/v1/version") {
            response.json(json!({ "version": "1", "protocol": 5 }));
        } else if !request.is("POST", "/v1/apps/job/restore") {
            unknown_route(response);
        } else if request.json().get("reports_id").is_some() {
            response.refuse(400, "invalid", "unknown field `reports_id`");
        } else {
            let mut lines = response.lines();
            lines.line(&json!({ "restored": { "undo": null } }));
            lines.end();
        }
    });

    for line in ["app restore job --background", "app restore job --follow", "app cancel job"] {
        let (code, _, err) = invoke(&peer, line);
        assert!(code == 4 && err.contains("this peer's version cannot"), "{line}: {code} {err}");
    }
    assert!(peer.requests().iter().all(|request| request.method == "GET"));

    let (code, _, err) = invoke(&peer, "app restore job --detach");
    assert!(code == 0 && err.contains("restored job"), "{code} {err}");
}
