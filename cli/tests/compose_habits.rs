//! Tests of the habits from Compose against a fake peer: short and several names, `config`, and piped input.

mod program;

use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use program::fake::{Peer, Request, Responder};
use program::{peer, rialto, row};
use rialto_protocol::api::session::Frame;
use serde_json::{Value, json};

const FILE: &str = "name: shop\nservices: {web: {image: host}, worker: {image: host}, migrate: {image: host}}";

/// The directory of the app `shop`, and a peer.
struct Project {
    dir: tempfile::TempDir,
    peer: Peer,
}

impl Project {
    /// `handle` gets the requests that are not about the definition of an app.
    fn new(handle: impl Fn(&Request, Responder) + Send + Sync + 'static) -> Self {
        let (dir, peer) = peer(move |request, response| {
            let services = json!({ "web": { "image": "host" }, "worker": { "image": "host" } });
            match request.path.split(['/', '?']).skip(2).collect::<Vec<_>>()[..] {
                ["apps", "shop"] => {
                    response.json(json!({ "app": "shop", "generation": 1, "spec": { "services": services } }))
                }
                ["apps", _] | ["frameworks", ..] => response.refuse(404, "not_found", "no such app"),
                _ => handle(request, response),
            }
        });
        fs::write(dir.path().join("compose.yaml"), FILE).unwrap();
        Self { dir, peer }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = rialto(&self.peer.socket, line);
        command.current_dir(self.dir.path());
        command
    }

    fn run(&self, line: &str) -> (i32, String, String) {
        self.feed(line, Stdio::null())
    }

    fn feed(&self, line: &str, stdin: impl Into<Stdio>) -> (i32, String, String) {
        let output = self.command(line).stdin(stdin).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
    }
}

fn task(name: &str, state: &str, exit_code: Option<i32>) -> Value {
    let parts: Vec<&str> = name.split('.').collect();
    row(state, json!({ "task": name, "app": parts[0], "service": parts[1], "slot": parts[2], "exit_code": exit_code }))
}

/// Answers `GET /v1/tasks` with the rows of the requested app and service.
fn list(request: &Request, response: Responder, mut rows: Vec<Value>) {
    for (key, wanted) in request.path.split(['?', '&']).filter_map(|pair| pair.split_once('=')) {
        rows.retain(|row| key == "all" || row[key] == wanted);
    }
    response.json(json!({ "tasks": rows, "system": ["git-1.git.1"] }));
}

fn first_column(table: &str) -> Vec<&str> {
    table.lines().skip(1).filter_map(|line| line.split(' ').next()).collect()
}

#[test]
fn ps_shows_what_runs_in_the_project_and_json_has_everything() {
    let project = Project::new(|request, response| {
        if request.is("GET", "/v1/apps") {
            return response.json(json!({ "apps": [] }));
        }
        let rows = vec![
            task("blog.web.1", "running", None),
            task("git-1.git.1", "running", None),
            task("shop.migrate.1", "exited", Some(0)),
            task("shop.web.1", "running", None),
            task("shop.web.1", "stopped", Some(143)),
            task("shop.worker.1", "exited", Some(1)),
        ];
        list(request, response, rows);
    });

    let (code, table, notes) = project.run("ps");
    assert_eq!((code, first_column(&table)), (0, vec!["shop.web.1", "shop.worker.1"]));
    assert_eq!(notes, "add -A for the apps other than shop\nadd --all for 3 more finished or system tasks\n");
    assert_eq!(first_column(&project.run("ps --all").1).len(), 5);
    assert_eq!(first_column(&project.run("ps migrate web web.1").1), ["shop.migrate.1", "shop.web.1"]);
    assert_eq!(project.run("ps web wbe").0, 3);

    let (_, json, notes) = project.run("ps -o json");
    assert_eq!((serde_json::from_str::<Vec<Value>>(&json).unwrap().len(), notes.as_str()), (6, ""));

    // A list works without its project.
    for (file, note) in [("services: [", "listing all apps"), (&FILE.replace("shop", "new"), "new is not deployed")] {
        fs::write(project.path("compose.yaml"), file).unwrap();
        let (code, table, notes) = project.run("ps");
        assert!(code == 0 && table.contains("blog.web.1") && notes.contains(note), "{table}{notes}");
    }
}

#[test]
fn ps_shows_a_job_that_failed_long_ago() {
    let project = Project::new(|request, response| {
        if request.is("GET", "/v1/apps") {
            let failed = json!({ "app": "shop", "service": "report", "task": "shop.report.r0000001", "reason": "" });
            return response.json(json!({ "apps": [], "failed_runs": [failed] }));
        }
        let mut rows = vec![task("shop.web.1", "running", None)];
        rows.extend(request.path.contains("all=true").then(|| task("shop.report.r0000001", "exited", Some(1))));
        list(request, response, rows);
    });
    assert_eq!(first_column(&project.run("ps").1), ["shop.web.1", "shop.report.r0000001"]);
    assert_eq!(first_column(&project.run("ps web").1), ["shop.web.1"]);
}

#[test]
fn the_logs_of_several_services_are_merged_by_time() {
    let project = Project::new(|request, response| {
        if request.is("GET", "/v1/tasks") {
            return list(
                request,
                response,
                vec![task("shop.web.1", "running", None), task("shop.worker.1", "running", None)],
            );
        }
        let name = request.path.split(['/', '?']).nth(3).unwrap();
        if !name.starts_with("shop") || (name == "shop.web" && request.path.contains("previous")) {
            return response.refuse(404, "not_found", "no such log");
        }
        let mut lines = response.lines();
        for (task, at, data) in [("shop.web.1", 1, "MQo="), ("shop.web.1", 3, "Mwo="), ("shop.worker.1", 2, "Mgo=")] {
            if task.starts_with(name) {
                lines.line(&json!({ "output": { "task": task, "stream": "stdout", "at": at, "data": data } }));
            }
        }
        lines.end();
    });

    for line in ["logs", "logs web worker", "logs -f worker web", "logs --all web worker", "logs web shop web"] {
        let (code, out, err) = project.run(line);
        let words: Vec<&str> = out.split_whitespace().collect();
        assert_eq!(
            (code, words.join(" ").as_str()),
            (0, "shop.web.1 | 1 shop.worker.1 | 2 shop.web.1 | 3"),
            "{line}: {err}"
        );
    }
    assert_eq!(project.run("logs --previous web worker").1, "shop.worker.1 | 2\n");
    for line in ["logs web wbe", "logs shop shop.wbe", "logs --previous web"] {
        let (code, out, _) = project.run(line);
        assert_eq!((code, out.as_str()), (3, ""), "{line}");
    }

    fs::remove_file(project.path("compose.yaml")).unwrap();
    assert_eq!(project.run("logs").0, 2);
}

#[test]
fn restart_checks_every_name_first_and_fails_if_one_restart_does() {
    let project = Project::new(|request, response| match request.method.as_str() {
        "POST" if request.path.contains("service=worker") => response.refuse(400, "invalid", "its rollout is paused"),
        "POST" => response.json(json!({ "app": "shop", "generation": 1, "changed": true, "copies": 1 })),
        _ => list(request, response, vec![task("shop.worker.1", "pending", None)]),
    });
    let changes = || project.peer.requests().iter().filter(|request| request.method == "POST").count();

    for (line, code) in
        [("restart web wbe", 3), ("restart web migrate", 3), ("restart web worker.7", 3), ("restart web worker.1", 4)]
    {
        assert_eq!((project.run(line).0, changes()), (code, 0), "{line}");
    }

    let (code, _, err) = project.run("restart -d worker web");
    assert!(code == 4 && err.contains("of shop.worker has not succeeded; that of shop.web stands"), "{err}");

    let json = |line: &str| serde_json::from_str::<Value>(&project.run(line).1).unwrap();
    assert_eq!(json("restart -d -o json web")["app"], "shop");
    assert_eq!(json("restart -d -o json web shop.web").as_array().unwrap().len(), 1);
}

#[test]
fn exec_passes_input_only_on_request_and_warns_of_the_rest() {
    // The command prints the opening frame.
    let project = Project::new(|_, response| {
        let mut session = response.session();
        let mut head = [0; 5];
        session.read_exact(&mut head).unwrap();
        let mut open = vec![0; u32::from_le_bytes(head[1..].try_into().unwrap()) as usize];
        session.read_exact(&mut open).unwrap();
        session.write_all(&[Frame::Output(open).encode(), Frame::Ended(0).encode()].concat()).unwrap();
        let _ = session.read_to_end(&mut Vec::new());
    });
    let pipe = |text: &str| {
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(text.as_bytes()).unwrap();
        (reader, writer)
    };

    // A loop that reads the same file or pipe keeps its input.
    let mut file = File::open(project.path("compose.yaml")).unwrap();
    let (mut lines, _) = pipe("next\n");
    for stdin in [Stdio::from(file.try_clone().unwrap()), lines.try_clone().unwrap().into()] {
        let (code, open, err) = project.feed("exec shop.web.1 psql", stdin);
        assert!(code == 0 && open.contains(r#""input":false"#) && err.contains("add -i"), "{open} {err}");
    }
    let mut unread = String::new();
    lines.read_to_string(&mut unread).unwrap();
    assert_eq!((file.stream_position().unwrap(), unread.as_str()), (0, "next\n"));

    // SSH leaves an idle pipe on stdin.
    let (idle, _writer) = pipe("");
    assert_eq!(project.feed("exec shop.web.1 psql", idle).2, "");
    assert_eq!(project.run("exec shop.web.1 psql").2, "");

    let (_, open, err) = project.feed("exec -T shop.web.1 psql", file);
    assert!(open.contains(r#""terminal":null,"input":true"#) && err.is_empty(), "{open} {err}");
}

#[test]
fn run_warns_of_unread_input_and_suggests_a_service() {
    let project = Project::new(|request, response| match request.method.as_str() {
        "POST" => {
            let image = &request.json()["spec"]["services"]["run"]["image"];
            response.refuse(422, "unplaceable", &format!("no machine has the image {image}"));
        }
        _ => response.refuse(404, "not_found", "no such image"),
    });
    for (line, suggests) in [("run web ls", true), ("run -T shop.web ls", true), ("run nginx ls", false)] {
        let (code, _, err) = project.run(line);
        assert_eq!((code, err.contains("rialto run --service")), (125, suggests), "{line}: {err}");
    }

    for (line, warning) in
        [("run a", Some("add -i")), ("run -di a", Some("--detach")), ("run -i a", None), ("run -T a", None)]
    {
        let (_, _, err) = project.feed(line, File::open(project.path("compose.yaml")).unwrap());
        assert!(warning.map_or(!err.contains("stdin"), |text| err.contains(text)), "{line}: {err}");
    }
}

#[test]
fn config_prints_a_file_with_the_same_plan_and_asks_no_peer() {
    let project = Project::new(|_, response| response.refuse(500, "internal", "unexpected"));
    let more = "services: {web: {user: '${WHO}', secrets: [key]}}\nsecrets: {key: {file: key.txt}}";
    for (name, text) in [("compose.override.yaml", more), (".env", "WHO=ada"), ("key.txt", "hunter2")] {
        fs::write(project.path(name), text).unwrap();
    }

    let plan = project.run("plan --offline -o json --app other");
    for line in ["config --app other", "config --app other -o json"] {
        let (code, merged, _) = project.run(line);
        assert!(code == 0 && merged.contains("ada") && !merged.contains("hunter2"), "{merged}");
        fs::write(project.path("whole.yaml"), merged).unwrap();
        assert_eq!(project.run("plan --offline -o json -f whole.yaml"), plan);
    }
    assert!(project.peer.requests().is_empty());

    fs::write(project.path("compose.yaml"), "services: {web: {imgae: a}}").unwrap();
    let (code, merged, _) = project.run("config");
    assert_eq!((code, merged.as_str()), (4, ""));
}
