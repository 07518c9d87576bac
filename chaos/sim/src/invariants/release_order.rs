//! P1: resources are released last. A claim is ended or purged only after its container is gone.

use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::model::Claim;

use crate::executor::VirtualExecutor;

/// Checks a claim that has become durable. `None` means that the claim was purged.
pub fn durable(machine: usize, id: &str, claim: Option<&Claim>, executor: &VirtualExecutor) -> Result<(), String> {
    let lives = |id: &ClaimId| executor.live.get(id).map(|container| &container.spec.task);
    match claim {
        Some(claim) if claim.state.has_ended() => match lives(&claim.id) {
            Some(task) => {
                Err(format!("m{machine} recorded {task} as {} while its container was running", claim.state.word()))
            }
            None => Ok(()),
        },
        Some(_) => Ok(()),
        None => match ClaimId::from_hex(id).and_then(|id| lives(&id)) {
            Some(task) => Err(format!("m{machine} purged the claim of {task} while its container was running")),
            None => Ok(()),
        },
    }
}
