//! Gives the proxy the answers to challenges. For one whose record has not arrived, it asks the machines that may be
//! ordering.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rialto_node_acme::challenge_certificate;
use rialto_node_api::{Peers, challenge_answers_at};
use rialto_node_base::background;
use rialto_node_driver::handle::Handle;
use rialto_node_proxy::certificates::{Answer, Certificate};
use rialto_node_proxy::client::Question;
use rialto_node_runner::{Failure, OrClosed, succeeded};
use rialto_protocol::model::certificate::ChallengeAnswer;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

/// The maximum number of lookups at once. Anybody on the internet can cause one, at a rate that the proxy limits.
const LOOKUPS_MAX: usize = 64;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The limit on slow links. The proxy waits five seconds for the result.
const LOOKUP_TIMEOUT_MAX: Duration = Duration::from_millis(4_500);

/// Answers the proxy's questions until the proxy's client ends.
pub(super) async fn serve(
    handle: &Handle,
    peers: &Arc<dyn Peers>,
    questions: &mut mpsc::Receiver<Question>,
) -> Result<(), Failure> {
    let lookups = Arc::new(Semaphore::new(LOOKUPS_MAX));
    loop {
        succeeded();
        let question = questions.recv().await.or_closed()?;
        let Ok(permit) = lookups.clone().try_acquire_owned() else { continue };
        let (handle, peers) = (handle.clone(), peers.clone());
        background::spawn(async move {
            let found = find(&handle, &*peers, &question.host).await.unwrap_or_default();
            question.answer(found.iter().map(for_proxy).collect());
            drop(permit);
        });
    }
}

async fn find(handle: &Handle, peers: &dyn Peers, host: &str) -> Option<Vec<ChallengeAnswer>> {
    let read = || {
        let host = host.to_owned();
        handle.view(move |view| (view.challenge_answers(&host), view.likely_orderers(&host)))
    };
    let (known, orderers) = read().await?;
    let mut responses: FuturesUnordered<_> =
        orderers.into_iter().map(|peer| challenge_answers_at(peers, peer, host)).collect();
    let first = async {
        loop {
            let answers = responses.next().await?;
            if !answers.is_empty() {
                return Some(answers);
            }
        }
    };
    match timeout(handle.exchange_time(LOOKUP_TIMEOUT).min(LOOKUP_TIMEOUT_MAX), first).await {
        Ok(Some(answers)) => Some([answers, known].concat()),
        // The record may have arrived through another machine.
        _ => Some(read().await?.0),
    }
}

/// The answers to both types of challenge. Either one gives the directory only what it has sent to the account.
pub(super) fn for_proxy(answer: &ChallengeAnswer) -> Answer {
    let certificate = challenge_certificate(&answer.host, &answer.key_authorization);
    let certificate = certificate.ok().map(|one| Certificate::new(one.chain, one.key));
    Answer::new(answer.host.clone(), Some(answer.key_authorization.clone()), certificate)
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::http::{Request, Response};
    use futures::FutureExt;
    use futures::future::{BoxFuture, pending};
    use rialto_node_api::CallError;
    use rialto_node_driver::handle::Call;
    use rialto_protocol::base::ids::PeerId;
    use rialto_protocol::event::ClientRequest;
    use rialto_protocol::model::certificate::{AcmePolicy, CertificateChange};
    use rialto_sim::test_cluster::TestCluster;
    use tokio::sync::watch;

    use super::*;

    /// Machines of which only this one responds.
    struct Ordering(PeerId);

    impl Peers for Ordering {
        fn call_within(
            &self,
            _: Duration,
            peer: PeerId,
            request: Request<Body>,
        ) -> BoxFuture<'_, Result<Response<Body>, CallError>> {
            assert_eq!(request.uri(), "/v1/routes/challenges/shop.example.com");
            let answers = r#"[{"host": "shop.example.com", "key_authorization": "token.thumbprint"}]"#;
            if peer == self.0 { async move { Ok(Response::new(answers.into())) }.boxed() } else { pending().boxed() }
        }
    }

    #[tokio::test]
    async fn a_machine_without_any_record_of_an_order_gets_its_answer() {
        let mut world = TestCluster::new(1, 5).world;
        let policy = Some(AcmePolicy::new("https://ca.example/directory".into(), "ada@example.com".into(), None));
        world.submit(0, 1, ClientRequest::Certificates(CertificateChange::Set { user: "ada".into(), policy }));
        let machines = world.machines;
        let (calls, mut received) = mpsc::channel(1);
        let handle = Handle::new(calls, watch::channel(Default::default()).1);
        let brain = async {
            while let Some(Call::Read(read)) = received.recv().await {
                read(machines[0].brain.as_ref().unwrap(), Default::default());
            }
        };
        let lookups = async {
            for machine in &machines[1..] {
                let found = find(&handle, &Ordering(machine.id), "shop.example.com").await.unwrap();
                let answer = for_proxy(&found[0]);
                assert!(answer.key_authorization.unwrap() == "token.thumbprint" && answer.certificate.is_some());
            }
            drop(handle);
        };
        tokio::join!(brain, lookups);
    }
}
