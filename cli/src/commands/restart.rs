//! `rialto restart`: restarts the tasks of an app or a service, or one task.

use rialto_client::{Client, new_change};
use rialto_protocol::model::AppSpec;

use super::deploy::fate::{Fate, standing};
use super::deploy::{settled, settling};
use crate::args::Restart;
use crate::exit::Failure;
use crate::name::Name;
use crate::output::{Output, say};

pub async fn restart(client: &Client, out: Output, restart: Restart) -> Result<(), Failure> {
    let name = Name::of(&restart.name);
    let found = client.app(name.app).await?.data;
    name.check(&found)?;
    let (app, mut spec) = (name.app, found.spec);
    // Wait only for the selected services.
    spec.services.retain(|service, _| name.means(service));
    if name.slot.is_some() {
        return one(client, out, &restart, &spec).await;
    }
    let (before, stood) = (settling(client, app, &spec).await?, standing(client, app).await);
    let changed = client.restart_app(app, name.service, new_change()).await?.data;
    say(format!("restarting {}", restart.name));
    if !restart.detach {
        let fate = Fate::of(client, name, stood).await?;
        settled(client, name, &spec, before, Some(&fate), restart.timeout).await?;
    }
    out.data(&changed, String::new)
}

/// Restarts one task without changing the app: its machine stops it, and the steward replaces it.
async fn one(client: &Client, out: Output, restart: &Restart, spec: &AppSpec) -> Result<(), Failure> {
    let service = Name::of(&restart.name).without_slot();
    let before = settling(client, service.app, spec).await?;
    let ended = client.restart(&restart.name).await?.data;
    say(format!("restarting {}", ended.task));
    if !restart.detach {
        settled(client, service, spec, before, None, restart.timeout).await?;
    }
    out.data(&ended, String::new)
}
