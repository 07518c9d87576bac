//! `rialto namespace`: creates, changes, lists and removes namespaces.

use rialto_client::Client;
use rialto_protocol::api::{AmountChanges, DefaultBackupBody, NamespaceBody, listed};
use rialto_protocol::model::Resources;
use rialto_protocol::model::namespace::Namespace;

use crate::args::{Namespace as Action, NamespaceSettings};
use crate::exit::{Exit, Failure};
use crate::output::{Output, one_line, report};
use crate::{amounts, human, table};

pub async fn namespace(client: &Client, out: Output, action: Action) -> Result<(), Failure> {
    match action {
        Action::Create(settings) => {
            let body = body(&settings, &Namespace::new(&settings.name));
            let created = client.create_namespace(&settings.name, &body).await?.data;
            check_stored(&body, &created)?;
            report(format!("created namespace {}", created.name));
            out.data(&created, String::new)
        }
        Action::Set(settings) => {
            let body = body(&settings, &client.inspect_namespace(&settings.name).await?.data);
            let changed = client.change_namespace(&settings.name, &body).await?.data;
            check_stored(&body, &changed)?;
            report(format!("updated namespace {}", changed.name));
            out.data(&changed, String::new)
        }
        Action::Ls => {
            let namespaces = client.namespaces().await?.data.namespaces;
            let header = ["NAME", "WEIGHT", "GUARANTEED", "LIMIT", "HOST ACCESS"];
            out.data(&namespaces, || table::table(&header, &[], &namespaces.iter().map(row).collect::<Vec<_>>()))
        }
        Action::Inspect { name } => {
            let namespace = client.inspect_namespace(&name).await?.data;
            out.data(&namespace, || details(&namespace))
        }
        Action::Rights { name } => super::rights::list(client, out, &name).await,
        Action::Rm { names } => {
            let mut removed = Vec::new();
            for name in names {
                let settings = listed(settings_of(client, &name).await);
                if !settings.is_empty() {
                    report(one_line(&format!("warning: these end with namespace {name}: {settings}")));
                }
                removed.push(client.remove_namespace(&name).await?.data);
                report(format!("removed namespace {name}"));
            }
            out.data(&removed, String::new)
        }
    }
}

/// The settings that the removal of a namespace deletes. An older peer has none, and the removal reports other errors.
async fn settings_of(client: &Client, namespace: &str) -> Vec<String> {
    let client = client.clone().with_namespace(namespace.to_string());
    let mut found = Vec::new();
    if let Ok(answer) = client.sources().await {
        found.extend(answer.data.sources.iter().map(|row| format!("source {}", row.spec.name)));
    }
    if let Ok(answer) = client.notify_targets().await {
        let own = answer.data.targets.iter().filter(|row| row.namespace.is_some());
        found.extend(own.map(|row| format!("notification target {}", row.name)));
    }
    if let Ok(answer) = client.log_receivers().await {
        let own = answer.data.receivers.iter().filter(|row| !row.cluster);
        found.extend(own.map(|row| format!("log receiver {}", row.name)));
    }
    found
}

fn body(settings: &NamespaceSettings, current: &Namespace) -> NamespaceBody {
    let mut body = NamespaceBody::default();
    body.guaranteed = merged(&settings.guaranteed, &current.quota.guaranteed);
    body.limit = merged(&settings.limit, &current.quota.limit);
    body.weight = settings.weight;
    body.hard = (settings.hard || settings.soft).then_some(settings.hard);
    body.allow.clone_from(&settings.allow);
    body.disallow.clone_from(&settings.disallow);
    body.ports = settings.ports.as_ref().map(|ports| ports.0.clone());
    body.add_domains.clone_from(&settings.domain);
    body.remove_domains.clone_from(&settings.remove_domain);
    body.priorities = settings.priorities;
    body.default_limits = merged(&settings.default_limits, &current.policy.default_limits);
    body.reclaim_grace_ms = settings.reclaim_grace.map(|grace| grace.as_millis().try_into().unwrap_or(u64::MAX));
    body.min_runtime_ms = settings.min_runtime.map(|time| time.as_millis().try_into().unwrap_or(u64::MAX));
    let mut backup = DefaultBackupBody::default();
    backup.to = settings.backup_to.clone().map(|to| if to == amounts::NONE { String::new() } else { to });
    (backup.secret, backup.schedule) = (settings.backup_secret.clone(), settings.backup_schedule.clone());
    backup.keep = settings.backup_keep;
    body.backup = Some(backup).filter(|backup| *backup != DefaultBackupBody::default());
    body
}

/// A peer ignores the settings that it does not know.
fn check_stored(body: &NamespaceBody, stored: &Namespace) -> Result<(), Failure> {
    let has_backup = body.backup.as_ref().is_some_and(|backup| backup.to.as_deref() != Some(""));
    let has_domains = !body.add_domains.is_empty() || !body.remove_domains.is_empty();
    let has_min_runtime = body.min_runtime_ms.is_some_and(|ms| ms > 0);
    let ignored = match () {
        () if has_backup && stored.backup.is_none() => "a default backup",
        () if has_domains && stored.policy.domains.is_none() => "domains",
        () if has_min_runtime && stored.policy.min_runtime_ms == 0 => "a minimum run time",
        () => return Ok(()),
    };
    Err(Failure::new(Exit::Failed, format!("the peer is too old for {ignored}")).hint("upgrade rialtod"))
}

/// Combines the occurrences of an option. An empty one removes all current amounts.
fn merged(options: &[AmountChanges], current: &Resources) -> AmountChanges {
    let mut changes = AmountChanges::new();
    for option in options {
        match option.is_empty() {
            true => changes = current.0.keys().map(|name| (name.clone(), None)).collect(),
            false => changes.extend(option.clone()),
        }
    }
    changes
}

fn row(namespace: &Namespace) -> Vec<String> {
    let Namespace { name, quota, policy, .. } = namespace;
    let limit = or_none(amounts::show(&quota.limit)) + if quota.hard { " (hard)" } else { "" };
    let guaranteed = or_none(amounts::show(&quota.guaranteed));
    vec![name.clone(), quota.weight.to_string(), guaranteed, limit, or_none(policy.allow.join(", "))]
}

fn details(namespace: &Namespace) -> String {
    let policy = &namespace.policy;
    let range = |(first, last): &(u16, u16)| if first == last { first.to_string() } else { format!("{first}-{last}") };
    let mut pairs: Vec<_> =
        ["name", "weight", "guaranteed", "limit", "host access"].into_iter().zip(row(namespace)).collect();
    pairs.extend([
        ("ports", or_none(policy.ports.iter().map(range).collect::<Vec<_>>().join(", "))),
        ("domains", or_none(namespace.domains().collect::<Vec<_>>().join(", "))),
        ("priorities", format!("{}..{}", policy.priorities.0, policy.priorities.1)),
        ("default limits", or_none(amounts::show(&policy.default_limits))),
        ("reclaim grace", human::seconds(policy.reclaim_grace_ms.div_ceil(1_000))),
    ]);
    if policy.min_runtime_ms > 0 {
        pairs.push(("minimum run time", human::seconds(policy.min_runtime_ms.div_ceil(1_000))));
    }
    if let Some(backup) = &namespace.backup {
        pairs.extend([
            ("backup to", backup.to.clone()),
            ("backup secret", backup.secret.as_ref().map(|secret| secret.of("")).unwrap_or_default()),
            ("backup schedule", backup.cron().cron),
            ("backup keep", if backup.keep.is_empty() { "all".into() } else { backup.keep.to_string() }),
        ]);
    }
    table::pairs(&pairs)
}

fn or_none(text: String) -> String {
    if text.is_empty() { amounts::NONE.into() } else { text }
}
