//! What the API does for the workers.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use rialto_node_backups::restic::{Restic, Saved};
use rialto_node_backups::snapshots::Progress;
use rialto_node_executor::Usage;
use rialto_node_workers::sources::{Fetched, Prepared};
use rialto_node_workers::{Answer, Host};
use rialto_operations::followed_images::Lookup;
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::namespace::unqualify;
use rialto_protocol::model::system_task::SystemKind;
use rialto_protocol::view::{ClaimAt, RecoveryTurn, RestoreDuty};
use tokio::sync::watch::Sender;

use crate::app_backups::{drill, restore};
use crate::apps::followed_images;
use crate::cluster::scheduled_backups::contents;
use crate::http::caller::Caller;
use crate::machine_pools::runnable;
use crate::sources::deploy;
use crate::tasks::sessions::{open_attach, open_exec};
use crate::volume_restores::from::restore_from;
use crate::{Api, Duplex, Problem, Shared};

impl Host for Api {
    fn certificate_validity(&self) -> Option<(u64, u64)> {
        self.certificates.as_ref()?.borrow().as_ref()?.validity
    }

    fn task_usage(&self) -> BoxFuture<'_, Vec<Usage>> {
        self.containers.usage()
    }

    fn exec<'a>(self: Arc<Self>, namespace: &'a str, user: &'a str, claim: ClaimId) -> Answer<'a, Box<dyn Duplex>> {
        Box::pin(async move { open_exec(&Shared::of_daemon(self, namespace, user), &claim.hex()).await })
    }

    fn attach<'a>(self: Arc<Self>, namespace: &'a str, user: &'a str, claim: ClaimId) -> Answer<'a, Box<dyn Duplex>> {
        Box::pin(async move { open_attach(&Shared::of_daemon(self, namespace, user), &claim.hex()).await })
    }

    fn wait_for_claims<'a>(
        &'a self,
        namespace: &'a str,
        app: &'a str,
        is_done: fn(&[ClaimAt]) -> bool,
    ) -> Answer<'a, Vec<ClaimAt>> {
        Box::pin(async move {
            let mut watcher = self.watches.watch(namespace, app, true).await.ok_or_else(Problem::going_down)?;
            while !is_done(&watcher.seen.claims) {
                if !watcher.changed().await {
                    return Err(Problem::going_down());
                }
            }
            Ok(watcher.seen.claims.clone())
        })
    }

    fn resolve_provider<'a>(self: Arc<Self>, namespace: &'a str, app: &'a str, spec: AppSpec) -> Answer<'a, AppSpec> {
        Box::pin(async move {
            runnable(&Shared::of_daemon(self, namespace, SystemKind::Provider.author()), app, spec).await
        })
    }

    fn prepare_commit(
        self: Arc<Self>,
        author: String,
        fetched: Fetched,
        builds: Sender<String>,
    ) -> BoxFuture<'static, Prepared> {
        Box::pin(deploy::prepare(self, author, fetched, builds))
    }

    fn look_up_images<'a>(self: Arc<Self>, namespace: &'a str, app: &'a str, spec: AppSpec) -> Answer<'a, Lookup> {
        Box::pin(followed_images::look_up(self, namespace, app, spec))
    }

    fn deploy_images<'a>(
        self: Arc<Self>,
        namespace: &'a str,
        app: &'a str,
        spec: AppSpec,
        services: Vec<String>,
    ) -> Answer<'a, ()> {
        Box::pin(followed_images::deploy(self, namespace, app, spec, services))
    }

    fn roll_back<'a>(
        self: Arc<Self>,
        namespace: &'a str,
        author: &'a str,
        app: &'a str,
        revision: &'a str,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move { deploy::restore(&self, namespace, author, app, revision).await })
    }

    fn store_cluster<'a>(
        &'a self,
        restic: &'a Restic,
        tags: &'a str,
        passphrase: String,
        with_images: bool,
    ) -> Answer<'a, (Saved, BTreeSet<String>)> {
        Box::pin(contents::store(self, restic, tags, passphrase, with_images))
    }

    fn recover_volume<'a>(
        self: Arc<Self>,
        turn: &'a RecoveryTurn,
        source: Answer<'a, Box<dyn Duplex>>,
        progress: &'a Progress,
    ) -> Answer<'a, ()> {
        Box::pin(async move {
            let api = Shared::of_daemon(self, unqualify(&turn.volume).0, "the recovery of the cluster");
            let note = |note: String| tracing::info!(volume = turn.volume, "{note}");
            restore_from(&api, &turn.plan, source, progress, note).await.map(drop)
        })
    }

    fn read_directory(&self, root: &Path) -> io::Result<Box<dyn Duplex>> {
        self.containers.copy_snapshot(root)
    }

    fn run_scheduled_drill<'a>(self: Arc<Self>, namespace: &'a str, app: &'a str) -> Answer<'a, ()> {
        Box::pin(async move {
            let api = Shared::of_daemon(self, namespace, drill::AUTHOR).with_own_images()?;
            drill::run_scheduled(&api, app).await
        })
    }

    fn image_volumes<'a>(self: Arc<Self>, namespace: &'a str, image: &'a str) -> BoxFuture<'a, Option<Vec<String>>> {
        Box::pin(async move {
            let api = Shared::of_daemon(self, namespace, "forecast").with_own_images().ok()?;
            crate::apps::image_volumes::declared_volumes(api, image.into()).await.1
        })
    }

    fn take_restore_step(self: Arc<Self>, duty: RestoreDuty, failures: u32) -> Answer<'static, ()> {
        Box::pin(async move {
            let author = Caller::of_role(&duty.restore.author, &duty.namespace, duty.restore.role);
            let api = Shared::new(self, Arc::new(author)).with_own_images()?;
            restore::Attempt { api, duty, failures }.run().await
        })
    }

    fn remove_drill_copy<'a>(self: Arc<Self>, namespace: &'a str, copy: &'a str) -> Answer<'a, ()> {
        Box::pin(async move { drill::remove_copy(&Shared::of_daemon(self, namespace, drill::AUTHOR), copy).await })
    }
}
