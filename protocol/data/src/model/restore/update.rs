//! The changes that one peer makes to the record of a restore.

use std::collections::BTreeSet;

use super::{PastRestore, Release, Restore, RestoreEnd, Stage, VolumeRestore, Withdrawal};
use crate::base::ids::VolumeId;
use crate::model::outcome::ChangeState;

/// The number of notes that a record keeps.
pub(super) const NOTES_MAX: usize = 16;
/// The number of characters that it keeps of a note or an error.
const TEXT_CHARS_MAX: usize = 600;
/// The number of earlier restores that it keeps.
const EARLIER_MAX: usize = 8;

/// One step of a restore that has happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreUpdate {
    /// The app's tasks have ended.
    Stopped,
    /// An attempt to replace the volume whose turn it is begins. It must be durable before the data changes.
    Attempt {
        volume: String,
        /// The volume that has the name now, and its snapshots of restores.
        present: Option<VolumeId>,
        snapshots: BTreeSet<String>,
        /// The snapshot in which an interrupted attempt has left the earlier data.
        kept: Option<String>,
    },
    Replaced {
        volume: String,
        kept: Option<String>,
    },
    /// A user or a failed step asks the restore to go back.
    Withdraw(Withdrawal),
    /// The volume whose turn it is will not be completed.
    Abort {
        volume: String,
        failure: Option<Withdrawal>,
        /// Whether the volume is known to have its earlier data.
        is_unchanged: bool,
    },
    /// The snapshot from which a volume is about to get its earlier data.
    Returning {
        volume: String,
        kept: String,
    },
    Returned {
        volume: String,
    },
    Release(Release),
    /// The result of the change that has started the app.
    End(RestoreEnd),
    Note(String),
    /// A step has failed, and will be repeated.
    Obstacle(String),
}

fn bounded(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

impl VolumeRestore {
    fn attempt(&mut self, present: Option<VolumeId>, snapshots: BTreeSet<String>, kept: Option<String>) {
        if self.older_snapshots.is_none() {
            self.former = present;
            self.older_snapshots = Some(snapshots);
        }
        self.attempts += 1;
        self.kept = self.kept.take().or(kept);
    }
}

impl Restore {
    /// Records a step at the time `now`. Fails if the restore has moved on, so that the step no longer applies.
    pub fn apply(&mut self, update: RestoreUpdate, now: u64) -> Result<(), &'static str> {
        let is_progress = !matches!(update, RestoreUpdate::Obstacle(_) | RestoreUpdate::Withdraw(_));
        let passes_obstacle =
            is_progress && !matches!(update, RestoreUpdate::Note(_) | RestoreUpdate::Returning { .. });

        match update {
            RestoreUpdate::End(end) if matches!(self.release, Some(Release::Started(_))) => {
                self.end.get_or_insert(RestoreEnd { reason: end.reason.as_deref().map(bounded), ..end });
            }
            RestoreUpdate::End(_) => return Err("it has not started the app"),
            _ if !self.holds_app() => return Err("it has ended"),
            RestoreUpdate::Stopped => self.is_stopped = true,
            RestoreUpdate::Attempt { .. } if !self.is_stopped || self.withdrawal.is_some() => {
                return Err("it does not go forward");
            }
            RestoreUpdate::Attempt { volume, present, snapshots, kept } => {
                self.in_turn(&volume)?.attempt(present, snapshots, kept);
            }
            RestoreUpdate::Replaced { volume, kept } => self.complete(&volume, kept)?,
            RestoreUpdate::Withdraw(_) if self.is_complete() => return Err("it has replaced all volumes"),
            RestoreUpdate::Withdraw(withdrawal) => self.withdraw(Some(withdrawal)),
            RestoreUpdate::Abort { volume, failure, is_unchanged } => {
                let volume = self.in_turn(&volume)?;
                if is_unchanged {
                    volume.stage = Stage::Returned;
                }
                self.withdraw(failure);
                self.is_aborted = true;
            }
            RestoreUpdate::Returning { volume, kept } => {
                self.going_back(&volume)?.kept.get_or_insert(kept);
            }
            RestoreUpdate::Returned { volume } => self.going_back(&volume)?.stage = Stage::Returned,
            RestoreUpdate::Release(release) => self.let_go(release, now)?,
            RestoreUpdate::Note(text) => self.note(&text),
            RestoreUpdate::Obstacle(error) => self.set_obstacle(Some(bounded(&error))),
        }

        if is_progress {
            self.active_at = self.active_at.max(now);
        }
        if passes_obstacle {
            self.set_obstacle(None);
        }
        Ok(())
    }

    fn in_turn(&mut self, name: &str) -> Result<&mut VolumeRestore, &'static str> {
        let is_forward = !self.is_aborted;
        let next = self.volumes.iter_mut().find(|volume| volume.stage == Stage::Pending);
        next.filter(|next| is_forward && next.name == name).ok_or("it is not that volume's turn")
    }

    fn going_back(&mut self, name: &str) -> Result<&mut VolumeRestore, &'static str> {
        let is_aborted = self.is_aborted;
        self.volumes.iter_mut().find(|volume| is_aborted && volume.name == name).ok_or("it does not go back")
    }

    /// A withdrawal that has arrived during the transfer still counts, because no peer has seen the volume complete.
    fn complete(&mut self, name: &str, kept: Option<String>) -> Result<(), &'static str> {
        let is_withdrawn = self.withdrawal.is_some();
        let volume = self.in_turn(name)?;
        volume.kept = volume.kept.take().or(kept);
        volume.stage = Stage::Replaced;
        self.is_aborted = is_withdrawn;
        Ok(())
    }

    fn withdraw(&mut self, withdrawal: Option<Withdrawal>) {
        let withdrawal = withdrawal.map(|withdrawal| Withdrawal { reason: bounded(&withdrawal.reason), ..withdrawal });
        self.withdrawal = self.withdrawal.take().or(withdrawal);

        // Without a volume, there is no peer that could decide otherwise.
        self.is_aborted |= self.volumes.is_empty();
    }

    fn let_go(&mut self, release: Release, now: u64) -> Result<(), &'static str> {
        let (state, reason) = match &release {
            Release::Forced(user) => {
                (ChangeState::Cancelled, Some(format!("{user} ended it by force; {}", self.data())))
            }
            Release::WentBack if self.is_undone() => match self.withdrawal.clone() {
                Some(Withdrawal { code: Some(_), reason }) => (ChangeState::RolledBack, Some(reason)),
                cancelled => (ChangeState::Cancelled, cancelled.map(|withdrawal| withdrawal.reason)),
            },
            Release::NotStarted(error) if self.is_complete() => (ChangeState::Failed, Some(error.clone())),
            Release::Started(None) if self.is_complete() => (ChangeState::Succeeded, None),
            Release::Started(Some(_)) if self.is_complete() => (ChangeState::Open, None),
            _ => return Err("its volumes are not ready"),
        };

        let reason = reason.as_deref().map(bounded);
        self.end = (state != ChangeState::Open).then_some(RestoreEnd { at: now, state, reason, task: None });
        self.release = Some(match release {
            Release::NotStarted(error) => Release::NotStarted(bounded(&error)),
            other => other,
        });
        Ok(())
    }

    /// Says which data the volumes have.
    pub fn data(&self) -> String {
        let touched: Vec<String> =
            self.volumes.iter().filter(|volume| volume.is_touched()).map(|volume| volume.name.clone()).collect();
        match touched.len() {
            _ if self.is_complete() => "all volumes have the restored data".into(),
            0 => "no volume is known to have changed".into(),
            _ => format!("the volumes may not agree, because it has worked on {}", bounded(&touched.join(", "))),
        }
    }

    fn note(&mut self, text: &str) {
        let number = self.notes.last().map_or(0, |(number, _)| number.saturating_add(1));
        self.notes.insert((number, bounded(text)));
        if self.notes.len() > NOTES_MAX {
            self.notes.pop_first();
        }
    }

    fn set_obstacle(&mut self, error: Option<String>) {
        if self.obstacle.1 != error {
            self.obstacle = (self.obstacle.0.saturating_add(1), error);
        }
    }

    /// Makes this the restore after `previous`. If that one is unfinished, this one goes back to the app before both.
    /// Fails if this one lacks a volume that `previous` has changed.
    pub fn succeed(&mut self, previous: &Restore) -> Result<(), String> {
        if previous.holds_app() {
            let mut touched =
                previous.volumes.iter().filter(|volume| volume.is_touched() && volume.older_snapshots.is_some());
            if let Some(left) = touched.find(|volume| self.volume(&volume.name).is_none()) {
                return Err(format!("the unfinished restore has changed volume {}, which this one lacks", left.name));
            }
            self.inherit(previous);
            self.replaces = Some(previous.id);
            self.before = previous.before.clone();
        }

        let reason = Some(format!("{} began another restore", self.author));
        let superseded = RestoreEnd { at: self.asked_at, state: ChangeState::Superseded, reason, task: None };
        let end = previous.end.clone().unwrap_or(superseded);
        let past = PastRestore { id: previous.id, author: previous.author.clone(), asked_at: previous.asked_at, end };

        self.number = previous.number.saturating_add(1);
        self.earlier = previous.earlier.iter().cloned().chain([past]).collect();
        self.earlier.drain(..self.earlier.len().saturating_sub(EARLIER_MAX));
        Ok(())
    }
}
