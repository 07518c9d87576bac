//! `rialto start`: undoes `rialto stop`.

use rialto_client::{Client, new_change};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::{AppSpec, ServiceSpec};

use super::change::{Before, Submitted, unconfirmed};
use super::deadline::Deadline;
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
        let before = if start.detach { Before::default() } else { Before::read(client, name.app).await };

        // A start that changes nothing asks that the running services stay so.
        let mut running = app.spec;
        running.services.retain(|_, service| service.replicas > 0);

        // `stop` accepts the name of a service's only task.
        targets.push((name.without_slot(), before, running));
    }
    let mut changes = Vec::new();
    for (name, ..) in &targets {
        let id = new_change();
        let changed = match client.start_app(name.app, name.service, id).await {
            // A peer of protocol 3 lacks the route.
            Err(error) if error.code() == Some(ErrorCode::NotFound) && client.app(name.app).await.is_ok() => {
                let failure = Failure::new(Exit::Refused, "this peer's version cannot undo a stop");
                return Err(failure.hint("use an upgraded peer, or `rialto scale APP.SERVICE=N`"));
            }
            answer => answer.map_err(|error| unconfirmed(error, id))?.data,
        };
        let whole = name.whole;
        report(if changed.changed { format!("starting {whole}") } else { format!("{whole} is not stopped") });
        changes.push(Submitted::announce(changed, id));
    }
    for (submitted, (name, before, running)) in changes.iter_mut().zip(targets) {
        let spec = named(client.app(name.app).await?.data.spec, name);
        let is_left = |service: &ServiceSpec| service.replicas == 0 && !service.container.network.sidecar;
        for (service, _) in spec.services.iter().filter(|(_, service)| is_left(service)) {
            report(format!("note: {}.{service} stays at 0 replicas, because no stop put it there", name.app));
        }
        if !start.detach {
            let names = [name.whole.to_string()];
            submitted.wait(client, &names, &before, deadline).await?;
            submitted.require_unreplaced(client, &names, &running).await?;
        }
    }
    out.data(&changes, String::new)
}

fn named(mut spec: AppSpec, name: Name<'_>) -> AppSpec {
    spec.services.retain(|service, _| name.means(service));
    spec
}
