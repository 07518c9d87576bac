//! A project from its plain Compose file on: `check --patch --write`, the deploys that read or lack the patch, and
//! their advice. The fake peer only stores what it gets.

mod program;

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use program::fake::{Peer, Request, Responder};
use serde_json::{Value, json};
use tempfile::TempDir;

const PATCH: &str = "compose.rialto.yaml";
const PLAIN: &str = "name: shop
services:
  web: {image: host, command: x, ports: ['8000:8000'], volumes: ['data:/data']}
  queue: {image: host, command: x}
volumes: {data: {}}
";
const WRITE: &str = "check --patch --write --host shop.test --backup-to s3:https://s3.test/a";

#[derive(Default)]
struct Stored {
    spec: Option<Value>,
    revisions: Vec<Value>,
    secrets: Vec<Value>,
}

impl Stored {
    fn answer(&mut self, request: &Request, response: Responder) {
        let path = request.path.split('?').next().unwrap_or_default();
        let body = match (request.method.as_str(), path) {
            ("GET", "/v1/apps/shop") if self.spec.is_some() => {
                json!({"app": "shop", "generation": 1, "spec": self.spec})
            }
            ("PUT", "/v1/apps/shop") => {
                let body = request.json();
                self.spec = Some(body["spec"].clone());
                self.revisions.push(json!({
                    "revision": body["change"], "generation": 1, "at": "2026-01-01T00:00:00Z", "machine": "m1",
                    "author": "ada", "summary": "deploy",
                }));
                json!({"app": "shop", "generation": 1, "copies": 3, "changed": true})
            }
            ("GET", "/v1/apps/shop/history") => {
                json!({"app": "shop", "generation": 1, "revisions": self.revisions, "conflicts": []})
            }
            ("GET", "/v1/secrets") => json!({"secrets": self.secrets}),
            ("PUT", _) if path.ends_with("rialto-backup") => {
                self.secrets = vec![json!({"name": "shop/rialto-backup", "set_at": "", "services": []})];
                json!({"name": "shop/rialto-backup", "changed": true, "copies": 3})
            }
            ("POST", _) if path.starts_with("/v1/files/") => json!({"copies": 3, "failures": []}),
            ("GET", "/v1/volumes") => json!({"volumes": []}),
            ("GET", "/v1/version") => json!({"protocol": 6}),
            _ => return program::unknown_route(response),
        };
        response.json(body);
    }
}

struct Project {
    dir: TempDir,
    peer: (TempDir, Peer),
    stored: Arc<Mutex<Stored>>,
}

impl Project {
    fn of(compose: &str) -> Self {
        let stored = Arc::<Mutex<Stored>>::default();
        let shared = stored.clone();
        let peer = program::peer(move |request, response| shared.lock().unwrap().answer(request, response));
        let project = Self { dir: tempfile::tempdir().unwrap(), peer, stored };
        project.write("compose.yaml", compose);
        project
    }

    /// A project that is deployed with its patch.
    fn protected() -> Self {
        let project = Self::of(PLAIN);
        project.ok(WRITE);
        project.ok("deploy -d");
        project
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    fn remove(&self, name: &str) {
        fs::remove_file(self.path(name)).unwrap();
    }

    /// The exit code and stderr.
    fn run_into(&self, line: &str, stdout: Stdio) -> (i32, String) {
        let mut command = program::rialto(&self.peer.1.socket, line);
        let output = command.current_dir(&self.dir).env("HOME", self.dir.path()).stdout(stdout).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    }

    fn run(&self, line: &str) -> (i32, String) {
        self.run_into(line, Stdio::null())
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let (code, said) = self.run(line);
        assert_eq!(code, 0, "{line}: {said}");
        said
    }

    fn deployed(&self) -> Value {
        self.stored.lock().unwrap().spec.clone().unwrap()
    }
}

#[test]
fn one_command_writes_the_patch_and_hides_a_new_password() {
    let project = Project::of(PLAIN);
    project.write(".gitignore", "*.pyc");
    let said = project.ok(WRITE);
    for part in ["only at 127.0.0.1", "add AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY", "no_health_check"] {
        assert!(said.contains(part), "{part}: {said}");
    }

    let password = project.read("backup.env");
    assert_eq!(password.trim().strip_prefix("RESTIC_PASSWORD=").unwrap().len(), 32);
    assert_eq!(fs::metadata(project.path("backup.env")).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(project.read(".gitignore"), "*.pyc\n**/backup.env\n");
    assert_eq!(project.read(".dockerignore"), "\n**/backup.env\n");
    assert!(!project.read(PATCH).contains("RESTIC_PASSWORD"), "a colleague must not be told to make another");

    let files = || ["backup.env", ".gitignore", ".dockerignore"].map(|name| project.read(name));
    let first = files();
    assert!(project.ok("deploy -d").contains("also read compose.rialto.yaml"));
    let deployed = project.deployed();
    project.ok("check --patch --write");
    project.ok("deploy -d");
    assert_eq!((files(), project.deployed()), (first, deployed));
    assert!(!project.path("compose.rialto.yaml.old").exists());
}

#[test]
fn a_patch_that_is_named_is_read_once() {
    let project = Project::of(PLAIN);
    // Each reading of the file reports the variable.
    project.write(PATCH, "services: {web: {user: a$NOBODY}}");
    for (variables, line) in [
        ("", "plan --offline"),
        ("", "plan --offline -f compose.yaml -f ./compose.rialto.yaml"),
        ("COMPOSE_FILE=compose.yaml:compose.rialto.yaml", "plan --offline"),
    ] {
        project.write(".env", variables);
        let said = project.ok(line);
        assert_eq!(said.matches("compose.rialto.yaml:1:").count(), 1, "{variables} {line}: {said}");
    }
    project.write(".env", "COMPOSE_FILE=compose.yaml");
    assert!(project.ok("plan --offline").contains("compose.rialto.yaml is not read"));
    assert!(project.ok("config").contains("compose.rialto.yaml is not read"));
}

#[test]
fn a_forgotten_patch_stops_a_script() {
    let project = Project::protected();
    let protected = project.deployed();
    let assert_refused = |line: &str| {
        let (code, said) = project.run(line);
        assert_eq!((code, &project.deployed()), (4, &protected), "{line}: {said}");
        for part in
            ["mirror of shop/data", "backups of shop/data", "route for shop.test", "drills", "--drop-protection"]
        {
            assert!(said.contains(part), "{line}: {said}");
        }
    };
    assert_refused("deploy -d -f compose.yaml");
    assert_refused("deploy -d --yes -f compose.yaml web");
    project.write(PATCH, "");
    assert_refused("deploy -d");
    project.remove(PATCH);
    assert_refused("deploy -d");

    assert!(project.ok("plan").contains("REMOVES protection"));
    assert!(!project.ok("deploy -d queue").contains("REMOVES"), "the other services keep their settings");
    assert!(project.ok("deploy -d --drop-protection").contains("REMOVES protection"));
    assert_ne!(project.deployed(), protected);
}

#[test]
fn a_removed_machine_does_not_hide_a_forgotten_patch() {
    let project = Project::protected();
    let protected = project.deployed();
    project.remove(PATCH);

    // It was removed before the app's first deploy.
    let (_dir, removed) = program::peer(|request, response| {
        if request.method == "GET" && !request.is("GET", "/v1/healthz") {
            Stored::default().answer(request, response);
        } else {
            response.refuse(503, "busy", "machine m1 was removed from the cluster, and accepts no changes");
        }
    });
    let api = format!("--api {},{}", program::url_of(&removed), program::url_of(&project.peer.1));

    assert!(project.ok(&format!("{api} plan")).contains("REMOVES protection"));
    let (code, said) = project.run(&format!("{api} deploy -d"));
    assert_eq!((code, project.deployed()), (4, protected), "{said}");
}

#[test]
fn a_failed_check_of_the_disk_does_not_move_a_deploy() {
    let project = Project::of(PLAIN);
    let (stored, checks) = (project.stored.clone(), AtomicUsize::new(0));
    let (_dir, slow) = program::peer(move |request, response| {
        if request.is("GET", "/v1/healthz") {
            // The first check is that of the deploy's start. Later ones get no response.
            if checks.fetch_add(1, Ordering::Relaxed) == 0 {
                response.json(json!({"status": "ok"}));
            }
            return;
        }

        // The second failure shows that the client has dealt with the first.
        let end = Instant::now() + Duration::from_secs(20);
        while request.is("GET", "/v1/apps/shop") && checks.load(Ordering::Relaxed) < 3 && Instant::now() < end {
            thread::sleep(Duration::from_millis(20));
        }
        stored.lock().unwrap().answer(request, response);
    });

    project.ok(&format!("--api {},{} deploy -d", program::url_of(&slow), program::url_of(&project.peer.1)));
    assert!(project.peer.1.requests().is_empty(), "{:?}", project.peer.1.requests());
}

#[test]
fn a_patch_of_mirrors_is_missed_too_but_an_own_edit_only_warns() {
    let project = Project::of(PLAIN);
    project.ok("check --patch --write");
    assert!(!project.path("backup.env").exists());
    project.ok("deploy -d");
    project.remove(PATCH);
    assert_eq!(project.run("deploy -d").0, 4);

    project.write("compose.yaml", &PLAIN.replace("data: {}", "data: {x-rialto: {copies: 2}}"));
    assert!(!project.ok("deploy -d").contains("REMOVES"), "the mirror has only moved to another file");
    project.write("compose.yaml", PLAIN);
    assert!(project.ok("deploy -d").contains("REMOVES protection from shop:\n  - the mirror of shop/data"));
}

#[test]
fn an_edit_of_the_patch_only_warns() {
    for line in ["deploy -d", "deploy -d --yes -f compose.yaml -f compose.rialto.yaml"] {
        let project = Project::protected();
        project.write(PATCH, "volumes: {data: {x-rialto: {copies: 2}}}");
        let said = project.ok(line);
        assert!(said.contains("REMOVES protection") && said.contains("the backups of shop/data"), "{line}: {said}");
    }
}

#[test]
fn a_redirected_patch_repeats_the_deployed_one() {
    let project = Project::protected();
    let protected = project.deployed();
    let (code, said) = project.run_into("check --patch", File::create(project.path(PATCH)).unwrap().into());
    assert!(code == 0 && !said.contains("RESTIC_PASSWORD"), "{said}");
    project.ok("deploy -d");
    assert_eq!(project.deployed(), protected);
}

#[test]
fn a_restored_patch_keeps_the_schedule_of_the_backups() {
    let project = Project::protected();
    let secret = "        secret: rialto-backup\n";
    project.write(PATCH, &project.read(PATCH).replace(secret, &format!("{secret}        schedule: '7 * * * *'\n")));
    project.ok("deploy -d");
    let hourly = project.deployed();
    assert!(hourly.to_string().contains("7 * * * *"), "{hourly}");

    project.remove(PATCH);
    project.ok("check --patch --write");
    project.ok("deploy -d");
    assert_eq!(project.deployed(), hourly);
}

#[test]
fn a_new_checkout_gets_no_new_password_and_deploys_with_the_stored_one() {
    let project = Project::protected();
    let protected = project.deployed();
    project.remove("backup.env");
    project.remove(PATCH);
    assert!(project.ok(WRITE).contains("gets no new password"));
    project.ok("deploy -d");
    assert_eq!(project.deployed(), protected);

    // The backups of a lost cluster are still at their target.
    *project.stored.lock().unwrap() = Stored::default();
    assert!(project.ok(WRITE).contains("gets no new password"));
    assert!(!project.path("backup.env").exists());
    assert_eq!(project.run("deploy -d").0, 3);
}

#[test]
fn the_users_entries_survive_a_new_patch() {
    let project = Project::of(PLAIN);
    project.write("backup.env", "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b");
    assert!(!project.ok(WRITE).contains("before the deploy"));
    assert!(project.read("backup.env").starts_with("AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\nRESTIC_PASSWORD="));

    let edited =
        project.read(PATCH).replace("copies: 2", "copies: 3").replace("  \"web\":\n", "  web:\n    user: '5'\n");
    project.write(PATCH, &edited);
    assert!(project.ok("check --patch --write").contains("does not repeat web.user;"));
    assert_eq!(project.read("compose.rialto.yaml.old"), edited);
    assert!(project.read(PATCH).contains("copies: 3"));
}

#[test]
fn the_settings_of_an_inactive_profile_are_not_dropped_unnoticed() {
    let admin = "  admin: {image: host, command: x, profiles: [tools]}\nvolumes:";
    let project = Project::of(&PLAIN.replace("\nvolumes:", &format!("\n{admin}")));
    let earlier = "services: {admin: {mem_reservation: 64m}}";
    project.write(PATCH, earlier);

    let said = project.ok("check --patch --write");
    assert!(said.contains("does not repeat admin."), "{said}");
    assert_eq!(project.read("compose.rialto.yaml.old"), earlier);
}

#[test]
fn a_request_that_cannot_be_met_writes_nothing() {
    let project = Project::of(PLAIN);
    for (flags, code) in [
        ("--host absent=shop.test --backup-to /nas", 4),
        ("--backup-to sftp:u@nas:/a --backup-key absent", 3),
        ("--backup-to sftp:u@nas:/a --backup-key compose.yaml", 4),
        ("--backup-to /nas --backup-key compose.yaml", 2),
        ("--offline", 2),
        ("-f -", 2),
    ] {
        let (real, said) = project.run(&format!("check --patch --write {flags}"));
        assert_eq!((real, fs::read_dir(&project.dir).unwrap().count()), (code, 1), "{flags}: {said}");
    }
}

#[test]
fn a_backup_server_must_be_known() {
    if !rialto_test_support::require_program("ssh-keygen") {
        return;
    }
    let project = Project::of(PLAIN);
    let mut generate = Command::new("ssh-keygen");
    assert!(
        generate.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(project.path("key")).status().unwrap().success()
    );
    let line = "check --patch --write --backup-to sftp:u@nas:/a --backup-key key";
    let (code, said) = project.run(line);
    assert!(code == 4 && said.contains("has no key of nas") && !project.path("backup.env").exists(), "{said}");

    let public = project.read("key.pub");
    fs::create_dir(project.path(".ssh")).unwrap();
    project.write(".ssh/known_hosts", &format!("other {public}nas {public}"));
    project.ok(line);
    let expected =
        format!("SSH_PRIVATE_KEY='{}'\nSSH_KNOWN_HOSTS='nas {}'\n", project.read("key").trim(), public.trim());
    assert!(project.read("backup.env").ends_with(&expected));
}

#[test]
fn a_deploy_gives_its_advice_once() {
    let file = |more: &str| PLAIN.replace("queue: {", &format!("queue: {{{more}"));
    let advice = ["singleton: strict", "has only one copy", "./conf ships with the app", "ignored"];
    let first = "volumes: ['./conf:/conf:ro'], blkio_config: {weight: 10}, ";
    let project = Project::of(&file(first));
    project.write("conf", "a");
    let said = project.ok("deploy -d");
    assert!(advice.iter().all(|part| said.contains(part)), "{said}");

    // The warning moves to another line.
    project.write("compose.yaml", &format!("# shop\n{}", file(&format!("user: '5', {first}"))));
    let said = project.ok("deploy -d");
    assert!(!said.contains("note") && !said.contains("warning"), "{said}");

    let (_, said) = project.run_into("plan", File::create(project.path("plan")).unwrap().into());
    let planned = said + &project.read("plan");
    assert!(advice.iter().all(|part| planned.contains(part)), "{planned}");

    // What is new, or concerns this very deploy, always shows.
    project.write("conf", "b");
    project.write("compose.yaml", &file(&format!("user: a$NOBODY, cpu_shares: 5, {first}")));
    let said = project.ok("deploy -d");
    assert!(["./conf has changed", "NOBODY", "cpu_shares"].iter().all(|part| said.contains(part)), "{said}");
    let said = project.ok("deploy -d");
    assert!(said.contains("NOBODY") && !said.contains("cpu_shares") && !said.contains("note"), "{said}");
}
