//! `rialto namespace rights` and `rialto machine declare-off`: the rights under hard limits.

use rialto_client::Client;
use rialto_protocol::api::{MachineRights, NamespaceRights, listed};
use rialto_protocol::model::Resources;

use crate::exit::Failure;
use crate::output::{Output, report};
use crate::{amounts, human, prompt, table};

pub async fn list(client: &Client, out: Output, namespace: &str) -> Result<(), Failure> {
    let rights = client.namespace_rights(namespace).await?.data;
    out.data(&rights, || rows(&rights))
}

pub async fn declare_off(client: &Client, out: Output, machine: &str, yes: bool) -> Result<(), Failure> {
    prompt::confirm(&format!("Is {machine} switched off? If it still runs, hard limits can be exceeded."), yes)?;
    let declared = client.declare_machine_off(machine).await?.data;
    report(match declared.namespaces.is_empty() {
        true => format!("no namespace has a hard limit, so {machine} holds no rights"),
        false => format!("freed the rights of {machine} in {}", listed(declared.namespaces.iter().cloned())),
    });
    out.data(&declared, String::new)
}

fn rows(rights: &NamespaceRights) -> String {
    let show = |amounts: &Resources| if amounts.0.is_empty() { amounts::NONE.into() } else { amounts::show(amounts) };
    let row = |one: &MachineRights| vec![one.machine.clone(), one.state.clone(), show(&one.held), show(&one.used)];
    let mut rows: Vec<Vec<String>> = rights.machines.iter().map(row).collect();
    let summary = |name: String, amounts: String| vec![name, String::new(), amounts, String::new()];
    if rights.unlisted > 0 {
        rows.push(summary(format!("({})", human::count(rights.unlisted.into(), "other machine")), String::new()));
    }
    rows.extend([summary("(total)".into(), show(&rights.held)), summary("(limit)".into(), show(&rights.limit))]);
    table::table(&["MACHINE", "STATE", "RIGHTS", "USED"], &[], &rows)
}
