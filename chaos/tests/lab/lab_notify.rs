//! Notifications on real peers, with a real webhook receiver and a real mail server.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Instant;

use rialto_chaos::netns::{Lab, Machine, until};
use rialto_operations::notify::{NotifyMessage, NotifyRow, NotifyState};
use serde_json::Value;

use crate::{TIMEOUT, app_file, cluster_of, in_namespace};

/// The receivers, on a machine that runs no peer.
pub struct Receiver {
    process: Child,
    output: PathBuf,
}

impl Receiver {
    pub fn start(lab: &Lab, machine: usize) -> Self {
        let (machine, output) = (lab.machine(machine), lab.folder().join("received"));
        let mut command = machine.inside("/usr/bin/python3");
        command.args(["-c", include_str!("../../../node/notify/src/receiver.py"), &machine.address().to_string()]);
        let process = command.stdin(Stdio::piped()).stdout(File::create(&output).unwrap()).spawn().unwrap();
        Self { process, output }
    }

    /// The ports, and then each request and mail.
    fn lines(&self) -> Vec<Value> {
        fs::read_to_string(&self.output).unwrap().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// The webhook's address at the receiver's machine, once it listens.
    pub fn url(&self, machine: &Machine) -> String {
        let listens = || self.lines().first().cloned().ok_or_else(|| "no ports".to_string());
        format!("http://{}:{}", machine.address(), until("the receivers listen", TIMEOUT, listens).unwrap().0["http"])
    }

    /// The number of `GET` requests for a path.
    pub fn gets(&self, path: &str) -> usize {
        self.lines().iter().filter(|line| line["get"] == path).count()
    }

    pub fn messages(&self) -> Vec<NotifyMessage> {
        self.lines().iter().filter_map(|line| serde_json::from_str(line["body"].as_str()?).ok()).collect()
    }

    /// The states of the webhook's events about a machine, and the number of mails about it.
    fn about(&self, machine: &str) -> (Vec<NotifyState>, usize) {
        let (lines, about) = (self.lines(), format!("machine {machine} is"));
        let bodies = |key: &'static str| {
            lines.iter().filter(move |line| !line[key].is_null()).filter_map(|line| line["body"].as_str())
        };
        let events = bodies("path").flat_map(|body| serde_json::from_str::<NotifyMessage>(body).unwrap().events);
        let states = events.filter(|event| event.kind == "machine_down" && event.subject == machine);
        (states.map(|event| event.state).collect(), bodies("to").filter(|body| body.contains(&about)).count())
    }

    fn wait(&self, machine: &str, states: &[NotifyState]) {
        let began = Instant::now();
        let arrived = || match self.about(machine) {
            (events, mails) if events == states && mails == states.len() => Ok(()),
            _ => Err(format!("{:?}", self.lines())),
        };
        until("both targets get the message once", 3 * TIMEOUT, arrived).unwrap();
        println!("{:?} arrived after {:.1?}", states.last(), began.elapsed());
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        let _ = self.process.wait();
    }
}

#[test]
fn the_death_of_the_sender_and_its_return_reach_a_webhook_and_a_mailbox_once() {
    if !Path::new("/usr/lib/python3/dist-packages/aiosmtpd").exists() {
        return rialto_test_support::skip("aiosmtpd is not installed; run scripts/setup");
    }
    let Some(mut lab) = cluster_of(5, 6) else { return };
    let (receiver, address, first) = (Receiver::start(&lab, 5), lab.machine(5).address(), lab.machine(0));
    let listens = || receiver.lines().first().cloned().ok_or_else(|| "no ports".to_string());
    let (ports, _) = until("the receivers listen", TIMEOUT, listens).unwrap();
    let webhook = format!("http://{address}:{}/hidden-key", ports["http"]);
    let smtp = format!("smtp+plain://{address}:{}", ports["smtp+plain"]);
    first.done(&["notify", "add", "hook", "--cluster", "--webhook", &webhook]).unwrap();
    let addresses = ["--from", "rialto@example.com", "--to", "ops@example.com"];
    first.done(&[&["notify", "add", "mail", "--cluster", "--smtp", smtp.as_str()], &addresses[..]].concat()).unwrap();
    first.done(&["notify", "test"]).unwrap();
    assert_eq!(receiver.lines().len(), 3);

    first.done(&["namespace", "create", "team"]).unwrap();
    let of_machine = format!("http://{}", lab.machine(1).address());
    let refused = in_namespace(first, "team", &["notify", "add", "hook", "--webhook", &of_machine]);
    assert!(refused.code == 4 && refused.stderr.contains("network=machines"), "{refused:?}");
    let token = first.done(&["token", "create", "--user", "ada", "--namespace", "team", "--role", "admin"]).unwrap();
    let as_ada = |arguments: &[&str]| {
        first.cli_command(arguments).env("RIALTO_API_TOKEN", token.stdout.trim()).output().unwrap()
    };
    assert_eq!(as_ada(&["notify", "ls", "-o", "json"]).stdout.trim_ascii(), b"[]");
    assert_eq!(as_ada(&["notify", "rm", "hook", "--cluster"]).status.code(), Some(4));

    let rows: Vec<NotifyRow> = first.json(&["notify", "ls"]).unwrap();
    let sender = rows[0].sender.clone().unwrap();
    let index = lab.index_of(&sender).unwrap();
    // The machine must not take the only copy of a target with it.
    for machine in &lab.machines()[..5] {
        crate::wait_for_output("the targets spread", machine, &["notify", "ls"], |ls| ls.stdout.contains("mail"));
    }
    lab.die(index).unwrap();
    receiver.wait(&sender, &[NotifyState::Firing]);
    lab.revive(index).unwrap();
    receiver.wait(&sender, &[NotifyState::Firing, NotifyState::Resolved]);

    for machine in &lab.machines()[..5] {
        let shown = ["notify", "secret"].map(|command| machine.done(&[command, "ls", "-o", "json"]).unwrap().stdout);
        assert!(!(shown.concat() + &machine.log()).contains("hidden-key") && shown[1].trim() == "[]", "{shown:?}");
    }
}

#[test]
fn each_recipient_that_exists_gets_a_mail_once() {
    if !Path::new("/usr/lib/python3/dist-packages/aiosmtpd").exists() {
        return rialto_test_support::skip("aiosmtpd is not installed; run scripts/setup");
    }
    let Some(lab) = cluster_of(1, 2) else { return };
    let receiver = Receiver::start(&lab, 1);
    let first = lab.machine(0);
    let listens = || receiver.lines().first().cloned().ok_or_else(|| "no ports".to_string());
    let (ports, _) = until("the receivers listen", TIMEOUT, listens).unwrap();
    let smtp = format!("smtp+plain://{}:{}", lab.machine(1).address(), ports["smtp+plain"]);
    let add = format!(
        "notify add mail --smtp {smtp} --helo out.test --from rialto@a.test \
         --to grey@a.test --to gone@a.test --to ada@a.test"
    );
    first.done(&add.split(' ').collect::<Vec<_>>()).unwrap();
    let file = app_file(&lab, "job", "services: {job: {image: host, command: ['false'], restart: 'no'}}");
    first.done(&["deploy", "--app", "job", "--detach", "-f", &file.to_string_lossy()]).unwrap();

    let both = || Some(receiver.lines().split_off(1)).filter(|mails| mails.len() >= 2).ok_or_else(String::new);
    let (mails, _) = until("both mails arrive", 3 * TIMEOUT, both).unwrap();
    let envelopes: Vec<String> = mails.iter().map(|mail| format!("{} {}", mail["helo"], mail["to"])).collect();
    assert_eq!(envelopes, [r#""out.test" ["ada@a.test"]"#, r#""out.test" ["grey@a.test"]"#]);
    let rows: Vec<NotifyRow> = first.json(&["notify", "ls"]).unwrap();
    assert!(rows[0].waiting == 0 && rows[0].error.as_ref().unwrap().contains("gone@a.test"), "{rows:?}");
    let tested = first.cli(&["notify", "test", "mail"]).unwrap();
    assert!(tested.code != 0 && tested.stderr.contains("except gone@a.test"), "{tested:?}");
}

#[test]
fn a_site_that_answers_only_errors_is_a_finding_while_the_heartbeat_goes_on() {
    if !Path::new("/usr/lib/python3/dist-packages/aiosmtpd").exists() {
        return rialto_test_support::skip("aiosmtpd is not installed; run scripts/setup");
    }
    let Some(lab) = cluster_of(1, 2) else { return };
    let receiver = Receiver::start(&lab, 1);
    let first = lab.machine(0);
    let url = format!("{}/hidden-key", receiver.url(lab.machine(1)));
    first.done(&["notify", "add", "pulse", "--cluster", "--heartbeat", &url, "--interval", "5s"]).unwrap();
    // The server answers every request with the status 501.
    let web = "image: host, stop_grace_period: 0s, x-rialto: {routes: [{host: a.test, port: 8000}]}, command: [python3, -c, \
               \"import http.server as h; h.HTTPServer(('', 8000), h.BaseHTTPRequestHandler).serve_forever()\"]";
    let file = app_file(&lab, "shop", &format!("services: {{web: {{{web}}}}}"));
    first.set_up(&["deploy", "--app", "shop", "-f", &file.to_string_lossy()]).unwrap();

    let text = "the route a.test of shop.web answers with errors";
    let warns = || {
        let to_peer = format!("::{}", first.address());
        lab.machine(1)
            .inside("curl")
            .args(["-km5", "--noproxy", "*", "--connect-to", &to_peer, "https://a.test"])
            .output()
            .unwrap();
        std::thread::sleep(std::time::Duration::from_millis(500));
        Some(first.status().unwrap().warnings.concat()).filter(|all| all.contains(text)).ok_or_else(String::new)
    };
    until("the warning", 3 * TIMEOUT, warns).unwrap();
    let checked = first.cli(&["check", "shop"]).unwrap();
    assert!(checked.code == 1 && checked.stdout.contains(text), "{checked:?}");
    assert_eq!(first.cli(&["check", "absent"]).unwrap().code, 3);
    assert!(
        first
            .metrics()
            .unwrap()
            .keys()
            .any(|name| name.starts_with("rialto_findings") && name.contains("route_errors"))
    );
    until("two heartbeats", TIMEOUT, || (receiver.gets("/hidden-key") >= 2).then_some(()).ok_or_else(String::new))
        .unwrap();
    let audit = first.done(&["audit"]).unwrap().stdout;
    assert!(
        audit.contains("heartbeat_ms=5000") && audit.contains("web added") && !audit.contains("hidden-key"),
        "{audit}"
    );
}
