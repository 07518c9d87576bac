//! Reports this machine's overflow range to the brain, with any network of the machine that overlaps it.

use std::time::Duration;

use rialto_node_network::Network;
use rialto_node_runner::Name;
use rialto_protocol::event::Request;
use rialto_protocol::model::network::OverflowRange;

use crate::peer::context::Context;

/// Interval between checks of the machine's routes.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Sends the first report, and then reports changes in the background.
pub async fn start(cx: &Context, network: Network, range: Option<OverflowRange>) {
    network.expect_overflow(range);
    let reported = network.check_overflow(range).await;
    cx.handle.tell(Request::SetOverflow(reported)).await;
    cx.every(Name::OverflowRange, CHECK_INTERVAL, (network, range, reported), |cx, (network, range, reported)| {
        Box::pin(async move {
            let setting = network.check_overflow(*range).await;
            if setting != *reported {
                cx.handle.tell(Request::SetOverflow(setting)).await;
                *reported = setting;
            }
            Ok(())
        })
    });
}
