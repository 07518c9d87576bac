//! The app `notes`, whose revision and file have both changed since its backup.

use anyhow::{Result, ensure};
use rialto_chaos::netns::{Lab, Machine};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{NAMESPACE, Project, create_namespace, run};
use crate::cluster::{retry, wait_for};
use crate::features::LEAP_DAY;
use crate::features::shared::RESTIC;
use crate::http::{elements, get, text};
use crate::user::{self, SLEEPER};

const TASK: &str = "notes.main.1";
/// The value of the app's own secret, which its backup holds.
const SECRET: &str = "the key of the notes";

/// The ID of the backup, and the time of the drill that has passed.
#[derive(Debug, Serialize, Deserialize)]
pub struct Saved {
    backup: String,
    drilled_at: String,
}

impl Saved {
    pub(super) fn create(lab: &Lab) -> Result<Self> {
        let machine = lab.machine(0);
        let drilled_at = deploy_and_drill(lab)?;
        let backup = retry("a backup of the app", || run(machine, &["backups", "create", "--app", "notes"]))?;

        deploy(lab, &app("latest", true))?;
        write(machine, "latest")?;

        Ok(Self { backup: backup.stdout.trim().into(), drilled_at })
    }

    /// Checks that the app has its latest state, and that the peer knows of the drill.
    pub(super) fn check(&self, machine: &Machine) -> Result<()> {
        wait_for(machine, "/v1/status", |status| status["drills"][0]["restored_at"].is_string())?;
        expect(machine, "latest")
    }

    /// Drills the backup with the recorded command, restores it, and reads the result in a task.
    pub(super) fn check_drill_and_restore(&self, machine: &Machine) -> Result<()> {
        let recorded = last_drill(machine)?;
        ensure!(recorded["restored_at"] == self.drilled_at, "the recorded drill is forgotten: {recorded}");

        run(machine, &["app", "drill", "notes", "--from", &self.backup])?;
        wait_for(machine, "/v1/status", |status| status["drills"][0]["restored_at"] != self.drilled_at)?;

        // The drill keeps the app's turn until its test app is gone.
        retry("the restore", || run(machine, &["app", "restore", "notes", "--yes", "--from", &self.backup]))?;
        expect(machine, "saved")
    }

    /// Restores the app in a cluster that has never had it, so that everything comes from the repositories.
    pub fn check_restore_elsewhere(&self, machine: &Machine) -> Result<()> {
        create_namespace(machine)?;

        let path = format!("/v1/apps/notes/backups?namespace={NAMESPACE}&target={RESTIC}&secret=restic");
        let listed = get(machine, &path)?;
        let is_complete = |row: &Value| row["id"] == self.backup && elements(&row["missing"]).is_empty();
        ensure!(elements(&listed["backups"]).iter().any(is_complete), "{listed}");

        let place = ["--target", RESTIC, "--secret", "restic"];
        run(machine, &[&["app", "restore", "notes", "--yes", "--from", &self.backup], &place[..]].concat())?;
        expect(machine, "saved")
    }
}

/// Deploys the app with the state that a backup saves. Returns the time of its first scheduled drill, once that has passed.
pub(crate) fn deploy_and_drill(lab: &Lab) -> Result<String> {
    let machine = lab.machine(0);

    // The first backup and the first drill start by themselves, so the file must exist before they are enabled.
    deploy(lab, &app("saved", false))?;
    write(machine, "saved")?;
    deploy(lab, &app("saved", true))?;

    retry("the first drill", || {
        let drill = last_drill(machine)?;
        ensure!(drill["restored_at"].is_string() && drill["running_on"].is_null(), "{drill}");
        Ok(text(&drill["restored_at"]).into())
    })
}

fn last_drill(machine: &Machine) -> Result<Value> {
    Ok(get(machine, "/v1/status")?["drills"][0].clone())
}

fn app(version: &str, is_protected: bool) -> String {
    let drill = format!("drill: {{schedule: '{LEAP_DAY}', command: [grep, -x, saved, /data/page], timeout: 80s}}");
    let backup = format!("backup: {{to: {RESTIC}, secret: restic, schedule: '{LEAP_DAY}'}}");
    let [drill, backup] = [drill, backup].map(|key| if is_protected { key } else { String::new() });

    // Without a health check, a drill would wait for three seconds.
    format!(
        "services:
  main: {{
    {SLEEPER}, environment: {{VERSION: {version}}}, volumes: ['pages:/data'], secrets: [key],
    healthcheck: {{test: [CMD, 'true'], interval: 1m, start_period: 1m, start_interval: 200ms}},
    x-rialto: {{{drill}}}
    }}
volumes:
  pages: {{x-rialto: {{{backup}}}}}
secrets: {{key: {{file: key}}, restic: {{external: true}}}}
"
    )
}

fn deploy(lab: &Lab, yaml: &str) -> Result<()> {
    let project = Project(lab.folder().join("notes"));
    project.write("key", SECRET)?;
    project.deploy(lab.machine(0), yaml)?;

    Ok(())
}

fn write(machine: &Machine, version: &str) -> Result<()> {
    user::expect_output(machine, NAMESPACE, TASK, &format!("echo {version} >/data/page && sync /data/page /data"), "")
}

/// Checks the revision, the volume and the secret of the running task.
fn expect(machine: &Machine, version: &str) -> Result<()> {
    let script = "echo $VERSION; cat /data/page /run/secrets/key";
    user::expect_output(machine, NAMESPACE, TASK, script, &format!("{version}\n{version}\n{SECRET}"))
}
