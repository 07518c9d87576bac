//! Runs this machine's log forwarder for as long as the cluster has a receiver.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use rialto_node_otlp::{Buffers, Endpoint, Forwarder, ReceiverId, Status, discard};
use rialto_node_outbound::{Client, Error, Request};
use rialto_operations::forwarding::{LogReceiver, parse_headers};
use rialto_protocol::model::setting::Setting;

use crate::Api;

/// The pause after the buffers could not be opened or deleted.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A receiver's setting, and the incarnation of its namespace.
type Wanted = (Setting<LogReceiver>, u32);

/// The buffers of the forwarder, while it runs.
#[derive(Default)]
pub struct Running(Mutex<Option<Buffers>>);

impl Running {
    pub async fn status(&self) -> Vec<Status> {
        let buffers = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        match buffers {
            Some(buffers) => buffers.status().await,
            None => Vec::new(),
        }
    }

    fn set(&self, buffers: Option<Buffers>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = buffers;
    }
}

/// Follows the settings until the peer shuts down.
pub async fn serve(api: Arc<Api>) {
    let mut forwarder = None;
    api.closing.run_until_cancelled(follow(&api, &mut forwarder)).await;
    if let Some(forwarder) = forwarder {
        forwarder.stop().await;
    }
}

async fn follow(api: &Arc<Api>, forwarder: &mut Option<Forwarder>) {
    let (mut applied, mut has_failed) = (None, false);
    loop {
        let changed = api.handle.cluster_change();
        let wanted = api.handle.watch(|brain, now| {
            let view = brain.view(now);
            let with_incarnation = |setting: Setting<LogReceiver>| {
                let incarnation = view.incarnation_of(&setting.scope);
                (setting, incarnation)
            };
            view.settings().into_iter().map(with_incarnation).collect::<Vec<Wanted>>()
        });
        let Some(wanted) = wanted.await else { return };
        if applied.as_ref() != Some(&wanted) {
            let result = apply(api, forwarder, &wanted).await;
            if let (Err(error), false) = (&result, has_failed) {
                tracing::warn!(%error, "cannot set up the buffers of the log receivers; retrying");
            }
            (has_failed, applied) = (result.is_err(), result.ok().map(|()| wanted));
        }
        if has_failed {
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else if !changed.await {
            return;
        }
    }
}

async fn apply(api: &Arc<Api>, running: &mut Option<Forwarder>, wanted: &[Wanted]) -> io::Result<()> {
    if wanted.is_empty() {
        api.forwarding.set(None);
        if let Some(forwarder) = running.take() {
            forwarder.stop().await;
        }
        return discard(&api.here.data).await;
    }
    let forwarder = match running {
        Some(forwarder) => forwarder,
        None => {
            let claims = api.handle.read(|brain, now| brain.view(now).own_live_claims()).await.unwrap_or_default();
            let tasks = claims.iter().map(|claim| (claim.id.hex(), claim.task.clone())).collect();
            running.insert(Forwarder::new(&api.here.data, api.machine.clone(), tasks))
        }
    };
    api.forwarding.set(Some(forwarder.buffers()));
    let receivers: BTreeMap<_, _> = wanted.iter().map(|wanted| endpoint(api, wanted)).collect();
    forwarder.configure(receivers).await
}

fn endpoint(api: &Arc<Api>, (setting, incarnation): &Wanted) -> (ReceiverId, Endpoint) {
    let Setting { scope, name, value, .. } = setting;
    let id = ReceiverId { scope: scope.clone(), incarnation: *incarnation, name: name.clone(), since: value.since };
    let (owner, receiver) = (api.clone(), Arc::new(value.clone()));
    let endpoint = Endpoint {
        // Both sides of a partition can write the same version.
        version: setting.version.wrapping_add(setting.at),
        url: value.spec.endpoint(),
        client: client(api, scope, value).unwrap_or_else(|_| crate::outbound::client(&api.handle, scope)),
        headers: Arc::new(move || {
            let (api, receiver) = (owner.clone(), receiver.clone());
            async move { headers(&api, &receiver).await }.boxed()
        }),
    };
    (id, endpoint)
}

/// The client for a receiver. It fails if the CA is malformed.
pub(super) fn client(api: &Api, scope: &str, receiver: &LogReceiver) -> Result<Client, Error> {
    let client = crate::outbound::client(&api.handle, scope);
    match &receiver.spec.ca {
        Some(ca) => client.trusting(ca),
        None => Ok(client),
    }
}

/// Reads a receiver's headers from the current value of its secret.
pub(super) async fn headers(api: &Api, receiver: &LogReceiver) -> Result<Vec<(String, String)>, String> {
    let (Some(name), Some(stored)) = (&receiver.spec.headers_secret, receiver.secret()) else { return Ok(Vec::new()) };
    let unusable = |why: String| format!("cannot use secret {name}: {why}");
    let secret = api.secrets.read(stored).await;
    let secret = secret.map_err(|error| unusable(error.to_string()))?;
    let headers = parse_headers(&secret.ok_or_else(|| unusable("it is not set".into()))?).map_err(unusable)?;
    let request = Request::get(&receiver.spec.url);
    let request = headers.iter().fold(request, |request, (name, value)| request.header(name, value));
    request.validate().map(|()| headers).map_err(|error| unusable(error.to_string()))
}
