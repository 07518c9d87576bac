//! Drills, which prove that an app's backups restore: their settings, the mark of their copies, and their results.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::container::VALUE_BYTES_MAX;
use super::protection::schedule_fault;
use super::setting::Topic;
use super::{AppSpec, ServiceSpec};
use crate::base::ids::PeerId;

/// The longest time that a drill may wait for its copy, in ms.
pub const TIMEOUT_MS_MAX: u64 = 86_400_000;

/// `x-rialto.drill` of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct DrillPolicy {
    /// A cron expression in UTC for the drills of the whole app. Without it, drills run only on request.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub schedule: String,
    /// A command that runs in the copy of this service once the app is healthy. It must succeed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// A command that runs in the copy of this service, and reads the dump of its volume from its input.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub load: Vec<String>,
    /// How long the copy may take to become healthy, and `command` to end, in ms. The default is 5 minutes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

impl DrillPolicy {
    /// Validates the settings of a service. Returns the key in an app file and an error message.
    pub fn fault(&self, service: &ServiceSpec) -> Option<(&'static str, String)> {
        if let Some(message) =
            Some(&self.schedule).filter(|cron| !cron.is_empty()).and_then(|cron| schedule_fault(cron))
        {
            return Some(("schedule", message));
        }
        for (key, words) in [("command", &self.command), ("load", &self.load)] {
            if let Some(message) = command_fault(words) {
                return Some((key, message));
            }
            if !words.is_empty() && service.looks_like_job() {
                return Some((key, "a drill can run a command only in a service that keeps running".into()));
            }
        }
        let is_out_of_range = self.timeout_ms.is_some_and(|ms| !(1..=TIMEOUT_MS_MAX).contains(&ms));
        is_out_of_range.then(|| ("timeout", "the timeout must be above 0 and at most a day".into()))
    }
}

/// Returns an error message if the words of a command are invalid. No words stand for no command.
pub fn command_fault(words: &[String]) -> Option<String> {
    let is_long = words.iter().map(|word| word.len() + 1).sum::<usize>() > VALUE_BYTES_MAX;
    let is_unnamed = words.first().is_some_and(String::is_empty);
    (is_long || is_unnamed || words.iter().any(|word| word.contains('\0')))
        .then(|| format!("the command must name a program, and have at most {VALUE_BYTES_MAX} bytes and no NUL"))
}

/// Marks the services of the copy that a drill runs. The cluster removes such an app with its volumes and secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DrillMark {
    /// The original app.
    pub app: String,
    /// The peer that runs the drill.
    pub peer: PeerId,
}

impl DrillMark {
    pub fn new(app: &str, peer: PeerId) -> Self {
        Self { app: app.into(), peer }
    }
}

impl AppSpec {
    /// The mark of an app that is the copy of a drill.
    pub fn drill_mark(&self) -> Option<&DrillMark> {
        self.services.values().find_map(|service| service.container.options().drill.as_ref())
    }

    /// The settings of drills, each with its service.
    pub fn drill_policies(&self) -> impl Iterator<Item = (&String, &DrillPolicy)> {
        self.services.iter().filter_map(|(name, service)| Some((name, service.options().drill.as_ref()?)))
    }

    /// The cron expressions of the app's drills.
    pub fn drill_schedules(&self) -> impl Iterator<Item = &str> {
        self.drill_policies().map(|(_, policy)| policy.schedule.as_str()).filter(|cron| !cron.is_empty())
    }
}

/// One machine's report of its drills of an app, whose name it has. Times are in ms since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DrillReport {
    /// That of the app, so that a later app of the same name learns nothing from the report.
    pub generation: u32,
    /// The start of the drill that has not ended.
    pub running_since: Option<u64>,
    /// The start of the last drill that passed, and the time until its copy was healthy, in ms.
    pub passed: Option<(u64, u64)>,
    /// The start of the last drill that failed, and the reason.
    pub failed: Option<(u64, String)>,
    /// The drill that began last. Peers before protocol 6 do not report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub latest: Option<DrillRun>,
}

/// One drill. Its start identifies it among those of its machine and its app.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
#[doc(hidden)]
pub struct DrillRun {
    pub started_at: u64,
    pub asked_by: String,
    /// A hash of the backups, the revision and the commands that it tests.
    pub subject: String,
    /// `None` while it runs, and if its peer stopped.
    pub ended_at: Option<u64>,
}

impl DrillReport {
    /// The result of the drill that began at this time: how long it took in ms, or its error. `None` if it still runs,
    /// was cancelled, or is no longer recorded.
    #[doc(hidden)]
    pub fn result_of(&self, started_at: u64) -> Option<Result<u64, String>> {
        match (&self.passed, &self.failed) {
            (Some((at, took_ms)), _) if *at == started_at => Some(Ok(*took_ms)),
            (_, Some((at, error))) if *at == started_at => Some(Err(error.clone())),
            _ => None,
        }
    }
}

impl Topic for DrillReport {
    const NAME: &'static str = "drill";
    const MAX: usize = 1_024;
}
