//! What the API does for the workers.

use futures::future::BoxFuture;
use rialto_node_executor::Usage;
use rialto_node_workers::Host;

use crate::Api;

impl Host for Api {
    fn certificate_validity(&self) -> Option<(u64, u64)> {
        self.certificates.as_ref()?.borrow().as_ref()?.validity
    }

    fn task_usage(&self) -> BoxFuture<'_, Vec<Usage>> {
        self.containers.usage()
    }
}
