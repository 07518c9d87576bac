//! Runs this machine's log forwarder for as long as the cluster has a receiver.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use futures::FutureExt;
use rialto_node_otlp::{Buffers, Endpoint, Forwarder, ReceiverId, Status, discard};
use rialto_node_outbound::{Client, Error, Request};
use rialto_node_runner::{Failure, Name, succeeded, supervise};
use rialto_operations::forwarding::{LogReceiver, parse_headers};
use rialto_protocol::model::setting::Setting;
use tokio_util::sync::CancellationToken;

use crate::Context;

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

/// The forwarder outlives a restart of the worker, because two must never share the buffers.
pub(crate) fn start(context: &Arc<Context>) {
    let never = CancellationToken::new();
    supervise(Name::LogReceivers, &never, (context.clone(), None), |(context, forwarder)| {
        Box::pin(serve(context, forwarder))
    });
}

/// Follows the settings until the peer shuts down, and then lets the forwarder finish its round.
async fn serve(context: &Arc<Context>, forwarder: &mut Option<Forwarder>) -> Result<(), Failure> {
    if let Some(Err(error)) = context.closing.run_until_cancelled(follow(context, forwarder)).await {
        return Err(format!("cannot set up the buffers of the log receivers: {error}").into());
    }
    if let Some(forwarder) = forwarder.take() {
        forwarder.stop().await;
    }
    Ok(())
}

async fn follow(context: &Arc<Context>, forwarder: &mut Option<Forwarder>) -> io::Result<()> {
    let mut applied = None;
    loop {
        let changed = context.handle.cluster_change();
        let wanted = context.watch(|view| {
            let with_incarnation = |setting: Setting<LogReceiver>| {
                let incarnation = view.incarnation_of(&setting.scope);
                (setting, incarnation)
            };
            view.settings().into_iter().map(with_incarnation).collect::<Vec<Wanted>>()
        });
        let Ok(wanted) = wanted.await else { return Ok(()) };
        if applied.as_ref() != Some(&wanted) {
            apply(context, forwarder, &wanted).await?;
            applied = Some(wanted);
        }
        succeeded();
        if !changed.await {
            return Ok(());
        }
    }
}

async fn apply(context: &Arc<Context>, running: &mut Option<Forwarder>, wanted: &[Wanted]) -> io::Result<()> {
    if wanted.is_empty() {
        context.forwarding.set(None);
        if let Some(forwarder) = running.take() {
            forwarder.stop().await;
        }
        return discard(&context.data).await;
    }
    let forwarder = match running {
        Some(forwarder) => forwarder,
        None => {
            let claims = context.read(|view| view.own_live_claims()).await.unwrap_or_default();
            let tasks = claims.iter().map(|claim| (claim.id.hex(), claim.task.clone())).collect();
            running.insert(Forwarder::new(&context.data, context.machine.clone(), tasks))
        }
    };
    context.forwarding.set(Some(forwarder.buffers()));
    let receivers: BTreeMap<_, _> = wanted.iter().map(|wanted| endpoint(context, wanted)).collect();
    forwarder.configure(receivers).await
}

fn endpoint(context: &Arc<Context>, (setting, incarnation): &Wanted) -> (ReceiverId, Endpoint) {
    let Setting { scope, name, value, .. } = setting;
    let id = ReceiverId { scope: scope.clone(), incarnation: *incarnation, name: name.clone(), since: value.since };
    let (owner, receiver) = (context.clone(), Arc::new(value.clone()));
    let endpoint = Endpoint {
        // Both sides of a partition can write the same version.
        version: setting.version.wrapping_add(setting.at),
        url: value.spec.endpoint(),
        client: client(context, scope, value).unwrap_or_else(|_| crate::outbound::client(&context.handle, scope)),
        headers: Arc::new(move || {
            let (context, receiver) = (owner.clone(), receiver.clone());
            async move { headers(&context, &receiver).await }.boxed()
        }),
    };
    (id, endpoint)
}

/// The client for a receiver. It fails if the CA is malformed.
pub fn client(context: &Context, scope: &str, receiver: &LogReceiver) -> Result<Client, Error> {
    let client = crate::outbound::client(&context.handle, scope);
    match &receiver.spec.ca {
        Some(ca) => client.trusting(ca),
        None => Ok(client),
    }
}

/// Reads a receiver's headers from the current value of its secret.
pub async fn headers(context: &Context, receiver: &LogReceiver) -> Result<Vec<(String, String)>, String> {
    let (Some(name), Some(stored)) = (&receiver.spec.headers_secret, receiver.secret()) else { return Ok(Vec::new()) };
    let unusable = |why: String| format!("cannot use secret {name}: {why}");
    let secret = context.secrets.read(stored).await;
    let secret = secret.map_err(|error| unusable(error.to_string()))?;
    let headers = parse_headers(&secret.ok_or_else(|| unusable("it is not set".into()))?).map_err(unusable)?;
    let request = Request::get(&receiver.spec.url);
    let request = headers.iter().fold(request, |request, (name, value)| request.header(name, value));
    request.validate().map(|()| headers).map_err(|error| unusable(error.to_string()))
}
