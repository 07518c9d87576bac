//! `GET /v1/audit`, which merges the entries of all machines, and the retention.

use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::Request;
use rialto_node_audit::Search;
use rialto_node_base::background::spawn_blocking;
use rialto_node_base::sys::process::wall_ms;
use rialto_operations::audit::{AuditLog, AuditQuery, AuditRetention, Scope, Selection};
use rialto_protocol::api::Envelope;
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::setting::{CLUSTER, SettingChange};

use crate::Shared;
use crate::http::ask_peers::{ask_peers, members};
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options};
use crate::http::forward::{CallError, encode, parse, succeeded};

/// The time that the other machines have for their searches.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);

type Answer<T> = Result<Json<Envelope<T>>, Problem>;

pub async fn all(api: Shared, Options(mut query): Options<AuditQuery>) -> Answer<AuditLog> {
    query.all |= !api.caller.names_namespace;
    let pairs: Vec<String> = query.pairs().iter().map(|(name, value)| format!("{name}={}", encode(value))).collect();
    let path = format!("/v1/audit/here?{}", pairs.join("&"));
    let (selection, mut log) = search(&api, query).await?;
    let others = api.read(|view| members(&view, |row| !row.this)).await?;
    // An answer can be large, so it is merged on arrival.
    let selection = Mutex::new(selection);
    let ask = async |peer| {
        let request = Request::get(&path).body(Body::empty()).map_err(io::Error::other)?;
        let response = succeeded(api.peers.call_within(SEARCH_TIMEOUT, peer, request).await?).await?;
        let theirs: AuditLog = parse(response).await?;
        let mut selection = selection.lock().unwrap_or_else(PoisonError::into_inner);
        theirs.entries.iter().for_each(|entry| selection.offer(entry));
        Ok::<_, CallError>(())
    };
    log.unanswered = ask_peers(others, api.handle.exchange_time(SEARCH_TIMEOUT), ask).await.missing_names();
    log.entries = selection.into_inner().unwrap_or_else(PoisonError::into_inner).into_entries();
    api.answer_with(log).await
}

pub async fn here(api: Shared, Options(mut query): Options<AuditQuery>) -> Answer<AuditLog> {
    query.all |= !api.caller.names_namespace;
    let (selection, mut log) = search(&api, query).await?;
    log.entries = selection.into_entries();
    api.answer_with(log).await
}

/// Searches this machine's entries and copies, as far as the caller may see them. The response has no entries yet.
async fn search(api: &Shared, query: AuditQuery) -> Result<(Selection, AuditLog), Problem> {
    if let Some((parameter, message)) = query.fault() {
        return Err(Problem::invalid(message).at(parameter));
    }
    let read = api.read(|view| (AuditRetention::of(&view), view.incarnation_of(view.current_namespace())));
    let ((retention, current), is_admin, wants_all) = (read.await?, api.caller.is_cluster_admin, query.all);
    let is_meant = |scope: &Scope| match &scope.0 {
        _ if is_admin && wants_all => true,
        Some((name, incarnation)) => name == api.namespace() && (is_admin || *incarnation == current),
        None => false,
    };
    let permit = api.audit.searches.take(api.namespace()).await;
    let mut selection = Selection::new(query, retention.horizon(wall_ms()));
    // While the store is locked, no entry is on its way from the journal to a file.
    let store = match &api.audit.store {
        Some(store) => Some(store.lock().await),
        None => None,
    };
    api.audit
        .journal()
        .unwritten()
        .filter(|(lane, _)| is_meant(&lane.scope))
        .for_each(|(_, entry)| selection.offer(entry));
    let files = store.map_or_else(Search::default, |store| store.search(is_meant));
    let searched = spawn_blocking(move || {
        let _permit = permit;
        files.run(&mut selection);
        selection
    });
    let mut log = AuditLog::default();
    log.retention_days = retention.days;
    Ok((searched.await.map_err(|_| Problem::going_down())?, log))
}

pub async fn retention(api: Shared, _: Options<NoOptions>) -> Answer<AuditRetention> {
    api.answer(|view| Ok(AuditRetention::of(&view))).await
}

pub async fn set_retention(
    api: Shared,
    _: Options<NoOptions>,
    extract::Json(retention): extract::Json<AuditRetention>,
) -> Answer<AuditRetention> {
    if let Some(message) = retention.fault() {
        return Err(Problem::invalid(message).at("days"));
    }
    let change = SettingChange::set(api.user(), CLUSTER, AuditRetention::SETTING, &retention);
    api.handle.submit(ClientRequest::Setting(change)).await?;
    api.answer_with(retention).await
}
