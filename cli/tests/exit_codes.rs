//! Tests of exit codes, stdout and stderr against a fake peer.

mod program;

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};

use program::fake::Responder;
use program::{invoke, output, peer, rialto, row, unknown_route};
use serde_json::{Value, json};

fn empty_history() -> Value {
    json!({ "app": "shop", "generation": 1, "revisions": [], "conflicts": [] })
}

#[test]
fn api_errors_map_to_exit_codes() {
    for (status, code, exit) in [
        (404, "not_found", 3),
        (400, "invalid", 4),
        (403, "denied", 4),
        (409, "conflict", 4),
        (504, "timed_out", 6),
        (422, "unplaceable", 7),
        (502, "unreachable", 1),
        (500, "internal", 1),
    ] {
        let (_dir, peer) = peer(move |_, response| response.refuse(status, code, "no"));
        assert_eq!(invoke(&peer, "ps").0, exit, "{code}");
    }
    let dir = tempfile::tempdir().unwrap();
    let absent = rialto(&dir.path().join("missing"), "status").output().unwrap();
    assert_eq!(absent.status.code(), Some(5));
    assert!(String::from_utf8_lossy(&absent.stderr).contains("no peer is reachable"));
    for line in ["", "bogus", "ps --bogus", "scale shop", "--api m1 ps"] {
        assert_eq!(rialto(dir.path(), line).output().unwrap().status.code(), Some(2), "{line}");
    }
    assert_eq!(rialto(dir.path(), "run --help").output().unwrap().status.code(), Some(0));
}

#[test]
fn a_machine_that_is_down_is_a_warning() {
    let (_dir, peer) = peer(|request, response| match request.path.as_str() {
        "/v1/stats" => {
            response.json(json!({ "stats": [rialto_protocol::api::StatsRow::default()], "unanswered": ["m2"] }))
        }
        "/v1/blobs/gc" => response.json(json!({ "machines": [], "unanswered": ["m2"] })),
        _ => response.refuse(404, "not_found", "?"),
    });
    for line in ["stats --no-stream -o json", "image gc -o json"] {
        let (code, out, err) = invoke(&peer, line);
        assert_eq!((code, err.as_str()), (0, "warning: no answer from m2\n"), "{line}");
        assert!(out.starts_with('['), "{out}");
    }
}

#[test]
fn json_lists_are_bare_arrays() {
    let (_dir, peer) = peer(|request, response| match request.path.as_str() {
        "/v1/tasks" => response.json(json!({ "tasks": [row("running", json!({}))], "remarks": ["holding back 4"] })),
        "/v1/tasks?app=shop&service=web&all=true" => response.json(json!({ "tasks": [] })),
        "/v1/apps/shop" => {
            let services = json!({ "web": { "image": "host" } });
            response.json(json!({ "app": "shop", "generation": 1, "spec": { "services": services } }));
        }
        "/v1/machines" => response.json(json!({ "machines": [] })),
        "/v1/images" => response.json(json!({ "images": [] })),
        _ => response.refuse(404, "not_found", "?"),
    });
    let (code, out, err) = invoke(&peer, "ps -o json");
    let rows: Value = serde_json::from_str(&out).unwrap();
    assert_eq!((code, rows[0]["task"].as_str(), err.as_str()), (0, Some("job.run.1"), "holding back 4\n"));
    for key in ["app", "service", "slot", "machine", "state", "address", "ports", "attempt", "started_at", "exit_code"]
    {
        assert!(rows[0].get(key).is_some(), "{key}");
    }
    assert_eq!(invoke(&peer, "ps shop.web -a -o json"), (0, "[]\n".into(), "shop.web has no tasks\n".into()));
    assert_eq!(invoke(&peer, "ps shop.web -a"), (0, String::new(), "shop.web has no tasks\n".into()));
    assert_eq!(invoke(&peer, "machine ls -o json"), (0, "[]\n".into(), String::new()));
    let (code, out, err) = invoke(&peer, "image ls");
    assert_eq!((code, out.as_str()), (0, ""));
    assert!(err.starts_with("no images yet"));
}

#[test]
fn an_unreadable_log_is_a_failure() {
    let (_dir, peer) = peer(|request, response| {
        if request.is("GET", "/v1/tasks") {
            return response.json(json!({ "tasks": [] }));
        }
        let mut lines = response.lines();
        lines.line(&output("stdout", "b25lCg=="));
        lines.line(&json!({ "failed": { "code": "unreachable", "message": "the log is on m2, which is down" } }));
        lines.end();
    });
    let want = (1, "one\n".to_string(), "rialto: the log is on m2, which is down\n".to_string());
    assert_eq!(invoke(&peer, "logs shop"), want);
}

#[test]
fn the_log_of_a_recent_job_comes_from_the_archive_if_only_its_outcome_is_left() {
    for (claim, want) in [(None, "archived\n"), (Some("0123"), "one\n")] {
        let (_dir, peer) = peer(move |request, response| {
            if request.is("GET", "/v1/tasks") {
                let more = json!({ "done": true, "claim": claim, "ended_at": jiff::Timestamp::now().to_string() });
                return response.json(json!({ "tasks": [row("exited", more)] }));
            }
            let data = if request.is("GET", "/v1/logs/job/search") { "YXJjaGl2ZWQK" } else { "b25lCg==" };
            let mut lines = response.lines();
            lines.line(&output("stdout", data));
            lines.end();
        });
        assert_eq!(invoke(&peer, "logs job"), (0, want.to_string(), String::new()));
    }
}

#[test]
fn deploy_waits_and_reports_pending_tasks_at_an_older_peer() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("shop.yaml");
    std::fs::write(&file, "name: shop\nservices:\n  web:\n    image: host\n    deploy: {replicas: 2}\n").unwrap();
    let deploy_as = |answer_to_wait: (u16, &'static str), phase: &'static str, changed: bool| {
        // An earlier rollout failed, which must not fail this deploy.
        let deployed = AtomicBool::new(false);
        peer(move |request, response| {
            match (request.method.as_str(), request.path.split('?').next().unwrap_or_default()) {
                ("PUT", "/v1/apps/shop") => {
                    assert_eq!(request.json()["spec"]["services"]["web"]["replicas"], 2);
                    deployed.store(true, Ordering::SeqCst);
                    response.json(json!({ "app": "shop", "generation": 1, "copies": 3, "changed": changed }));
                }
                ("GET", "/v1/apps/shop") => {
                    let services = json!({ "web": { "image": "host", "replicas": 2 } });
                    response.json(json!({ "app": "shop", "generation": 1, "spec": { "services": services } }));
                }
                ("GET", "/v1/apps/shop/rollout") => {
                    let (to, phase) = if deployed.load(Ordering::SeqCst) { ("2", phase) } else { ("1", "failed") };
                    response.json(json!({ "rollouts": [{
                    "service": "web", "phase": phase, "updated": 1, "total": 2, "failed": 1, "back": false,
                    "from": "0", "to": to, "reason": "1 of 2 tasks failed",
                }] }));
                }
                (_, "/v1/apps/shop/wait") if answer_to_wait.0 == 200 => response.json(json!({ "tasks": [] })),
                (_, "/v1/apps/shop/wait") => response.refuse(answer_to_wait.0, answer_to_wait.1, "no"),
                (_, "/v1/tasks") => {
                    let waits = json!({ "task": "shop.web.1", "service": "web", "reason": "no room", "machine": null });
                    response.json(json!({ "tasks": [row("pending", waits)] }));
                }
                (_, "/v1/apps/shop/history") => response.json(empty_history()),
                _ => unknown_route(response),
            }
        })
    };
    let deploy = |answer_to_wait: (u16, &'static str)| deploy_as(answer_to_wait, "done", true);
    let line = format!("deploy --timeout 300ms -f {}", file.display());
    let (_dir, runs) = deploy((200, ""));
    let (code, out, err) = invoke(&runs, &line);
    assert_eq!((code, out.as_str()), (0, ""));
    assert!(err.starts_with("shop accepted; stored on 3 peers\n") && err.contains("shop is running after"), "{err}");
    let (_dir, late) = deploy((504, "timed_out"));
    let (code, _, err) = invoke(&late, &line);
    assert_eq!(code, 6);
    assert!(err.contains("shop.web.1 is pending: no room") && err.contains("web 0/2"), "{err}");
    // Deploying the same file again reports the same failed rollout.
    for changed in [true, false] {
        let (_dir, stopped) = deploy_as((200, ""), "failed", changed);
        let (code, _, err) = invoke(&stopped, &line);
        assert_eq!(code, 1);
        assert!(err.contains("rollout of shop.web stopped with 1 of 2 tasks updated: 1 of 2 tasks failed"), "{err}");
    }
    let (_dir, never) = deploy((422, "unplaceable"));
    assert_eq!(invoke(&never, &line).0, 7);
    let (_dir, left) = deploy((504, "timed_out"));
    assert_eq!(invoke(&left, &format!("{line} --detach")).0, 0);
    std::fs::write(&file, "services:\n  web:\n    imgae: host\n").unwrap();
    let (code, _, err) = invoke(&left, &line);
    assert_eq!(code, 4);
    assert!(err.contains("shop.yaml:3:5: services.web.imgae: unknown key"), "{err}");
    assert_eq!(invoke(&left, "deploy -f /nowhere.yaml").0, 3);
}

#[test]
fn a_late_refusal_removes_the_volumes_that_the_deploy_has_created() {
    let (dir, peer) = peer(|request, response| {
        let volume = json!({
            "name": "shop/a", "id": "0a", "machine": "m1", "state": "here", "services": [],
            "made_at": "2026-01-01T00:00:00Z",
        });
        match (request.method.as_str(), request.path.as_str()) {
            ("GET", "/v1/volumes") => response.json(json!({ "volumes": [] })),
            ("POST", "/v1/apps/shop/check") => response.json(json!({})),
            ("POST", "/v1/apps/shop/volumes") => response.json(json!({ "machines": { "shop/a": "m1" } })),
            ("POST", "/v1/volumes") | ("DELETE", "/v1/volumes/0a") => response.json(volume),
            ("PUT", "/v1/apps/shop") => response.refuse(400, "invalid", "the port is taken"),
            _ => response.refuse(404, "not_found", "?"),
        }
    });
    let file = dir.path().join("compose.yaml");
    std::fs::write(&file, "name: shop\nservices: {web: {image: host, volumes: ['a:/a', 'b:/b']}}\nvolumes: {a: , b: }")
        .unwrap();
    let (code, _, err) = invoke(&peer, &format!("deploy --detach -f {}", file.display()));
    assert!(code == 4 && err.contains("removed the new volume shop/a again"), "{err}");
}

#[test]
fn a_long_wait_names_its_tasks() {
    let (_dir, peer) = peer(|request, response| match request.path.split('?').next().unwrap() {
        "/v1/apps/job" => {
            let services = json!({ "run": { "image": "host", "replicas": 1 } });
            response.json(json!({ "app": "job", "generation": 1, "spec": { "services": services } }));
        }
        "/v1/tasks" => response.json(json!({ "tasks": [row("pending", json!({ "reason": "no room" }))] })),
        "/v1/apps/job/wait" => std::thread::sleep(std::time::Duration::from_secs(60)),
        _ => response.refuse(404, "not_found", "?"),
    });
    let mut child = rialto(&peer.socket, "wait job").stderr(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stderr.take().unwrap()).read_line(&mut line).unwrap();
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(line, "waiting for job: job.run.1 is pending (no room)\n");
}

#[test]
fn an_image_is_packed_and_sent() {
    let (dir, peer) = peer(|request, response| {
        let path = request.path.clone();
        let bytes = request.body.len();
        assert_eq!(path, "/v1/images?fallback=web");
        response
            .json(json!({ "name": "web", "digest": "sha256:0123456789abcdef", "bytes": bytes, "machines": ["m1"] }));
    });
    let layout = dir.path().join("Web");
    std::fs::create_dir_all(layout.join("blobs/sha256")).unwrap();
    assert_eq!(invoke(&peer, &format!("image import {}", layout.display())).0, 4, "no layout yet");
    for (name, text) in [("oci-layout", "{}"), ("index.json", "{}"), ("blobs/sha256/00", "blob")] {
        std::fs::write(layout.join(name), text).unwrap();
    }
    let (code, _, err) = invoke(&peer, &format!("image import {}", layout.display()));
    assert_eq!(code, 0, "{err}");
    assert!(err.starts_with("imported web"));
    let request = peer.requests();
    let mut archive = tar::Archive::new(&request.last().unwrap().body[..]);
    let mut names = Vec::new();
    for entry in archive.entries().unwrap() {
        let mut entry = entry.unwrap();
        let mut text = String::new();
        entry.read_to_string(&mut text).unwrap();
        names.push((entry.path().unwrap().display().to_string(), text));
    }
    assert!(names.contains(&("blobs/sha256/00".into(), "blob".into())), "{names:?}");
    assert_eq!(invoke(&peer, "image import /nowhere").0, 3);
}

#[test]
fn image_commands_report_progress() {
    let row = json!({ "name": "r.example/web", "digest": "sha256:0123456789abcdef", "bytes": 5, "machines": ["m1"] });
    let layer = |state: &str| json!({"layer": {"digest": "sha256:aa", "bytes": 5, "bytes_total": 5, "state": state}});
    let lines = [layer("fetching"), layer("fetching"), layer("ready"), json!({"pulled": row})];
    let tell = |response: Responder, lines: &[Value]| {
        let mut stream = response.lines();
        lines.iter().for_each(|line| stream.line(line));
        stream.end();
    };
    let (_dir, peer) = peer(move |request, response| match (request.method.as_str(), request.path.as_str()) {
        ("POST", "/v1/images/r.example%2Fweb/pull") => tell(response, &lines),
        ("POST", "/v1/images/none/pull") => {
            tell(response, &[json!({"failed": {"code": "not_found", "message": "no machine has the image"}})]);
        }
        ("DELETE", "/v1/images/web?force=true") => {
            response.json(json!({"machines": [{"machine": "m1", "images": ["web"], "bytes": 1 << 20}]}));
        }
        ("POST", "/v1/blobs/gc?unused_ms=604800000") => {
            response.json(json!({"machines": [{"machine": "m1", "images": [], "bytes": 0},
                {"machine": "m2", "images": [], "bytes": 0, "error": "no connection"}]}));
        }
        ("GET", "/v1/dependents?kind=image&name=web") => response.json(json!({"dependents": [{"name": "shop.web"}]})),
        other => panic!("{other:?}"),
    });
    let (code, out, err) = invoke(&peer, "image pull r.example/web");
    assert_eq!((code, out.as_str()), (0, ""), "{err}");
    assert_eq!(err, "aa: fetching (5 B)\naa: ready (5 B)\npulled r.example/web: 5 B, 0123456789ab\n");
    let (code, out, _) = invoke(&peer, "-o json image pull r.example/web");
    assert!(code == 0 && out.contains("sha256:0123456789abcdef"), "{out}");
    let (code, _, err) = invoke(&peer, "image pull none");
    assert!(code == 3 && err.contains("no machine has the image"), "{err}");
    let (code, _, err) = invoke(&peer, "image rm --force web");
    assert!(code == 0 && err.contains("m1: removed web, freed 1 MiB"), "{err}");
    assert!(err.starts_with("warning: image web is in use by shop.web\n"), "{err}");
    let (code, _, err) = invoke(&peer, "image gc --unused 7d");
    assert!(code == 1 && err.contains("m2: no connection"), "{err}");
}

#[test]
fn a_closed_stdout_is_not_a_failure() {
    let (_dir, peer) = peer(|_, response| {
        let rows: Vec<Value> = (0..5000).map(|_| row("running", json!({}))).collect();
        response.json(json!({ "tasks": rows }));
    });
    for line in ["ps", "ps -o json"] {
        let mut child = rialto(&peer.socket, line).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        drop(child.stdout.take());
        let ended = child.wait_with_output().unwrap();
        assert_eq!((ended.status.code(), ended.stderr.len()), (Some(0), 0), "{line}");
    }
}

#[test]
fn stop_and_rm_do_not_prompt_without_a_terminal() {
    let (_dir, peer) =
        peer(|request, response| match (request.method.as_str(), request.path.split('?').next().unwrap()) {
            ("POST", "/v1/apps/shop/scale") | ("DELETE", "/v1/apps/shop") => {
                response.json(json!({ "app": "shop", "generation": 1, "copies": 3, "changed": true }));
            }
            (_, "/v1/apps/shop/wait") => response.json(json!({ "tasks": [] })),
            (_, "/v1/apps/shop") => {
                let services = json!({ "web": { "image": "host", "replicas": 3 } });
                response.json(json!({ "app": "shop", "generation": 1, "spec": { "services": services } }));
            }
            _ => response.refuse(404, "not_found", "?"),
        });
    assert_eq!(invoke(&peer, "stop shop"), (0, String::new(), "stopped shop\n".into()));
    assert_eq!(invoke(&peer, "rm shop"), (0, String::new(), "removed shop\n".into()));

    let (code, _, err) = invoke(&peer, "scale shop.web=3 shop=1");
    let is_id = |id: &str| id.len() == 32 && id.chars().all(|digit| digit.is_ascii_hexdigit());
    let names_change = |line: &str| line.strip_prefix("change ").is_some_and(is_id);
    let lines: Vec<&str> = err.lines().map(|line| if names_change(line) { "change ID" } else { line }).collect();
    assert_eq!((code, lines), (0, vec!["shop.web: 3 replicas", "change ID", "shop: 1 replica", "change ID"]));

    let (code, _, err) = invoke(&peer, "stop shop.web.2");
    assert_eq!(code, 4);
    assert!(err.contains("rialto scale shop.web=2"), "{err}");
}

#[test]
fn a_revision_of_an_earlier_generation_can_be_named() {
    let (_dir, peer) = peer(|request, response| match request.path.as_str() {
        "/v1/apps/shop/history?all=true" => {
            let row = |revision: &str, generation: u32| {
                json!({
                    "revision": revision, "at": "2026-01-01T00:00:00.000Z", "author": "admin", "machine": "m1",
                    "summary": "deploy", "generation": generation,
                })
            };
            let revisions = [row("1a", 1), row("2b", 2)];
            response.json(json!({ "app": "shop", "generation": 2, "revisions": revisions, "conflicts": [] }));
        }
        "/v1/apps/shop/history/1a" => {
            let db =
                json!({ "service": "db", "change": "removed", "fields": [], "starts": 0, "restarts": 0, "stops": 1 });
            response.json(json!({ "rollback": { "app": "shop", "is_new": false, "services": [db], "notes": [] } }));
        }
        "/v1/apps/shop/rollback" => {
            assert_eq!(request.json()["to"], "1a");
            response.json(json!({ "app": "shop", "generation": 2, "copies": 3, "changed": true }));
        }
        _ => response.refuse(404, "not_found", "?"),
    });
    let printed = "\
shop
└─ - db: removed; 1 task stops
warning: the rollback stops shop.db
rolled shop back to revision 1a
";
    let (code, out, err) = invoke(&peer, "rollback shop --to 1a");
    let (before_id, id) = err.rsplit_once("change ").unwrap();
    assert_eq!((code, out.as_str(), before_id, id.trim().len()), (0, "", printed, 32));
}

/// Writing the whole spec would overwrite concurrent changes.
#[test]
fn restart_does_not_rewrite_the_app() {
    let (_dir, peer) = peer(|request, response| match request.path.split('?').next().unwrap() {
        "/v1/apps/shop/restart" => {
            response.json(json!({ "app": "shop", "generation": 1, "copies": 3, "changed": true }));
        }
        "/v1/apps/shop/rollout" => response.json(json!({ "rollouts": [] })),
        "/v1/tasks" => response.json(json!({ "tasks": [] })),
        "/v1/apps/shop" => {
            let services = json!({ "web": { "image": "host", "replicas": 3 } });
            response.json(json!({ "app": "shop", "generation": 1, "spec": { "services": services } }));
        }
        _ => response.refuse(404, "not_found", "?"),
    });
    assert_eq!(invoke(&peer, "restart -d shop.web").0, 0);
    let changes: Vec<String> =
        peer.requests().iter().filter(|request| request.method != "GET").map(|request| request.path.clone()).collect();
    assert!(
        matches!(&changes[..], [one] if one.starts_with("/v1/apps/shop/restart?") && one.ends_with("&service=web")),
        "{changes:?}"
    );
}

#[test]
fn restart_ignores_the_rollouts_of_other_services() {
    let restarted = AtomicBool::new(false);
    let (_dir, peer) = peer(move |request, response| match request.path.split('?').next().unwrap() {
        "/v1/apps/shop/restart" => {
            restarted.store(true, Ordering::SeqCst);
            response.json(json!({ "app": "shop", "generation": 1, "copies": 3, "changed": true }));
        }
        "/v1/apps/shop/rollout" => {
            let phase = if restarted.load(Ordering::SeqCst) { "failed" } else { "going" };
            response.json(json!({ "rollouts": [{
                "service": "db", "phase": phase, "updated": 1, "total": 2, "failed": 1, "back": false,
                "from": "0", "to": "1", "reason": null,
            }] }));
        }
        "/v1/apps/shop/wait" if request.path.contains("service=web") => response.json(json!({ "tasks": [] })),
        "/v1/tasks" => response.json(json!({ "tasks": [] })),
        "/v1/apps/shop" => {
            let service = json!({ "image": "host", "replicas": 2 });
            let services = json!({ "web": service, "db": service });
            response.json(json!({ "app": "shop", "generation": 1, "spec": { "services": services } }));
        }
        "/v1/apps/shop/history" => response.json(empty_history()),
        path if path.starts_with("/v1/changes/") => unknown_route(response),
        _ => response.refuse(504, "timed_out", "it has not come to that yet"),
    });
    let (code, _, err) = invoke(&peer, "restart --timeout 300ms shop.web");
    assert_eq!(code, 0, "{err}");
    assert!(err.contains("shop.web is running after"), "{err}");
}

#[test]
fn waiting_for_a_failed_task_fails() {
    for (end, code) in [
        (row("failed", json!({ "reason": "no such image" })), 1),
        (row("exited", json!({ "exit_code": 0 })), 0),
        (row("running", json!({})), 0),
    ] {
        let (_dir, peer) = peer(move |request, response| match request.path.split('?').next().unwrap() {
            "/v1/apps/job" => {
                let services = json!({ "run": { "image": "host", "replicas": 1 } });
                response.json(json!({ "app": "job", "generation": 1, "spec": { "services": services } }));
            }
            _ => response.json(end.clone()),
        });
        assert_eq!(invoke(&peer, "wait --until running job.run.1").0, code);
    }
}

#[test]
fn version_works_without_a_peer() {
    let dir = tempfile::tempdir().unwrap();
    let output = rialto(&dir.path().join("missing"), "version").output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.contains(env!("CARGO_PKG_VERSION")) && text.contains("no peer is reachable"), "{text}");
}

#[test]
fn advise_scores_a_trace_without_a_peer() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("good"), format!("7,memory{}", ",20".repeat(600))).unwrap();
    std::fs::write(dir.path().join("bad"), "7,memory,x").unwrap();
    let score = |flags: &str| {
        rialto(&dir.path().join("none"), &format!("advise {flags}")).current_dir(dir.path()).output().unwrap()
    };
    let scores: Value = serde_json::from_slice(&score("--trace good -o json").stdout).unwrap();
    assert!(scores["memory"]["slack"].as_f64().unwrap() > 0.0 && scores["memory"]["overrun"] == 0.0, "{scores}");
    for (flags, code) in [("--trace bad", 4), ("--trace missing", 3), ("--trace good --patch", 2)] {
        assert_eq!(score(flags).status.code(), Some(code), "{flags}");
    }
}

#[test]
fn explain_foresee_and_rebalance_map_errors_to_exit_codes() {
    let (_dir, peer) = peer(|request, response| match request.path.as_str() {
        "/v1/explain/shop.web" => response.json(json!({
            "app": "shop", "generation": 1, "steward": "m2", "told_by": "m1", "by_steward": false, "services": [],
            "remarks": ["m2, which looks after shop, cannot be asked"],
        })),
        "/v1/ledger" => response.json(json!({})),
        "/v1/rebalance" if request.method == "GET" => {
            let even = json!({ "fullest_permille": 10, "emptiest_permille": 10, "stranded_gpu_milli": 0 });
            response.json(json!({ "before": even, "after": even, "moves": [], "begun": false }));
        }
        _ => response.refuse(404, "not_found", "?"),
    });
    let (code, out, err) = invoke(&peer, "explain shop.web");
    assert_eq!((code, err.as_str()), (0, "m2, which looks after shop, cannot be asked\n"));
    assert_eq!(out, "shop: steward m2 looks after it; reported by m1 from its own ledger\n");
    assert_eq!(invoke(&peer, "explain nosuch").0, 3);
    let (code, out, err) = invoke(&peer, "foresee --lose m1");
    assert_eq!((code, out.as_str()), (1, ""));
    assert!(err.contains("not a ledger snapshot"), "{err}");
    assert_eq!(invoke(&peer, "foresee --deploy /no/such/file").0, 3);
    assert_eq!(invoke(&peer, "foresee --add 1 --add 2 --like m1").0, 2);
    let (code, out, err) = invoke(&peer, "rebalance --dry-run");
    assert_eq!((code, out.as_str(), err.as_str()), (0, "", "no move would gain more than a restart costs\n"));
    assert_eq!(invoke(&peer, "rebalance").0, 3, "it is a POST");
}

#[test]
fn every_timeout_holds_while_the_peer_waits_for_its_disk() {
    let (dir, peer) = peer(|request, mut response| match request.path.as_str() {
        "/v1/healthz" => {
            response.whole(503, &json!({ "code": "internal", "message": "the disk of m1 is full", "where": "disk" }));
        }
        _ => std::thread::sleep(std::time::Duration::from_secs(60)),
    });
    let file = dir.path().join("compose.yaml");
    std::fs::write(&file, "name: shop\nservices: {web: {image: host}}").unwrap();
    let deploy = format!("deploy -f {}", file.display());
    let commands = [(&*deploy, 6), ("restart shop", 6), ("stop shop", 6), ("wait shop", 6), ("run host true", 125)];
    let began = std::time::Instant::now();
    std::thread::scope(|scope| {
        for (command, exit) in commands {
            let peer = &peer;
            scope.spawn(move || {
                let (code, _, err) = invoke(peer, &command.replacen(' ', " --timeout 1s ", 1));
                assert!(code == exit && err.contains("the disk of m1 is full") && err.contains("timed out"), "{err}");
            });
        }
    });
    assert!(began.elapsed().as_secs() < 20, "a request's own timeout is 30 s");
}

#[test]
fn an_incomplete_backup_does_not_replace_the_file() {
    let is_complete = std::sync::Arc::new(AtomicBool::new(false));
    let sends_all = is_complete.clone();
    let (dir, peer) = peer(move |request, mut response| {
        assert_eq!(request.json()["passphrase"], "hush");
        let body = if sends_all.load(Ordering::Relaxed) { "complete" } else { "comp" };
        response.raw(&format!("HTTP/1.1 200 OK\r\nrialto-backup: {{\"apps\":2}}\r\ncontent-length: 8\r\n\r\n{body}"));
    });
    let file = dir.path().join("cluster.backup");
    std::fs::write(&file, "earlier").unwrap();
    let line = format!("backup {}", file.display());
    assert_eq!(invoke(&peer, &line).0, 2, "there is neither a passphrase nor a terminal");
    for (code, contents) in [(1, "earlier"), (0, "complete")] {
        let output = rialto(&peer.socket, &line).env("RIALTO_BACKUP_PASSPHRASE", "hush").output().unwrap();
        assert_eq!((output.status.code(), &*std::fs::read_to_string(&file).unwrap()), (Some(code), contents));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2, "only the socket and the backup");
        is_complete.store(true, Ordering::Relaxed);
    }
}

#[test]
fn contexts_are_stored_and_selected_by_precedence() {
    let (home, peer) = peer(|_, response| response.json(json!({ "tasks": [] })));
    let socket = peer.socket.to_str().unwrap();
    let run = |line: &str, variables: &[(&str, &str)]| {
        let mut command = rialto(&peer.socket, line);
        command.env_remove("RIALTO_SOCKET").env("HOME", home.path()).envs(variables.iter().copied());
        let output = command.output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    // The contexts have no server, so a command that selects one fails.
    let mut context = rialto_client::Context::default();
    (context.addresses, context.token) = (vec!["https://127.0.0.1:1".into()], "hush".into());
    let text = context.connect_string();
    for (line, code) in [
        (format!("context add one {text}"), 0),
        (format!("context add one {text}"), 4),
        (format!("context add default {text}"), 2),
        (format!("context add two {}", &text[..text.len() - 4]), 4),
        ("context use two".into(), 3),
        ("context use one".into(), 0),
        (format!("--context one ps --socket {socket}"), 2),
        ("--context two ps".into(), 3),
    ] {
        assert_eq!(run(&line, &[]).0, code, "{line}");
    }
    let file = home.path().join(".config/rialto/contexts.json");
    let stored = json!({ "version": 1, "current": "one", "contexts": { "one": {
        "addresses": ["https://127.0.0.1:1"], "peers": [], "root": null, "server_name": null, "token": "hush",
    } } });
    assert_eq!(serde_json::from_slice::<Value>(&std::fs::read(&file).unwrap()).unwrap(), stored);
    assert!(!run("context ls -o json", &[]).1.contains("hush"));

    let (by_socket, by_context) = (("RIALTO_SOCKET", socket), ("RIALTO_CONTEXT", "one"));
    for (line, variables, is_local) in [
        ("ps".to_owned(), vec![], false),
        ("ps".into(), vec![by_socket], true),
        ("ps".into(), vec![by_socket, by_context], false),
        ("ps --context one".into(), vec![by_socket], false),
        ("ps --context default".into(), vec![by_socket, by_context], true),
        (format!("ps --socket {socket}"), vec![by_context], true),
    ] {
        assert_eq!(run(&line, &variables).0 == 0, is_local, "{line} {variables:?}");
    }
    assert!(run("context rm one", &[]).1.contains("local peer"));
    std::fs::write(&file, r#"{"version": 2}"#).unwrap();
    assert!(run(&format!("context add one {text}"), &[]).1.contains("unknown version 2"));
}

/// A peer with the namespaces `default` and `team`. It also lists `gone` until a request names that namespace.
fn peer_with_namespaces() -> (tempfile::TempDir, program::fake::Peer) {
    let is_gone = AtomicBool::new(false);
    peer(move |request, response| {
        let (path, namespace) = request.path.split_once("?namespace=").unwrap_or((&request.path, "default"));
        let at = "2026-01-01T00:00:00.940Z";
        match path {
            "/v1/version" => response.json(json!({ "version": "1", "protocol": 4 })),
            "/v1/namespaces" => {
                let gone = (!is_gone.load(Ordering::SeqCst)).then_some("gone");
                let names = ["default", "team"].into_iter().chain(gone);
                response.json(json!({ "namespaces": Vec::from_iter(names.map(|name| json!({ "name": name }))) }));
            }
            _ if namespace == "gone" => {
                is_gone.store(true, Ordering::SeqCst);
                response.refuse(404, "not_found", "namespace gone not found");
            }
            "/v1/secrets" => {
                let secret = json!({ "name": format!("{namespace}-key"), "set_at": at, "services": ["blog/db"] });
                response.json(json!({ "secrets": [secret] }));
            }
            "/v1/volumes" => response.json(json!({ "volumes": [{
                "name": "blog/db", "id": "0a", "machine": "m1", "state": "here", "services": ["blog/db"], "made_at": at,
            }] })),
            _ => response.refuse(404, "not_found", "no such route"),
        }
    })
}

#[test]
fn a_list_of_all_namespaces_names_the_namespace_of_each_row() {
    let (_dir, peer) = peer_with_namespaces();
    let expected = "\
NAMESPACE  NAME         SET                   SERVICES
default    default-key  2026-01-01T00:00:00Z  blog.db
team       team-key     2026-01-01T00:00:00Z  blog.db
";
    assert_eq!(invoke(&peer, "secret ls -A"), (0, expected.into(), String::new()));
    let secrets: Value = serde_json::from_str(&invoke(&peer, "secret ls -A -o json").1).unwrap();
    let of_team = json!({ "namespace": "team", "name": "team-key", "set_at": "2026-01-01T00:00:00.940Z", "services": ["blog/db"] });
    assert_eq!(secrets[1], of_team);
    assert_eq!(invoke(&peer, "framework ls -A").0, 3, "a missing route is not an empty list");
}

#[test]
fn a_list_of_one_namespace_does_not_name_it() {
    let (_dir, peer) = peer_with_namespaces();
    let expected = "NAME     MACHINE  STATE      SERVICES\nblog/db  m1       available  blog.db\n";
    assert_eq!(invoke(&peer, "volume ls").1, expected);
    let volumes: Value = serde_json::from_str(&invoke(&peer, "volume ls -o json").1).unwrap();
    assert_eq!((volumes[0].get("namespace"), &volumes[0]["services"]), (None, &json!(["blog/db"])));
}
