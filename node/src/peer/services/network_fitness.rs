//! Tries the task network, and tells the brain whenever this machine loses or regains it.

use rialto_node_network::{Lacks, Network};
use rialto_node_runner::{Failure, Name, succeeded};
use rialto_primitives::Backoff;
use rialto_protocol::Input;
use rialto_protocol::model::fitness::Ability;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::peer::context::Context;

/// The pauses between trials while something is missing. A fit machine repeats none.
const RETRIES: Backoff = Backoff::from_ms(1_000, 20_000);

/// Starts the trial. The channel closes when the brain has its result.
pub fn start(cx: &Context, network: Option<Network>) -> oneshot::Receiver<()> {
    let (unreported, reported) = oneshot::channel();
    cx.supervise(Name::NetworkFitness, (network, Some(unreported)), |cx, (network, unreported)| {
        Box::pin(follow(cx, network.as_ref(), unreported.take()))
    });
    reported
}

async fn follow(
    cx: &Context,
    network: Option<&Network>,
    unreported: Option<oneshot::Sender<()>>,
) -> Result<(), Failure> {
    let Some(network) = network else {
        // Tasks use the host network, and the brain keeps namespaces off such a machine. This clears the records of an
        // earlier run.
        report(cx, &Lacks::default()).await?;
        drop(unreported);
        return std::future::pending().await;
    };

    network.try_out().await;
    let mut known = network.lacks();
    report(cx, &known).await?;
    drop(unreported);

    let mut retries = RETRIES;
    loop {
        // A trial notices a cure, and finds the missing feature behind a failure of the reconciler.
        tokio::select! {
            () = network.lacks_other_than(&known) => retries = RETRIES,
            () = sleep(retries.fail()), if known != Lacks::default() => network.try_again().await,
        }

        let lacks = network.lacks();
        if lacks != known {
            report(cx, &lacks).await?;
            known = lacks;
        }
    }
}

/// Returns when the brain has both results.
async fn report(cx: &Context, lacks: &Lacks) -> Result<(), Failure> {
    for (ability, lack) in [(Ability::TaskNetwork, &lacks.network), (Ability::Separation, &lacks.separation)] {
        if let Some(reason) = lack {
            tracing::warn!("this machine cannot {}: {reason}", ability.action());
        }
        cx.send(Input::Tried { ability, result: lack.clone().map_or(Ok(()), Err) }).await?;
    }
    succeeded();
    cx.flush().await
}
