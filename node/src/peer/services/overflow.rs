//! Reports this machine's overflow range to the brain, with any network of the machine that overlaps it.

use std::time::Duration;

use rialto_node_base::background;
use rialto_node_driver::handle::Handle;
use rialto_node_network::Network;
use rialto_protocol::event::Request;
use rialto_protocol::model::network::OverflowRange;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Interval between checks of the machine's routes.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Sends the first report, and then reports changes in the background until `closing` is cancelled.
pub async fn start(network: Network, range: Option<OverflowRange>, handle: Handle, closing: CancellationToken) {
    network.expect_overflow(range);
    let mut reported = network.check_overflow(range).await;
    handle.tell(Request::SetOverflow(reported)).await;
    let follow = async move {
        loop {
            sleep(CHECK_INTERVAL).await;
            let setting = network.check_overflow(range).await;
            if std::mem::replace(&mut reported, setting) != setting {
                handle.tell(Request::SetOverflow(setting)).await;
            }
        }
    };
    background::spawn(async move { closing.run_until_cancelled(follow).await });
}
