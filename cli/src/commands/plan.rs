//! `rialto plan`: shows the changes that a deploy would make, as a tree.

use std::fmt::Write;

use rialto_client::Client;
use rialto_protocol::api::plan::{Change, FieldChange, ServicePlan, TaskAction, WordedPlan};
use rialto_protocol::api::{ErrorCode, Resolved, conflict_remark, plan};
use rialto_protocol::model::AppSpec;
use serde_json::json;

use super::deploy::file::{self, LoadedApp};
use super::deploy::paths::LocalPaths;
use super::deploy::protection::Removal;
use super::deploy::secrets::{self, Secrets};
use super::deploy::selection::{self, Selection};
use super::deploy::{admission, build, deployed_spec, older_peer, origin};
use crate::args;
use crate::exit::Failure;
use crate::human;
use crate::namespace::in_suggestions;
use crate::output::{Output, one_line};
use crate::peer;

/// Compares the Compose files with the deployed app. It fails after the plan if a deploy would be refused.
pub async fn plan(client: &Client, out: Output, plan: &args::Plan) -> Result<(), Failure> {
    let mut loaded = selection::read(&plan.files, &plan.services)?;
    loaded.patch.report();
    peer::skip_removed(client).await;
    let other_project = origin::check(client, &loaded).await.err();
    older_peer::adapt(client, &mut loaded.spec).await?;
    let mut selected = Selection::of(client, &mut loaded, &plan.services).await?;
    let mut paths = LocalPaths::compare_selected(client, &mut loaded, &selected, None).await?;
    let mut notes = std::mem::take(&mut selected.notes);
    notes.append(&mut paths.notes);
    let deployed = deployed_spec(client, &loaded.app).await?;
    let removal = Removal::of(&loaded, &selected, deployed.as_ref());
    notes.extend(build::describe(&mut loaded, deployed.as_ref()));
    let LoadedApp { app, mut spec, secrets, warnings, builds, .. } = loaded;
    let (secrets, unread) = secrets::load_available(&secrets, &app);
    let mut found = compare(client, &app, &mut spec, &secrets, &selected, plan.resolve).await?;
    found.notes.splice(0..0, notes);
    found.notes.extend(unread);
    // Other services may name the image of one that is built.
    let is_built =
        |image: &String| builds.keys().any(|name| spec.services.get(name).is_some_and(|one| one.image == *image));
    let built = spec.services.iter().filter(|(_, service)| is_built(&service.image)).map(|(name, _)| name.clone());
    let mut check = admission::describe(&spec, &secrets, &paths, built.collect());
    check.services = selected.services;
    // A missing image is only a note, because it is often pushed between the plan and the deploy.
    if check.built.is_empty()
        && spec.services.values().any(|service| service.image != "host")
        && let Err(error) = client.check_images(&app, spec.clone()).await
        && error.code() == Some(ErrorCode::Unplaceable)
    {
        found.notes.push(one_line(&format!("a deploy would be refused: {error}")));
    }
    let refusal = match admission::for_plan(client, &app, &check, &mut found.notes).await? {
        None => secrets::backup_refusal(client, &app, &spec, &secrets, &mut found.notes).await?,
        refusal => refusal,
    };
    file::warn(&warnings);
    let data = json!({"plan": found, "app": spec, "warnings": file::as_json(&warnings)});
    out.data(&data, || format(&found, true, plan.show_secrets))?;
    if let Some(removal) = removal {
        removal.warn(&app);
    }
    other_project.or(refusal).map_or(Ok(()), Err)
}

/// Validates the Compose files without a peer.
pub fn offline(out: Output, plan: &args::Plan) -> Result<(), Failure> {
    let mut loaded = selection::read(&plan.files, &plan.services)?;
    loaded.patch.report();
    let selected = Selection::new(&mut loaded, &plan.services, None)?;
    let mut notes = LocalPaths::offline(&mut loaded)?.notes;
    selected.keep_others(&mut loaded.spec);
    notes.extend(selected.notes);
    notes.extend(build::describe(&mut loaded, None));
    notes.extend(super::deploy::offline::check(&loaded)?);
    let LoadedApp { app, spec, warnings, conditions, .. } = loaded;
    let mut found = WordedPlan::new(plan::plan(&app, None, &spec), None, &spec);
    found.notes.splice(0..0, notes);
    found.notes.extend(plan::volume_notes(&app, &spec, None));
    found.notes.extend(plan::survival_notes(&app, &spec, None));
    file::warn(&warnings);
    file::warn(&conditions);
    let warnings: Vec<_> = file::as_json(&warnings).into_iter().chain(file::as_json(&conditions)).collect();
    out.data(&json!({"plan": found, "app": spec, "warnings": warnings}), || format(&found, true, plan.show_secrets))
}

/// Resolves the images in `spec` with [`name_images`] and compares it and its secrets with the deployed app.
pub async fn compare(
    client: &Client,
    app: &str,
    spec: &mut AppSpec,
    secrets: &Secrets,
    selected: &Selection,
    resolve: bool,
) -> Result<WordedPlan, Failure> {
    selected.keep_others(spec);
    selected.skip_lookups_of_others(spec);
    let mut remarks = name_images(client, app, spec, resolve).await?;
    // The peer has also resolved the images of the others.
    remarks.retain(|remark| !selected.is_about_other(remark));
    selected.keep_others(spec);
    let updated;
    let mut found = match client.app(app).await {
        Ok(answer) => {
            spec.keep_sizes(Some(&answer.data.spec));
            let keeps_revisions = !plan::has_changed_limits(&answer.data.spec, spec)
                || admission::keeps_revisions(client, app, spec).await?;
            let mut found = plan::plan_in_cluster(app, Some(&answer.data.spec), spec, keeps_revisions);
            found.notes.extend(conflict_remark(app, answer.data.conflicts.len()));
            updated = secrets::updated(client, &mut found, secrets).await?;
            secrets::add_to_plan(client, &mut found, (&answer.data.spec, &selected.part_of(spec)), &updated).await?;
            WordedPlan::new(found, Some(&answer.data.spec), spec)
        }
        Err(error) if error.code() == Some(ErrorCode::NotFound) => {
            let mut found = plan::plan(app, None, spec);
            updated = secrets::updated(client, &mut found, secrets).await?;
            WordedPlan::new(found, None, spec)
        }
        Err(error) => return Err(error.into()),
    };
    found.secrets = updated;
    found.notes.extend(remarks);
    let spec = &selected.part_of(spec);
    for (name, service) in &spec.services {
        found.notes.extend(service.container.mounts.docker_notice().map(|notice| format!("{name}: {notice}")));
    }
    if spec.services.values().any(|service| service.container.mounts.has_named()) {
        let listed = client.volume_list().await?;
        found.notes.extend(plan::volume_notes(app, spec, Some(&listed.data.rows())));
        found.notes.extend(plan::survival_notes(app, spec, Some((&listed.data.volumes, listed.members_seen))));
        found.notes.extend(plan::site_notes(app, spec, &listed.data));
    } else {
        found.notes.extend(plan::survival_notes(app, spec, None));
    }
    Ok(found)
}

/// Expands the image names in `spec` and pins their digests. Returns a note for each image that could not be resolved.
/// With `resolve`, images that the app already uses are resolved again.
pub async fn name_images(
    client: &Client,
    app: &str,
    spec: &mut AppSpec,
    resolve: bool,
) -> Result<Vec<String>, Failure> {
    if spec.services.values().all(|service| service.image == "host" && service.container.pre_start.is_empty()) {
        return Ok(Vec::new());
    }
    let Resolved { digests, images, remarks } = client.image_digests(app, spec.clone(), resolve).await?.data;
    for (name, image) in images {
        if let Some(service) = spec.services.get_mut(&name) {
            service.image = image;
        }
    }
    for (name, digest) in digests {
        if let Some(service) = spec.services.get_mut(&name) {
            service.image_digest = Some(digest);
        }
    }
    Ok(remarks)
}

/// Formats a plan for users. Credentials are masked unless `show_secrets` is set.
pub fn format(plan: &WordedPlan, whole: bool, show_secrets: bool) -> String {
    if show_secrets { tree(plan, whole) } else { tree(&plan.masked(), whole) }
}

/// Formats the services and their changed settings. With `whole`, the settings of new services are included.
fn tree(plan: &WordedPlan, whole: bool) -> String {
    let mut text = match (plan.is_new, plan.changes_nothing()) {
        (true, _) => format!("{}: new\n", plan.app),
        (false, true) => format!("{}: no changes\n", plan.app),
        (false, false) => format!("{}\n", plan.app),
    };
    let last = plan.services.len().saturating_sub(1);
    for (at, service) in plan.services.iter().enumerate() {
        let (branch, trunk) = if at == last { ("└─", "  ") } else { ("├─", "│ ") };
        let _ = writeln!(text, "{branch} {} {}", sign(service.change), headline(service));
        let settings = plan.settings.get(&service.service).into_iter().flatten();
        for field in settings.filter(|_| whole || service.change != Change::Created) {
            let _ = writeln!(text, "{trunk}     {}", line(field));
        }
    }
    for secret in &plan.secrets {
        let _ = writeln!(text, "~ secret {} gets a new value", one_line(secret));
    }
    for note in &plan.notes {
        let _ = writeln!(text, "note: {}", in_suggestions(note));
    }
    text
}

fn sign(change: Change) -> char {
    match change {
        Change::Created => '+',
        Change::Changed => '~',
        Change::Removed => '-',
        Change::Unchanged => ' ',
    }
}

fn headline(service: &ServicePlan) -> String {
    let word = match service.change {
        Change::Created => "created",
        Change::Changed => "changed",
        Change::Removed => "removed",
        Change::Unchanged if service.restarts > 0 || service.each_machine.is_some() => "unchanged",
        Change::Unchanged => return format!("{}: unchanged", service.service),
    };
    let number = [
        (service.restarts, "restarts", "restart"),
        (service.starts, "starts", "start"),
        (service.stops, "stops", "stop"),
    ];
    let number = number.iter().filter(|(count, ..)| *count > 0).map(|(count, one, many)| {
        format!("{} {}", human::count(u64::from(*count), "task"), if *count == 1 { one } else { many })
    });
    let each = service.each_machine.map(|fate| match fate {
        TaskAction::Starts => "a task starts on each machine",
        TaskAction::Restarts => "the task on each machine restarts",
        TaskAction::Ends => "the task on each machine stops",
    });
    let parts: Vec<String> = number.chain(each.map(Into::into)).collect();
    let parts = match (parts.is_empty(), service.scheduled, service.change) {
        (false, ..) => parts.join(", "),
        (_, true, _) => "no task starts until its scheduled time".into(),
        (.., Change::Removed) => return format!("{}: {word}", service.service),
        _ => "no task restarts".into(),
    };
    format!("{}: {word}; {parts}", service.service)
}

fn line(field: &FieldChange) -> String {
    let name = one_line(&field.field);
    match (&field.before, &field.after) {
        (None, Some(after)) => format!("+ {name}: {}", shown_value(after)),
        (Some(before), None) => format!("- {name}: {}", shown_value(before)),
        (before, after) => {
            let or_nothing = |value: &Option<String>| value.as_deref().map(shown_value).unwrap_or_default();
            format!("~ {name}: {} -> {}", or_nothing(before), or_nothing(after))
        }
    }
}

/// A mask hides the rest of a value. This adds the end of the string or list, which the JSON output lacks.
fn shown_value(value: &str) -> String {
    let end = match value.as_bytes() {
        [b'"', .., b'*'] => "\"",
        [b'[', b'"', .., b'*'] => "\"]",
        _ => "",
    };
    one_line(value) + end
}

#[cfg(test)]
mod tests {
    use rialto_protocol::api::plan::Plan;

    use super::*;

    #[test]
    fn a_plan_is_a_tree() {
        let field = |field: &str, before: Option<&str>, after: Option<&str>| FieldChange {
            field: field.into(),
            before: before.map(Into::into),
            after: after.map(Into::into),
        };
        let service = |name: &str, change, fields, starts, restarts, stops| ServicePlan {
            service: name.into(),
            change,
            fields,
            starts,
            restarts,
            stops,
            each_machine: None,
            scheduled: false,
        };
        let fields = vec![
            field("environment.LEVEL", Some("\"1\""), Some("\"2\"")),
            field("environment.NEW", None, Some("\"x\"")),
            field("limits.pids", Some("5"), None),
        ];
        let plan = Plan {
            app: "shop".into(),
            is_new: false,
            services: vec![
                service("api", Change::Changed, fields, 1, 2, 0),
                service("db", Change::Unchanged, vec![], 0, 0, 0),
                service("old", Change::Removed, vec![], 0, 0, 1),
                service("web", Change::Created, vec![field("image", None, Some("\"nginx\""))], 3, 0, 0),
                ServicePlan {
                    each_machine: Some(TaskAction::Starts),
                    ..service("x", Change::Created, vec![], 0, 0, 0)
                },
                ServicePlan { scheduled: true, ..service("y", Change::Created, vec![], 0, 0, 0) },
            ],
            notes: vec!["db may run twice".into()],
        };
        let mut worded = WordedPlan::default();
        worded.settings = plan.services.iter().map(|one| (one.service.clone(), one.fields.clone())).collect();
        worded.plan = plan;
        let wanted = "\
shop
├─ ~ api: changed; 2 tasks restart, 1 task starts
│      ~ environment.LEVEL: \"1\" -> \"2\"
│      + environment.NEW: \"x\"
│      - limits.pids: 5
├─   db: unchanged
├─ - old: removed; 1 task stops
├─ + web: created; 3 tasks start
│      + image: \"nginx\"
├─ + x: created; a task starts on each machine
└─ + y: created; no task starts until its scheduled time
note: db may run twice
";
        assert_eq!(tree(&worded, true), wanted);
        assert_eq!(tree(&worded, false), wanted.replace("│      + image: \"nginx\"\n", ""));
        worded.plan = Plan { app: "shop".into(), ..Plan::default() };
        assert_eq!(tree(&worded, true), "shop: no changes\n");
        worded.secrets = vec!["shop/key".into()];
        assert_eq!(tree(&worded, true), "shop\n~ secret shop/key gets a new value\n");
    }

    #[test]
    fn a_masked_value_gets_its_closing_quote() {
        assert_eq!(shown_value(r#""postgres://app:********"#), r#""postgres://app:********""#);
        assert_eq!(shown_value(r#"["redis-cli","-a","********"#), r#"["redis-cli","-a","********"]"#);
        for whole in ["********", r#""a*""#, r#"["ls","*"]"#] {
            assert_eq!(shown_value(whole), whole);
        }
    }
}
