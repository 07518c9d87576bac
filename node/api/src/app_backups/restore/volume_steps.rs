//! The steps of a restore that change a volume.
//!
//! A crash can come between a change of the data and its record. Each step therefore first asks the volume's snapshots
//! what an earlier attempt has done.

use std::collections::BTreeSet;

use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::ids::VolumeId;
use rialto_protocol::model::restore::{EarlierData, RestoreUpdate, VolumeRestore, Withdrawal};
use rialto_protocol::model::snapshots::Origin;
use rialto_protocol::view::RestorePlan;
use tokio::sync::mpsc;

use super::{Attempt, failure, is_refusal};
use crate::app_backups::Audience;
use crate::app_backups::steps::{self, Transfer, conflict};
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, Segments};
use crate::http::principal::Identity;
use crate::volume_restores::exchange;
use crate::{volume_restores, volume_snapshots, volumes};

/// The attempts after which a restore goes back, even if they have all been interrupted. It may be what stops the peer.
const ATTEMPTS_MAX: u32 = 12;
/// The notes that wait to be recorded.
const NOTES_MAX: usize = 16;

/// What a volume's name stands for now.
struct Found {
    id: Option<VolumeId>,
    /// Its snapshots of replaced data, oldest first.
    snapshots: Vec<String>,
}

impl Attempt {
    fn volume(&self, name: &str) -> Result<&VolumeRestore, Problem> {
        self.duty.restore.volume(name).ok_or_else(|| Problem::not_found(format!("volume {name}")))
    }

    /// Looks at a volume once no earlier transfer writes to it.
    async fn find(&self, name: &str) -> Result<Found, Problem> {
        volume_restores::until_idle(&self.api, name).await?;

        let asked = name.to_string();
        let known = self.api.read(move |view| (view.volume(&asked, None).ok(), view.snapshot_list(&asked).ok()));
        let (at, listed) = known.await?;
        let Some(at) = at else { return Ok(Found { id: None, snapshots: Vec::new() }) };
        let id = at.volume.id;

        // After a crash, the ledger may lack a snapshot that is on the disk.
        let snapshots = match self.api.snapshots.as_ref().filter(|_| at.owner == self.api.me) {
            // A volume that has lost its files cannot be opened, and the user has been told that it has no undo.
            Some(store) if self.volume(name)?.may_discard => store.of_restores(id).await.unwrap_or_default(),
            Some(store) => {
                store.of_restores(id).await.map_err(|error| volume_snapshots::failed("open the volume", &error))?
            }
            None => {
                let rows = listed.into_iter().flat_map(|list| list.snapshots);
                rows.filter(|row| row.origin == Origin::Restore.name() && !row.is_given_up).map(|row| row.id).collect()
            }
        };
        Ok(Found { id: Some(id), snapshots })
    }

    pub(super) async fn replace(&self, name: &str) -> Result<(), Problem> {
        let volume = self.volume(name)?;
        if volume.attempts >= ATTEMPTS_MAX {
            let problem =
                Problem::new(ErrorCode::Internal, format!("volume {name} was interrupted {ATTEMPTS_MAX} times"));
            return self.abort(name, Some(failure(&problem)), false).await;
        }

        match self.try_to_replace(volume).await {
            Ok(Some(update)) => self.record(update).await,
            Ok(None) => Ok(()),
            Err(problem) => {
                // After a restart, a refusal may only mean that the peer is not ready.
                let is_certain = is_refusal(&problem) && !volume.is_touched();
                if !is_certain && !self.is_last_try() {
                    return Err(problem);
                }
                self.abort(name, Some(failure(&problem)), is_certain && volume.may_discard).await
            }
        }
    }

    /// Returns `None` if the step has become obsolete.
    async fn try_to_replace(&self, volume: &VolumeRestore) -> Result<Option<RestoreUpdate>, Problem> {
        let name = &volume.name;
        let plan = steps::place(&self.api, name, None).await?;
        if plan.existing.is_none() && !volume.may_create {
            return Err(conflict(format!("volume {name} is no longer available")));
        }

        let found = self.find(name).await?;
        let earlier = volume.earlier_data(found.id, &found.snapshots);
        let is_unchanged = earlier == EarlierData::InPlace;
        let kept = if let EarlierData::InSnapshot(kept) = earlier { Some(kept) } else { None };
        let snapshots = BTreeSet::from_iter(found.snapshots);
        let attempt = RestoreUpdate::Attempt { volume: name.clone(), present: found.id, snapshots, kept: kept.clone() };
        self.record(attempt).await?;

        // The restore whose place this one has taken may have put the earlier data back without recording that.
        if let Some(kept) = &kept {
            exchange::set_aside(&self.api, &plan, kept).await?;
        }

        let place = if volume.is_at_named_place { self.duty.restore.source.place.as_ref() } else { None };
        let must_keep = is_unchanged && !volume.may_discard;
        let transfer = Transfer { of: name, from: &volume.from, place, must_keep };
        let Some(kept) = self.transfer(plan, transfer).await? else { return Ok(None) };

        // Otherwise the snapshot has what an earlier attempt wrote.
        let kept = if is_unchanged { kept } else { None };
        Ok(Some(RestoreUpdate::Replaced { volume: name.clone(), kept }))
    }

    /// Fills a volume, and returns the snapshot of what it had. Returns `None` if the step has become obsolete.
    async fn transfer(&self, plan: RestorePlan, transfer: Transfer<'_>) -> Result<Option<Option<String>>, Problem> {
        let (sender, mut notes) = mpsc::channel(NOTES_MAX);
        let filling = async move {
            let audience = Audience::Restore(sender);
            tokio::select! {
                filled = steps::transfer(&self.api, plan, transfer, &audience) => filled.map(Some),
                () = self.obsolete() => Ok(None),
            }
        };
        let noting = async {
            while let Some(note) = notes.recv().await {
                self.note(note).await;
            }
        };
        tokio::join!(filling, noting).0
    }

    pub(super) async fn abort(
        &self,
        name: &str,
        failure: Option<Withdrawal>,
        is_unchanged: bool,
    ) -> Result<(), Problem> {
        self.record(RestoreUpdate::Abort { volume: name.into(), failure, is_unchanged }).await
    }

    pub(super) async fn give_back(&self, name: &str) -> Result<(), Problem> {
        let volume = self.volume(name)?;
        let found = self.find(name).await?;

        match volume.earlier_data(found.id, &found.snapshots) {
            EarlierData::InPlace => {}
            EarlierData::Absent(created) => volumes::remove_by_force(&self.api, &created.hex()).await?,
            EarlierData::Lost => return Err(conflict(format!("no snapshot has the earlier data of volume {name}"))),
            EarlierData::InSnapshot(kept) => {
                self.record(RestoreUpdate::Returning { volume: name.into(), kept: kept.clone() }).await?;
                if self.failures == 0 {
                    self.note(format!("giving volume {name} its data back")).await;
                }

                let plan = steps::place(&self.api, name, None).await?;
                let is_back = exchange::put_back(&self.api, &plan, &kept).await?;
                let transfer = Transfer { of: name, from: &kept, place: None, must_keep: false };
                if !is_back && self.transfer(plan, transfer).await?.is_none() {
                    return Ok(());
                }
            }
        }

        // The snapshots of both directions would only crowd out those of other restores. A repetition needs them, so
        // they go only after the record.
        let spent = self.find(name).await?.snapshots;
        self.record(RestoreUpdate::Returned { volume: name.into() }).await?;
        for id in
            spent.into_iter().filter(|id| volume.older_snapshots.as_ref().is_some_and(|older| !older.contains(id)))
        {
            // One that stays lapses like any other.
            let snapshot = Segments(name.into(), id);
            let _ = volume_snapshots::delete(self.api.clone(), Identity::Token, snapshot, Options(NoOptions {})).await;
        }
        Ok(())
    }
}
