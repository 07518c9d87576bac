//! Lists the tasks of an app in `/etc/hosts` of its tasks on the host network.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_driver::updates::Scope;
use rialto_node_executor::Sessions;
use rialto_node_runner::{Failure, Name, OrClosed, succeeded};
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::view::AppHosts;
use tokio::time::sleep;

use crate::peer::context::{Context, blocking};

/// The minimum interval between updates. Many tasks may start at once.
const INTERVAL: Duration = Duration::from_millis(50);

pub fn start(cx: &Context, sessions: Sessions) {
    cx.lasting().supervise(Name::SiblingHosts, sessions, |cx, sessions| Box::pin(run(cx, sessions)));
}

async fn run(cx: &Context, sessions: &Sessions) -> Result<(), Failure> {
    let mut changes = cx.handle.changes();
    let mut last_count = changes.borrow_and_update().count();
    let mut scope = Scope::Everything;
    let mut apps: BTreeMap<String, AppHosts> = BTreeMap::new();
    loop {
        let only = match &scope {
            Scope::Everything => None,
            Scope::Apps(names) => Some(names.clone()),
        };
        let changed = cx.watch(move |view| view.app_hosts(only.as_ref())).await?;
        if !apps.iter().filter(|(app, _)| scope.holds(app)).eq(changed.iter()) {
            apps.retain(|app, _| !scope.holds(app));
            apps.extend(changed);
            let (sessions, lines) = (sessions.clone(), lines_by_task(&apps));
            blocking(move || sessions.set_siblings(lines)).await?;
        }
        succeeded();
        sleep(INTERVAL).await;
        changes.changed().await.or_closed()?;
        let updates = changes.borrow_and_update();
        scope = updates.since(last_count);
        last_count = updates.count();
    }
}

fn lines_by_task(apps: &BTreeMap<String, AppHosts>) -> BTreeMap<ClaimId, Arc<str>> {
    let mut by_task = BTreeMap::new();
    for app in apps.values() {
        let words = app.hosts.iter().flat_map(|(address, name)| [address.as_str(), " ", name.as_str(), "\n"]);
        let lines: Arc<str> = words.collect::<String>().into();
        by_task.extend(app.readers.iter().map(|claim| (*claim, lines.clone())));
    }
    by_task
}
