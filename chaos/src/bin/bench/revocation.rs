//! Measures the time until a revoked token's open streams have ended at all peers.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::Lab;
use rialto_client::{Client, Endpoint};
use rialto_protocol::api::{ErrorCode, TokenBody};
use rialto_protocol::model::access::Role;

use crate::placement::client;
use crate::results::{Results, Target};

const PEERS: usize = 10;
/// The benchmark fails if a stream stays open for longer than this.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Creates a token at one peer, follows the events of all peers with it, and revokes it at the next peer.
pub fn measure(results: &mut Results, samples: usize) -> Result<()> {
    let mut lab = Lab::on_loopback(PEERS)?;
    lab.found()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let took = (0..samples).map(|sample| runtime.block_on(revoke(&lab, sample))).collect::<Result<_>>()?;
    let what = format!("token revoked → refused, and streams ended, at all {PEERS} peers");
    results.add(what, "ms", took, Target::NearlyAllAtMost(2000.0));
    Ok(())
}

async fn revoke(lab: &Lab, sample: usize) -> Result<f64> {
    let body = TokenBody::new("probe", Role::Viewer, Vec::new());
    let token = client(lab.machine(sample % PEERS)).create_token(&body).await?.data.token;
    let mut streams = Vec::new();
    for machine in lab.machines() {
        let user = Client::new(vec![Endpoint::Socket(machine.socket())], Some(token.clone()));
        streams.push((user.follow_events(None).await?, user));
    }
    let began = Instant::now();
    client(lab.machine((sample + 1) % PEERS)).revoke_token(&token).await?;
    for (mut stream, user) in streams {
        let drain = async { while let Ok(Some(_)) = stream.next().await {} };
        tokio::time::timeout(TIMEOUT, drain).await.context("a stream outlived its token")?;
        let refusal = user.whoami().await.err().and_then(|error| error.code());
        ensure!(refusal == Some(ErrorCode::Unauthorized), "a stream ended although its token is still accepted");
    }
    Ok(began.elapsed().as_secs_f64() * 1000.0)
}
