//! Reports which published ports this machine could bind, so that a deploy can tell.

use std::collections::BTreeMap;

use rialto_node_runner::Failure;
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::port_report::PortReport;
use rialto_protocol::model::ports::HostPorts;
use rialto_protocol::view::network::AppNet;

use crate::peer::context::Context;

#[derive(Default)]
pub(super) struct PortReports {
    /// The state that the ledger is known to reflect. It is unknown at first, because an earlier run may have left reports.
    reported: Option<BTreeMap<HostPorts, PortReport>>,
}

impl PortReports {
    /// Updates the reports if `found` is news. With `must_review`, it also checks whether this machine has become a
    /// witness of its ports, or is one no longer.
    pub async fn update(
        &mut self,
        cx: &Context,
        found: BTreeMap<HostPorts, PortReport>,
        apps: &BTreeMap<String, AppNet>,
        must_review: bool,
    ) -> Result<(), Failure> {
        if self.reported.as_ref() == Some(&found) && (found.is_empty() || !must_review) {
            return Ok(());
        }

        let mut local = BTreeMap::new();
        for (app, net) in apps {
            let lent = net.here.iter().flat_map(|task| &task.lent);
            local.extend(lent.map(|port| (port.host_ports(), app.clone())));
        }
        self.reported = Some(found.clone());

        for change in cx.watch(move |view| view.port_report_changes(found, &local)).await? {
            if let Err(error) = cx.handle.submit(ClientRequest::Setting(change)).await {
                tracing::debug!(%error, "cannot report on a published port");
                self.reported = None;
            }
        }
        Ok(())
    }
}
