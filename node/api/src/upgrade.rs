//! The routes of upgrades.

use std::collections::BTreeSet;
use std::io;

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures::TryStreamExt;
use rialto_node_upgrade::Store;
use rialto_operations::upgrade::{
    CHECK_MS, CHECK_MS_MAX, CURRENT, HEAD_BYTES, MACHINES_MAX, PACKAGE_BYTES_MAX, PACKAGES_MAX, Package, Plan,
    SignedPackage, StoredPackage, Survey, UpgradeBody, UpgradeStatus,
};
use rialto_protocol::api::{Envelope, ErrorCode};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::setting::{CLUSTER, SettingChange};
use rialto_protocol::view::{Eligible, View};
use tokio::fs::File;
use tokio::io::AsyncReadExt;
use tokio_util::io::ReaderStream;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment, check_length};

type Answer<T> = Result<Json<Envelope<T>>, Problem>;

pub async fn status(api: Shared, _: Options<NoOptions>) -> Answer<UpgradeStatus> {
    current(&api).await
}

async fn current(api: &Shared) -> Answer<UpgradeStatus> {
    api.answer(|view| Ok(Survey::read(&view).map_or_else(UpgradeStatus::none, |survey| survey.status()))).await
}

pub async fn upload(api: Shared, _: Options<NoOptions>, body: Body) -> Answer<StoredPackage> {
    check_length(&body, PACKAGE_BYTES_MAX as usize)?;
    let chunks = body.into_data_stream().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error));
    let digest = Store::of(&api.here.data).add(chunks, None).await.map_err(|error| {
        let code = match error.kind() {
            io::ErrorKind::InvalidData => ErrorCode::Invalid,
            io::ErrorKind::TimedOut => ErrorCode::TimedOut,
            _ => ErrorCode::Internal,
        };
        Problem::new(code, format!("{} cannot store the package: {error}", api.machine))
    })?;
    api.answer_with(StoredPackage::new(digest)).await
}

pub async fn download(api: Shared, Segment(digest): Segment, _: Options<NoOptions>) -> Result<Response, Problem> {
    let body = Body::from_stream(ReaderStream::with_capacity(open(&api, &digest).await?, 256 << 10));
    Ok(([(axum::http::header::CONTENT_TYPE, "application/octet-stream")], body).into_response())
}

async fn open(api: &Shared, digest: &str) -> Result<File, Problem> {
    let missing = || Problem::new(ErrorCode::NotFound, format!("{} does not have the package", api.machine));
    let path = Store::of(&api.here.data).find(digest).ok_or_else(missing)?;
    File::open(path).await.map_err(|_| missing())
}

pub async fn start(
    api: Shared,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<UpgradeBody>,
) -> Answer<UpgradeStatus> {
    let check_ms = body.check_ms.unwrap_or(CHECK_MS);
    if check_ms > CHECK_MS_MAX {
        return Err(Problem::invalid("the check may last at most an hour").at("check_ms"));
    }
    let (packages, me) = (describe(&api, &body.packages).await?, api.me);
    for package in &packages {
        api.trail.detail(&format!("{} with SHA-512 {:.16}", package.name, package.digest));
    }
    let plan = api.read(move |view| {
        let (machines, down) = select(&view, &body, me)?;
        let mut plan = Plan::new(uuid::Uuid::now_v7().simple().to_string(), packages, machines, me, check_ms);
        match (Survey::read(&view).filter(Survey::is_running), down) {
            // The machines can then fetch the packages from this peer too.
            (Some(running), _) if running.is_same_as(&plan) => {
                plan = running.plan;
                plan.origin = me;
                Ok(plan)
            }
            (Some(_), _) => {
                Err(Problem::new(ErrorCode::Conflict, "an upgrade with other packages or machines is running")
                    .hint("see `rialto upgrade status`, or end it with `rialto upgrade cancel`"))
            }
            (None, Some(name)) => {
                Err(Problem::new(ErrorCode::Conflict, format!("{name} is down; nothing was changed"))
                    .hint(format!("start it, remove it, or leave it out with --skip {name}")))
            }
            (None, None) => Ok(plan),
        }
    });
    let plan = plan.await??;
    api.handle.submit(ClientRequest::Setting(SettingChange::set(api.user(), CLUSTER, CURRENT, &plan))).await?;
    current(&api).await
}

async fn describe(api: &Shared, signed: &[SignedPackage]) -> Result<Vec<Package>, Problem> {
    let invalid = |message: String| Problem::invalid(message).at("packages");
    if !(1..=PACKAGES_MAX).contains(&signed.len()) {
        return Err(invalid(format!("an upgrade needs 1 to {PACKAGES_MAX} packages")));
    }
    let mut packages: Vec<Package> = Vec::new();
    for one in signed {
        let (file, mut head) = (open(api, &one.digest).await?, Vec::new());
        let read = file.take(HEAD_BYTES as u64).read_to_end(&mut head).await;
        read.map_err(|error| Problem::new(ErrorCode::Internal, format!("cannot read the package: {error}")))?;
        let new = Package::describe(one.clone(), &head).map_err(invalid)?;
        if let Some(old) =
            packages.iter().find(|old| old.architecture == new.architecture && old.is_debian == new.is_debian)
        {
            return Err(invalid(format!("both {} and {} are for {}; give one", old.name, new.name, new.architecture)));
        }
        packages.push(new);
    }
    Ok(packages)
}

/// Returns the machines to upgrade, and the name of one of them that is down. They are in the order of their names, but
/// this one comes last, because a client follows the upgrade here.
fn select(view: &View<'_>, body: &UpgradeBody, me: PeerId) -> Result<(Vec<PeerId>, Option<String>), Problem> {
    if body.machines.len() + body.skip.len() > MACHINES_MAX {
        return Err(Problem::invalid(format!("the request names more than {MACHINES_MAX} machines")).at("machines"));
    }
    let ids = |names: &[String]| -> Result<BTreeSet<String>, Problem> {
        names.iter().map(|name| Ok(view.find_machine(name, Eligible::Any)?.1.id)).collect()
    };
    let (only, skipped, mut rows) = (ids(&body.machines)?, ids(&body.skip)?, view.machines());
    rows.retain(|row| row.state != "left" && (only.is_empty() || only.contains(&row.id)) && !skipped.contains(&row.id));
    if !(1..=MACHINES_MAX).contains(&rows.len()) {
        let message = format!("an upgrade needs 1 to {MACHINES_MAX} machines, but {} are selected", rows.len());
        return Err(Problem::invalid(message).at("machines").hint("select them with --machine or --skip"));
    }
    let mut machines: Vec<PeerId> = rows.iter().filter_map(|row| PeerId::from_hex(&row.id)).collect();
    machines.sort_by_key(|peer| *peer == me);
    Ok((machines, rows.into_iter().find(|row| row.state == "down").map(|row| row.name)))
}

pub async fn cancel(api: Shared, _: Options<NoOptions>) -> Answer<UpgradeStatus> {
    if api.read(|view| view.has_settings::<Plan>()).await? {
        api.handle.submit(ClientRequest::Setting(SettingChange::remove::<Plan>(api.user(), CLUSTER, CURRENT))).await?;
    }
    current(&api).await
}
