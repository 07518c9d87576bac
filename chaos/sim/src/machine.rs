//! The engine's machine, which an attacker can take over in the simulator.

pub(crate) use rialto_foresee::engine::machine::EPOCH_MS;
pub use rialto_foresee::engine::machine::Requester;

use crate::hostile::Hostile;

/// One machine.
pub type Machine = rialto_foresee::engine::machine::Machine<Hostile>;

// Names of release 0a461c7.
#[doc(hidden)]
pub use Requester as Asker;
