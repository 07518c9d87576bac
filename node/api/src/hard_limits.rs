//! Hard limits in the API: writes them to the lock group, lists the rights, and frees those of a dead machine.

use std::time::Duration;

use axum::Json;
use rialto_protocol::api::{DeclaredOff, Envelope, ErrorCode, NamespaceBody, NamespaceRights};
use rialto_protocol::event::Request;
use rialto_protocol::model::Resources;
use rialto_protocol::model::namespace::Namespace;
use rialto_protocol::rights::{Operation, RightsRequest, RightsResponse};
use rialto_protocol::view::Eligible;
use rialto_protocol::wire::PROTOCOL_SAFETY;
use tokio::time::{Instant, sleep};

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, Segment};

/// How long a request is repeated. It covers the election of a leader.
const RETRY_FOR: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Sends a request to the lock group. `action` is the subject of the error message.
async fn send(api: &Shared, request: RightsRequest, action: &str) -> Result<RightsResponse, Problem> {
    let until = Instant::now() + api.handle.exchange_time(RETRY_FOR);
    loop {
        match api.voters.rights(request.clone()).await {
            Ok(response) => return Ok(response),
            Err(_) if Instant::now() < until => sleep(RETRY_PAUSE).await,
            Err(cause) => {
                let message = format!("{action} needs a quorum of the lock group: {cause}");
                let hint = "repeat the command when `rialto locks status` shows a quorum";
                return Err(Problem::new(ErrorCode::Unreachable, message).hint(hint));
            }
        }
    }
}

/// Writes a namespace's hard limit to the lock group, if the request sets it. This must precede the ledger's record.
pub(super) async fn set(api: &Shared, namespace: &Namespace, body: &NamespaceBody) -> Result<(), Problem> {
    if !namespace.quota.hard || body.hard.is_none() && body.limit.is_empty() {
        return Ok(());
    }
    api.handle.request(Request::RequireProtocol { protocol: PROTOCOL_SAFETY, feature: "a hard limit".into() }).await?;
    let (name, limit) = (namespace.name.clone(), namespace.quota.limit.clone());
    let requests = api.read_unconfined(move |view| view.hard_limit_requests(&name, &limit));
    for request in requests.await? {
        send(api, request, "setting a hard limit").await?;
    }
    Ok(())
}

/// Deletes a hard limit from the lock group after the ledger has dropped it. A failure leaves only an unused key.
pub(super) async fn unset(api: &Shared, namespace: &str) {
    if let Err(error) = api.voters.rights(RightsRequest::new(namespace, Operation::Limit(Resources::default()))).await {
        tracing::debug!(namespace, error, "cannot delete a hard limit from the lock group");
    }
}

/// Lists the machines that hold a namespace's rights.
pub async fn rights(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
) -> Result<Json<Envelope<NamespaceRights>>, Problem> {
    let quota = super::namespaces::existing(&api, &name).await?.quota;
    if !quota.hard {
        let problem = Problem::invalid(format!("namespace {name} has no hard limit, so machines hold no rights"));
        return Err(problem.hint(format!("set one with `rialto namespace update {name} --limit cpus=N --hard`")));
    }
    let listed = send(&api, RightsRequest::new(&name, Operation::List), "listing rights").await?;
    api.answer(move |view| Ok(view.describe_rights(&name, &quota.limit, listed))).await
}

/// Frees a dead machine's rights in every namespace. The machine stays a member, and draws new rights after a reboot.
pub async fn declare_off(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
) -> Result<Json<Envelope<DeclaredOff>>, Problem> {
    let found = api.read_unconfined(move |view| {
        let hard = view.namespaces().filter(|namespace| namespace.quota.hard).map(|namespace| namespace.name.clone());
        view.find_machine(&name, Eligible::Removable).map(|found| (found, hard.collect::<Vec<_>>()))
    });
    let ((peer, row), namespaces) = found.await??;
    if !matches!(row.state.as_str(), "down" | "left") {
        let problem = Problem::invalid(format!("{} is not down, so its tasks may be running", row.name)).at("machine");
        return Err(problem.hint("switch it off, and wait until `rialto machine ls` shows it as down"));
    }
    for namespace in &namespaces {
        send(&api, RightsRequest::new(namespace, Operation::Forfeit(vec![peer])), "freeing a machine's rights").await?;
    }
    api.answer_with(DeclaredOff::new(row.name, namespaces)).await
}
