//! Machine pools: the real controller, a simulated provider, and the checks of both.
//!
//! - `driver`: plays the daemons around their controllers, and the register in the lock group.
//! - `cloud`: the provider and its machines. It checks the invariants at every creation and deletion.
//! - `phase`: a pool under random faults. Some seeds of the random workload end with it.
//! - [`sine`]: the benchmark of a load that rises and falls once a day.

mod cloud;
mod driver;
mod phase;
pub mod sine;

use rialto_protocol::model::Resources;
use rialto_protocol::model::machine_pool::PoolSpec;

pub use cloud::Cloud;
pub use driver::Pools;
pub use phase::run;
pub use rialto_pools::PoolBug;

/// A pool of up to `max` machines with these resources and the label `pool`. Its delays are a few seconds.
pub fn quick_pool(name: &str, max: u32, resources: Resources) -> PoolSpec {
    let mut spec = PoolSpec::default();
    (spec.name, spec.max, spec.idle_ms, spec.join_timeout_ms) = (name.into(), max, 10_000, 20_000);
    (spec.shape.resources, spec.shape.labels) = (resources, [("pool".to_string(), name.to_string())].into());
    (spec.provider.service.image, spec.provider.timeout_ms) = ("cloud".into(), 4_000);
    spec
}
