//! Keeps a deploy from removing an app's mirrors, backups or drills unnoticed.
//!
//! Every such deploy warns. A script that removes them from its own files keeps working. If the patch is missing, the
//! loss is probably an accident, and nobody may read the warning, so the deploy needs a person's answer or a flag.

use rialto_operations::findings::{Loss, PatchOptions};
use rialto_protocol::model::AppSpec;

use super::file::{LoadedApp, PatchFile};
use super::selection::Selection;
use crate::exit::{Exit, Failure};
use crate::output::{one_line, report};

/// The protection that a deploy would remove.
pub struct Removal {
    /// One indented line for each kind.
    lines: String,
    lacks_patch: bool,
}

impl Removal {
    /// `None` if the deploy removes nothing. The local paths of `loaded` must be resolved, because they become volumes.
    pub fn of(loaded: &LoadedApp, selected: &Selection, deployed: Option<&AppSpec>) -> Option<Self> {
        let mut spec = loaded.spec.clone();
        selected.keep_others(&mut spec);
        let loss = Loss::of(&loaded.app, deployed?, &spec);

        let lines: String = loss.phrases().iter().map(|phrase| format!("\n  - {}", one_line(phrase))).collect();
        // An earlier release left no mark in a patch that has only mirrors.
        let is_left_out = matches!(loaded.patch, PatchFile::Skipped | PatchFile::Empty);
        // A patch that was read is not forgotten, whatever the user has taken out of it.
        let lacks_patch = is_left_out || (loss.lacks_patch && !loaded.patch.is_read());
        (!lines.is_empty()).then_some(Self { lines, lacks_patch })
    }

    /// Fails if the removal needs the user's consent.
    pub fn refuse_accident(&self, app: &str) -> Result<(), Failure> {
        if !self.lacks_patch {
            return Ok(());
        }
        let file = PatchOptions::FILE;
        let message = format!(
            "{app} has settings from {file} that these files lack, so nothing was changed. The deploy would remove:{}",
            self.lines
        );
        Err(Failure::new(Exit::Refused, message).hint(format!(
            "deploy with {file}, which `rialto check --patch --write` restores; or confirm with --drop-protection"
        )))
    }

    pub fn warn(&self, app: &str) {
        report(format!("warning: this deploy REMOVES protection from {app}:{}", self.lines));
        if self.lacks_patch {
            report(format!("  these files lack the settings from {}", PatchOptions::FILE));
        }
    }
}
