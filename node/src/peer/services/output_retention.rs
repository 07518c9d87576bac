//! Deletes the output directories of jobs that have expired or belong to a removed namespace.

use std::collections::BTreeMap;
use std::time::SystemTime;

use rialto_node_runner::Failure;
use rialto_node_task::outputs::Outputs;

use crate::peer::context::{Context, blocking};

/// It runs with the sweep of the caches, so that an idle peer has no timer for it.
pub async fn sweep(cx: &Context) -> Result<(), Failure> {
    let outputs = Outputs::at(&cx.data);
    if !outputs.exists() {
        return Ok(());
    }

    let read =
        cx.read(|view| view.removed_namespaces().map(|(name, incarnation)| (name.to_owned(), incarnation)).collect());
    let current: BTreeMap<String, u32> = read.await?;
    let swept = blocking(move || outputs.sweep(SystemTime::now(), |namespace| current.get(namespace).copied())).await?;
    swept.map_err(|error| format!("cannot delete the expired outputs of jobs: {error}"))?;
    Ok(())
}
