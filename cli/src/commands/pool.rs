//! `rialto pool`: creates, changes, shows and removes machine pools. `settings` applies the flags to a definition.

mod settings;

use std::collections::{BTreeMap, BTreeSet};

use rialto_client::{Client, Error};
use rialto_protocol::api::{MachineRow, PoolMachineRow, PoolRow, PoolSummary, listed};
use rialto_protocol::model::access::Role;
use rialto_protocol::model::machine_pool::PoolSpec;

use crate::args::Pool;
use crate::exit::{Failure, needing_upgrade};
use crate::output::{Output, one_line, report};
use crate::{amounts, human, prompt, table};

pub async fn pool(client: &Client, out: Output, command: Pool) -> Result<(), Failure> {
    match command {
        Pool::Create(flags) => {
            // The route of the list tells an older peer from a missing secret or namespace.
            client.pools().await.map_err(refusal)?;
            let spec = settings::apply(PoolSpec::default(), flags, client.selected_namespace())?;
            let row = client.create_pool(&spec).await?.data;
            report(format!("created pool {}", spec.name));
            warn_of_deployers(client, &spec.provider.namespace).await;
            out.data(&row, String::new)
        }
        Pool::Update(flags) => {
            let (before, has_provider) = (client.pool(&flags.name).await?.data.spec, flags.image.is_some());
            let spec = settings::apply(before, flags, client.selected_namespace())?;
            let row = client.replace_pool(&spec).await?.data;
            report(format!("changed pool {}", spec.name));
            if has_provider {
                warn_of_deployers(client, &spec.provider.namespace).await;
            }
            out.data(&row, String::new)
        }
        Pool::Pause { name } => set_paused(client, out, &name, true).await,
        Pool::Resume { name } => set_paused(client, out, &name, false).await,
        Pool::Ls => {
            let rows = client.pools().await.map_err(refusal)?.data.pools;
            out.data(&rows, || list(&rows))
        }
        Pool::Inspect { name } => {
            let row = client.pool(&name).await?.data;
            out.data(&row, || details(&row))
        }
        Pool::Rm { name, force, yes } => {
            let members = client.pool(&name).await?.data.machines;
            for member in members.iter().filter(|_| !force) {
                if let Some(reason) = &member.kept_because {
                    report(one_line(&format!("warning: {} is still needed, because {reason}", member.name)));
                }
            }
            let count = members.len() as u64;
            let machines = human::count(count, "machine");
            prompt::confirm(&format!("drain and delete {machines} of pool {name}?"), yes || force || count == 0)?;
            let rows = client.remove_pool(&name, force).await?.data.pools;
            report(match force {
                true => format!("removed pool {name}; its machines stay until you delete them"),
                false => format!("pool {name} deletes its machines and then ends; see `rialto pool inspect {name}`"),
            });
            out.data(&rows, String::new)
        }
    }
}

async fn set_paused(client: &Client, out: Output, name: &str, paused: bool) -> Result<(), Failure> {
    let mut spec = client.pool(name).await?.data.spec;
    spec.paused = paused;
    let row = client.replace_pool(&spec).await?.data;
    report(format!("{} pool {name}", if paused { "paused" } else { "resumed" }));
    out.data(&row, String::new)
}

/// Whoever can replace the provider's image or secrets can obtain an invitation.
async fn warn_of_deployers(client: &Client, namespace: &str) {
    let Ok(answer) = client.tokens(false).await else { return };
    let tokens = answer.data.tokens.into_iter();
    let deployers =
        tokens.filter(|row| row.role >= Role::Deployer && row.namespaces.iter().any(|own| own == namespace));
    let users: BTreeSet<String> = deployers.map(|row| row.user).collect();
    if !users.is_empty() {
        report(format!(
            "warning: {} can change namespace {namespace}, and so read the provider's secrets and add machines; run \
             the provider in a namespace of its own",
            one_line(&listed(users))
        ));
    }
}

fn list(rows: &[PoolRow]) -> String {
    let unless_zero = |count: u32| if count == 0 { String::new() } else { count.to_string() };
    let cells = |row: &PoolRow| {
        vec![
            row.spec.name.clone(),
            row.state.clone(),
            row.machines.len().to_string(),
            unless_zero(row.starting),
            unless_zero(row.deleting),
            row.spec.min.to_string(),
            row.spec.max.to_string(),
            amounts::show(&row.spec.shape.resources),
            row.problems.first().cloned().unwrap_or_default(),
        ]
    };
    let header = ["NAME", "STATE", "MACHINES", "STARTING", "DELETING", "MIN", "MAX", "SHAPE", "PROBLEM"];
    let pools =
        table::table(&header, &["STARTING", "DELETING", "PROBLEM"], &rows.iter().map(cells).collect::<Vec<_>>());
    pools + &machines(rows.iter().flat_map(|row| &row.machines))
}

/// The table of machines that follows other output. It is empty without machines.
fn machines<'a>(rows: impl Iterator<Item = &'a PoolMachineRow>) -> String {
    let cells =
        |one: &PoolMachineRow| vec![one.name.clone(), one.state.clone(), one.kept_because.clone().unwrap_or_default()];
    let cells: Vec<Vec<String>> = rows.map(cells).collect();
    match cells.is_empty() {
        true => String::new(),
        false => format!("\n{}", table::table(&["MACHINE", "STATE", "KEPT BECAUSE"], &["KEPT BECAUSE"], &cells)),
    }
}

fn details(row: &PoolRow) -> String {
    let PoolSpec { name, min, max, shape, provider, idle_ms, join_timeout_ms, .. } = &row.spec;
    let labels: Vec<String> = shape.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let program = format!("{} {}", provider.service.image, provider.service.command.join(" "));
    let mut pairs = vec![
        ("name", name.clone()),
        ("state", row.state.clone()),
        ("machines", format!("{} joined, {} starting, {} deleting", row.machines.len(), row.starting, row.deleting)),
        ("size", format!("{min} to {max}")),
        ("shape", amounts::show(&shape.resources)),
        ("labels", labels.join(",")),
        ("allow", shape.allows.join(", ")),
        ("idle", human::seconds(idle_ms / 1000)),
        ("join timeout", human::seconds(join_timeout_ms / 1000)),
        ("provider", format!("{} (namespace {})", program.trim_end(), provider.namespace)),
        ("provider timeout", human::seconds(provider.timeout_ms / 1000)),
        ("controller", row.controller.clone().unwrap_or_default()),
    ];
    pairs.retain(|(_, value)| !value.is_empty());
    pairs.extend(row.problems.iter().map(|problem| ("problem", problem.clone())));
    table::pairs(&pairs) + &machines(row.machines.iter())
}

/// A pool's line in `rialto status`.
pub(super) fn summary(pool: &PoolSummary) -> String {
    let PoolSummary { name, state, machines, starting, min, max, .. } = pool;
    let starting = if *starting > 0 { format!(", {starting} starting") } else { String::new() };
    format!("{name}: {}{starting} ({min} to {max}, {state})", human::count(u64::from(*machines), "machine"))
}

/// By peer ID, the pools of these machines. Only cluster administrators learn them.
pub(super) async fn of_machines(client: &Client, machines: &[MachineRow]) -> BTreeMap<String, String> {
    // A pool ends each name with a number of eight digits, so other clusters need no request.
    let is_numbered = |row: &MachineRow| row.name.rsplit_once('-').is_some_and(|(_, number)| number.len() == 8);
    if !machines.iter().any(is_numbered) {
        return BTreeMap::new();
    }
    let pools = client.pools().await.map(|answer| answer.data.pools).unwrap_or_default();
    pools.iter().flat_map(|pool| pool.machines.iter().map(|one| (one.id.clone(), pool.spec.name.clone()))).collect()
}

fn refusal(error: Error) -> Failure {
    needing_upgrade(error, "this peer's version has no machine pools", "upgrade rialtod on all machines")
}
