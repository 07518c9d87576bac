//! The routes of apps that follow a Git repository.
//!
//! - `checkout` reads the files that the worker has fetched. `project` parses them like an upload, and builds
//!   their images. `deploy` deploys the result.
//! - `hooks` verifies webhooks, and passes them to the worker.

mod checkout;
pub mod deploy;
pub mod hooks;
mod project;

use axum::Json;
use rialto_node_base::background::spawn_blocking;
use rialto_operations::sources::{Refusal, RowDraft, Source, SourceRow, SourceSpec, Sources};
use rialto_protocol::api::{Envelope, ErrorCode};
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::namespace::cli_for;
use rialto_protocol::model::setting::SettingChange;
use rialto_protocol::wire::PROTOCOL_TRUST;

use crate::Shared;
use crate::apps::validate::check_app_name;
use crate::http::error::{Problem, sentence};
use crate::http::extract::{self, NoOptions, Options, Segment};

type Answer<T> = Result<Json<Envelope<T>>, Problem>;

pub async fn list(api: Shared, _: Options<NoOptions>) -> Answer<Sources> {
    let mut list = Sources::default();
    list.sources = rows(&api, None).await?;
    api.answer_with(list).await
}

pub async fn one(api: Shared, Segment(name): Segment, _: Options<NoOptions>) -> Answer<SourceRow> {
    row(&api, &name).await
}

pub async fn create(
    api: Shared,
    _: Options<NoOptions>,
    extract::Json(spec): extract::Json<SourceSpec>,
) -> Answer<SourceRow> {
    check(&api, &spec).await?;
    let mut source = Source::default();
    source.spec = spec;
    submit(&api, SettingChange::add(api.user(), api.namespace(), &source.spec.name, &source)).await?;
    row(&api, &source.spec.name).await
}

pub async fn replace(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
    extract::Json(mut spec): extract::Json<SourceSpec>,
) -> Answer<SourceRow> {
    if !spec.name.is_empty() && spec.name != name {
        return Err(Problem::invalid("a source cannot be renamed; add another").at("name"));
    }
    spec.name.clone_from(&name);
    check(&api, &spec).await?;
    change(&api, &name, |source| source.spec.replace(spec)).await
}

/// The request is a change of the setting, so it also reaches a worker that takes over later.
pub async fn sync(api: Shared, Segment(name): Segment, _: Options<NoOptions>) -> Answer<SourceRow> {
    if stored(&api, &name).await?.spec.paused {
        let hint = format!("run `{} source resume {name}`", cli_for(api.namespace()));
        return Err(Problem::new(ErrorCode::Conflict, format!("source {name} is paused")).hint(hint));
    }
    change(&api, &name, |source| source.syncs = source.syncs.wrapping_add(1)).await
}

pub async fn remove(api: Shared, Segment(name): Segment, options: Options<NoOptions>) -> Answer<Sources> {
    stored(&api, &name).await?;
    submit(&api, SettingChange::remove::<Source>(api.user(), api.namespace(), &name)).await?;
    list(api, options).await
}

async fn check(api: &Shared, spec: &SourceSpec) -> Result<(), Problem> {
    check_app_name(&spec.name)?;
    if let Some((field, message)) = spec.fault() {
        return Err(Problem::invalid(message).at(field));
    }
    for (field, name) in spec.secrets() {
        let asked = name.clone();
        if !api.read(move |view| view.has_secret(&asked)).await? {
            let hint = format!("set it with `{} secret create {name} FILE`", cli_for(api.namespace()));
            return Err(Problem::not_found(format!("secret {name}")).at(field).hint(hint));
        }
    }
    if let Some(feature) = spec.newer_feature() {
        api.request(Request::RequireProtocol { protocol: PROTOCOL_TRUST, feature: feature.into() }).await?;
    }
    Ok(())
}

async fn change(api: &Shared, name: &str, edit: impl FnOnce(&mut Source)) -> Answer<SourceRow> {
    let mut source = stored(api, name).await?;
    edit(&mut source);
    submit(api, SettingChange::set(api.user(), api.namespace(), name, &source)).await?;
    row(api, name).await
}

async fn submit(api: &Shared, change: SettingChange) -> Result<(), Problem> {
    api.handle.submit(ClientRequest::Setting(change)).await?;
    Ok(())
}

async fn stored(api: &Shared, name: &str) -> Result<Source, Problem> {
    let (namespace, asked) = (api.namespace().to_owned(), name.to_owned());
    let found = api.read(move |view| view.setting::<Source>(&namespace, &asked)).await?;
    found.map(|setting| setting.value).ok_or_else(|| missing(name))
}

async fn row(api: &Shared, name: &str) -> Answer<SourceRow> {
    let row = rows(api, Some(name.into())).await?.pop().ok_or_else(|| missing(name))?;
    api.answer_with(row).await
}

async fn rows(api: &Shared, only: Option<String>) -> Result<Vec<SourceRow>, Problem> {
    let namespace = api.namespace().to_owned();
    let drafts = api.read(move |view| {
        let sources = view.settings_in::<Source>(&namespace).into_iter();
        let meant = sources.filter(|source| only.as_ref().is_none_or(|only| *only == source.name));
        meant.map(|source| RowDraft::of(view, source)).collect::<Vec<_>>()
    });
    let drafts = drafts.await?;
    if !drafts.iter().any(RowDraft::is_slow) {
        return Ok(drafts.into_iter().map(RowDraft::finish).collect());
    }
    let permit = api.pools.histories.take(api.namespace()).await;
    let rows = spawn_blocking(move || {
        let _permit = permit;
        drafts.into_iter().map(RowDraft::finish).collect()
    });
    rows.await.map_err(|_| Problem::going_down())
}

fn missing(name: &str) -> Problem {
    Problem::not_found(format!("source {name}")).at("name").hint("`rialto source ls` lists the sources")
}

fn of_cluster(problem: Problem) -> Refusal {
    Refusal::Cluster(sentence(&problem))
}
