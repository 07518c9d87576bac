//! The routes of log receivers.

use axum::Json;
use rialto_node_base::identity::random;
use rialto_node_workers::forwarding;
use rialto_operations::forwarding::{LogReceiver, LogReceiverRow, LogReceiverSpec, LogReceivers};
use rialto_protocol::api::{Envelope, ErrorCode};
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::setting::{CLUSTER, SettingChange, Topic};
use rialto_protocol::wire::PROTOCOL_POOL;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::Shared;
use crate::http::ask_peers::{members, read_peers};
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment, switch};
use crate::http::principal::Identity;

type Answer<T> = Result<Json<Envelope<T>>, Problem>;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListOptions {
    /// Counts only this machine's lines.
    #[serde(default, deserialize_with = "switch")]
    here: bool,
}

pub async fn list(api: Shared, identity: Identity, Options(options): Options<ListOptions>) -> Answer<LogReceivers> {
    let mut list = own(&api).await?;
    if options.here || matches!(identity, Identity::Peer(_)) || list.receivers.is_empty() {
        return api.answer_with(list).await;
    }
    let others = api.read(|view| members(&view, |row| !row.this)).await?;
    let asked = read_peers::<LogReceivers>(&api, others, "/v1/log-receivers?here=true").await;
    list.silent = asked.missing_names();
    asked.answers.into_iter().for_each(|theirs| list.merge(theirs));
    api.answer_with(list).await
}

/// The receivers that the caller may see, with this machine's counts.
async fn own(api: &Shared) -> Result<LogReceivers, Problem> {
    let sees_cluster = api.caller.is_cluster_admin;
    let settings = api.read(move |view| {
        let of_cluster = if sees_cluster { view.settings_in::<LogReceiver>(CLUSTER) } else { Vec::new() };
        [of_cluster, view.settings_in(view.current_namespace())].concat()
    });
    let (settings, all) = (settings.await?, api.context.forwarding.status().await);
    let mut list = LogReceivers::default();
    for setting in settings {
        let mut row = LogReceiverRow::new(setting.name, setting.scope == CLUSTER, &setting.value.spec);
        if let Some(status) = all.iter().find(|status| status.id.scope == setting.scope && status.id.name == row.name) {
            row.counts = status.counts;
            row.problems.extend(status.problem.clone().map(|problem| (api.machine.clone(), problem)));
        }
        list.receivers.push(row);
    }
    Ok(list)
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddOptions {
    /// Replaces a receiver of that name, which keeps its buffered lines.
    #[serde(default, deserialize_with = "switch")]
    replace: bool,
}

pub async fn add(
    api: Shared,
    Segment(name): Segment,
    Options(options): Options<AddOptions>,
    extract::Json(spec): extract::Json<LogReceiverSpec>,
) -> Answer<LogReceiverRow> {
    add_in(&api, api.namespace(), name, spec, options).await
}

pub async fn add_for_cluster(
    api: Shared,
    Segment(name): Segment,
    Options(options): Options<AddOptions>,
    extract::Json(spec): extract::Json<LogReceiverSpec>,
) -> Answer<LogReceiverRow> {
    add_in(&api, CLUSTER, name, spec, options).await
}

async fn add_in(
    api: &Shared,
    scope: &str,
    name: String,
    spec: LogReceiverSpec,
    AddOptions { replace }: AddOptions,
) -> Answer<LogReceiverRow> {
    if let Some((field, message)) = spec.fault() {
        return Err(Problem::invalid(message).at(field));
    }
    let key = (scope.to_owned(), name.clone());
    let found = api.handle.read(move |brain, now| (now.wall, brain.view(now).setting::<LogReceiver>(&key.0, &key.1)));
    let (now, existing) = found.await.ok_or_else(Problem::going_down)?;
    if existing.is_some() && !replace {
        return Err(Problem::invalid(format!("log receiver {name} already exists")).hint("change it with --replace"));
    }
    let (since, old_copy) = existing.map_or((now, None), |old| (old.value.since, old.value.secret_copy));
    let mut receiver = LogReceiver::new(spec, api.namespace().into(), since);
    let client = forwarding::client(&api.context, scope, &receiver)
        .map_err(|error| Problem::invalid(error.to_string()).at("ca"))?;
    client.check(&receiver.spec.url).await.map_err(|error| Problem::invalid(error.to_string()).at("url"))?;
    let headers = forwarding::headers(&api.context, &receiver).await;
    let headers = headers.map_err(|message| Problem::invalid(message).at("headers_secret"))?;
    if scope == CLUSTER && receiver.spec.headers_secret.is_some() {
        store_copy(api, &name, &mut receiver, &headers).await?;
    }
    let change = match replace {
        true => SettingChange::set(api.user(), scope, &name, &receiver),
        false => SettingChange::add(api.user(), scope, &name, &receiver),
    };
    let result = api.handle.submit(ClientRequest::Setting(change)).await;
    delete_copy(api, if result.is_ok() { old_copy } else { receiver.secret_copy }).await;
    result?;
    api.answer_with(LogReceiverRow::new(name, scope == CLUSTER, &receiver.spec)).await
}

/// Copies the headers of a receiver of the cluster. The deployers of the secret's namespace could otherwise change
/// them, and so stop the logs of all namespaces or send them to another account.
async fn store_copy(
    api: &Shared,
    name: &str,
    receiver: &mut LogReceiver,
    headers: &[(String, String)],
) -> Result<(), Problem> {
    // Older peers would reject the name of the secret.
    let feature = format!("{} {name}", LogReceiver::NAME);
    api.handle.request(Request::RequireProtocol { protocol: PROTOCOL_POOL, feature }).await?;
    let id = random().map(u64::from_be_bytes).map_err(|error| Problem::new(ErrorCode::Internal, error.to_string()))?;
    let lines: Vec<String> = headers.iter().map(|(name, value)| format!("{name}:{value}")).collect();
    // A secret cannot be empty.
    let text = if lines.is_empty() { "\n".into() } else { lines.join("\n") };
    api.secrets.put(receiver.use_copy(id), Some(text.into_bytes())).await?;
    Ok(())
}

async fn delete_copy(api: &Shared, copy: Option<String>) {
    if let Some(copy) = copy
        && let Err(error) = api.secrets.put(copy, None).await
    {
        tracing::warn!(%error, "cannot delete the secret of a log receiver");
    }
}

pub async fn remove(api: Shared, Segment(name): Segment, _: Options<NoOptions>) -> Answer<LogReceiverRow> {
    remove_in(&api, api.namespace(), name).await
}

pub async fn remove_for_cluster(api: Shared, Segment(name): Segment, _: Options<NoOptions>) -> Answer<LogReceiverRow> {
    remove_in(&api, CLUSTER, name).await
}

async fn remove_in(api: &Shared, scope: &str, name: String) -> Answer<LogReceiverRow> {
    let key = (scope.to_owned(), name.clone());
    let Some(setting) = api.read(move |view| view.setting::<LogReceiver>(&key.0, &key.1)).await? else {
        let hint = "`rialto log-receiver ls` lists the receivers; one of the cluster needs --cluster";
        return Err(Problem::not_found(format!("log receiver {name}")).at("name").hint(hint));
    };
    api.handle.submit(ClientRequest::Setting(SettingChange::remove::<LogReceiver>(api.user(), scope, &name))).await?;
    delete_copy(api, setting.value.secret_copy).await;
    api.answer_with(LogReceiverRow::new(name, scope == CLUSTER, &setting.value.spec)).await
}
