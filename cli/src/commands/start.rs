//! `rialto start`: undoes `rialto stop`.

use rialto_client::{Client, new_change};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::{AppSpec, ServiceSpec};

use super::deadline::Deadline;
use super::deploy::{track_readiness, wait_until_ready};
use crate::args::Start;
use crate::exit::{Exit, Failure};
use crate::name::Name;
use crate::output::{Output, report};

pub async fn start(client: &Client, out: Output, start: Start, deadline: &Deadline) -> Result<(), Failure> {
    // A wrong name starts nothing.
    let mut targets = Vec::new();
    for whole in &start.names {
        let name = Name::of(whole);
        if name.app.is_empty() || name.slot.is_some_and(|slot| slot != "1") {
            return Err(Failure::usage(format!("'{whole}' is not an app or service name")));
        }
        let app = client.app(name.app).await?.data;
        name.check(&app)?;
        let readiness = track_readiness(client, name.app, &named(app.spec, name)).await?;
        // `stop` accepts the name of a service's only task.
        targets.push((name.without_slot(), readiness));
    }
    let mut changes = Vec::new();
    for (name, _) in &targets {
        let changed = match client.start_app(name.app, name.service, new_change()).await {
            // A peer of protocol 3 lacks the route.
            Err(error) if error.code() == Some(ErrorCode::NotFound) && client.app(name.app).await.is_ok() => {
                let failure = Failure::new(Exit::Refused, "this peer's version cannot undo a stop");
                return Err(failure.hint("use an upgraded peer, or `rialto scale APP.SERVICE=N`"));
            }
            answer => answer?.data,
        };
        let whole = name.whole;
        report(if changed.changed { format!("starting {whole}") } else { format!("{whole} is not stopped") });
        changes.push(changed);
    }
    for (name, readiness) in targets {
        let spec = named(client.app(name.app).await?.data.spec, name);
        let is_left = |service: &ServiceSpec| service.replicas == 0 && !service.container.network.sidecar;
        for (service, _) in spec.services.iter().filter(|(_, service)| is_left(service)) {
            report(format!("note: {}.{service} stays at 0 replicas, because no stop put it there", name.app));
        }
        if !start.detach {
            wait_until_ready(client, name, &spec, readiness, None, deadline).await?;
        }
    }
    out.data(&changes, String::new)
}

fn named(mut spec: AppSpec, name: Name<'_>) -> AppSpec {
    spec.services.retain(|service, _| name.means(service));
    spec
}
