//! `rialto deploy`: submits an app and waits until it runs.
//!
//! `file` loads the Compose files, `paths` transfers the local paths that they mount, `build` builds their images, and
//! `secrets` stores their secrets. `admission` finds a refusal before anything is changed, and `origin` detects
//! another project of the same name. `older_peer` omits what an older peer would refuse. `selection` limits
//! the deploy to some services. `passwords` keeps the backups' password out of builds and mounted directories.
//! `protection` guards the app's mirrors and backups, and `advice` leaves out what earlier deploys have said.
//!
//! While the command waits for the change's result, `progress` and `tree` report progress.

pub mod admission;
mod advice;
pub mod build;
pub mod file;
mod local_files;
pub mod offline;
pub mod older_peer;
pub mod origin;
pub mod passwords;
pub mod paths;
mod problems;
pub mod progress;
pub mod protection;
pub mod secrets;
pub mod selection;
mod tree;

use rialto_client::{Client, Error};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::plan::WordedPlan;
use rialto_protocol::model::AppSpec;

use super::change::{Before, Submitted, unconfirmed};
use super::deadline::Deadline;
use super::plan;
use crate::args::Deploy;
use crate::exit::Failure;
use crate::output::{Output, one_line, report};
use crate::{peer, prompt};
use advice::Given;
use build::Selection;
use paths::LocalPaths;
use protection::Removal;

pub async fn deploy(client: &Client, out: Output, deploy: Deploy, deadline: &Deadline) -> Result<(), Failure> {
    let mut loaded = deadline.excluding(|| selection::read(&deploy.files, &deploy.services))?;
    loaded.patch.report();
    peer::skip_removed(client).await;
    let deployed = deployed_spec(client, &loaded.app).await?;
    let warnings = advice::warn_once(client, &loaded.app, deployed.is_some(), &loaded.warnings).await;
    origin::check(client, &loaded).await?;
    older_peer::adapt(client, &mut loaded.spec).await?;
    let mut selected = selection::Selection::of(client, &mut loaded, &deploy.services).await?;
    secrets::keep_stored_password(client, &mut loaded.secrets, &loaded.app).await?;
    let secrets = secrets::load(&loaded.secrets, &loaded.app)?;
    let paths = LocalPaths::compare_selected(client, &mut loaded, &selected, Some(deadline)).await?;

    // A build can take minutes, so this refusal comes first. Scripts pass --yes by habit, so it is no consent.
    let removal = Removal::of(&loaded, &selected, deployed.as_ref());
    let will_ask = prompt::is_interactive() && !deploy.yes;
    if let Some(removal) = &removal
        && !(will_ask || deploy.drop_protection)
    {
        removal.refuse_accident(&loaded.app)?;
    }

    let selection = match (deploy.build, deploy.no_build) {
        (true, _) => Selection::All,
        (_, true) => Selection::None,
        _ => Selection::Needed,
    };
    let mut built = build::run(client, &mut loaded, selection, deadline).await?;
    let file::LoadedApp { app, mut spec, origin, .. } = loaded;
    let mut plan = plan::compare(client, &app, &mut spec, &secrets, &selected, deploy.resolve).await?;
    plan.notes.splice(0..0, selected.notes.drain(..).chain(paths.new_notes()).chain(built.notes.drain(..)));
    secrets::protect_others(client, &app, &spec, &secrets, &selected.services).await?;

    let mut given = Given::of(client, &app, deployed.as_ref()).await?;
    given.keep_new(&mut plan.notes);
    show(&plan, deploy.show_secrets);
    let mut question = format!("deploy {app}?");
    if let Some(removal) = &removal {
        removal.warn(&app);
        question = format!("deploy {app}, and remove this protection?");
    }

    let mut check = admission::describe(&spec, &secrets, &paths, built.users(&spec));
    check.services.clone_from(&selected.services);
    // The peer checks the images of every deploy, but only after the transfers.
    let has_transfers =
        !secrets.is_empty() || !check.built.is_empty() || spec.services.values().any(paths::needs_transfer);
    if has_transfers && spec.services.values().any(|service| service.image != "host") {
        client.check_images(&app, spec.clone()).await?;
    }
    let unplaceable = admission::require(client, &app, &check, !deploy.detach).await?;
    // An empty plan needs no confirmation.
    if !plan.changes_nothing() || !check.seeded.is_empty() {
        deadline.excluding(|| prompt::confirm(&question, deploy.yes))?;
    }
    built.import(client, deadline).await?;
    let created = paths.transfer(client, &app, &spec, deadline).await?;
    let before = if deploy.detach { Before::default() } else { Before::read(client, &app).await };
    let id = warnings.stamp(origin.new_change());
    let changed = match secrets::deploy(client, &app, &spec, &secrets, &selected.services, id).await {
        Ok(changed) => changed,
        Err(error) => {
            // After any other error, the deploy may still take effect.
            if matches!(error, Error::Refused(_)) {
                created.remove(client).await;
            }
            return Err(unconfirmed(error, id));
        }
    };
    match (changed.changed, changed.copies) {
        (false, _) => report(format!("{app} is already up to date")),
        (true, 1) => report(format!("{app} accepted; stored only on this peer so far")),
        (true, copies) => report(format!("{app} accepted; stored on {copies} peers")),
    }
    let mut submitted = Submitted::announce(changed, id);
    if !deploy.detach {
        let names = selected.names(&app);
        submitted.wait(client, &names, &before, deadline).await?;
        if plan.is_empty() {
            submitted.require_unreplaced(client, &names, &spec).await?;
        }
        given.report_pulled_images(client, &app, &spec).await;
    }
    if let Some(reason) = unplaceable {
        report(format!("warning: {}", one_line(&reason)));
    }
    report_urls(client, &app, &selected.part_of(&spec), &given).await;
    out.data(&submitted, String::new)
}

/// Prints the URLs of the services in `spec`. The deploy has succeeded, so a failure to list them is no error.
async fn report_urls(client: &Client, app: &str, spec: &AppSpec, given: &Given) {
    if spec.routes().next().is_none() {
        return;
    }
    let Ok(listed) = client.routes_here().await else { return };
    let own = listed.data.routes.iter().filter(|row| row.app == app && spec.services.contains_key(&row.service));
    for row in own.clone() {
        report(one_line(&match row.reason.as_ref().filter(|_| row.state == "refused") {
            Some(reason) => format!("warning: the route {} of {} is not served: {reason}", row.host, row.service),
            None => format!("{app}.{} is at {}", row.service, row.url),
        }));
    }
    super::route::certificate_notes(own.filter(|row| !given.knows_certificate(row))).into_iter().for_each(report);
}

/// Returns the spec of an app, or `None` if the app is not deployed.
pub async fn deployed_spec(client: &Client, app: &str) -> Result<Option<AppSpec>, Failure> {
    match client.app(app).await {
        Ok(answer) => Ok(Some(answer.data.spec)),
        Err(error) if error.code() == Some(ErrorCode::NotFound) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Prints the whole plan on a terminal, and only its notes otherwise.
fn show(plan: &WordedPlan, show_secrets: bool) {
    if prompt::is_interactive() {
        report(plan::format(plan, false, show_secrets).trim_end());
    } else {
        plan.notes.iter().for_each(|note| report(format!("note: {note}")));
    }
}
