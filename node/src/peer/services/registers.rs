//! Stores the registers of block volumes in the lock group, and carries a copy's requests to the voters.
//!
//! [`RegisterRequest::apply`] decides. A register's version rises with every swap, so repeating a request is harmless.

use std::io;

use futures::future::select_ok;
use rialto_locks::kv::{Compare, Delete, Op, OpResult, Put, Relation, RequestError, Span, Target, Txn};
use rialto_locks::wire::Request;
use rialto_locks::{KeySpace, Store};
use rialto_node_mesh::PeerStream;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::register::{Operation, Register, RegisterReply, RegisterRequest};
use rialto_protocol::wire;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::locks::{Locks, REGISTER, REQUEST_TIMEOUT};

/// The prefix of all keys.
const PREFIX: &str = "_rialto/volumes/";
/// How often a request is tried while other voters change the same register. A swap that loses once needs no write.
const ATTEMPTS_MAX: usize = 4;
/// The maximum size of a request or a response.
const BYTES_MAX: u64 = 16 << 10;

/// The error is for the log. The request may still take effect.
type RegisterResult = Result<RegisterReply, String>;

impl Locks {
    /// Performs a request of this machine's copy.
    pub async fn register_request(&self, request: &RegisterRequest) -> RegisterResult {
        if self.group.told().votes() {
            return self.execute_register(request).await;
        }
        match self.ask_voters(self.cached_voter_peers(), request).await {
            Ok(reply) => Ok(reply),
            Err(_) => self.ask_voters(self.voting().await, request).await,
        }
    }

    /// Asks all voters at once, because one of them may be the machine whose death the request is about.
    async fn ask_voters(&self, voters: Vec<PeerId>, request: &RegisterRequest) -> RegisterResult {
        if voters.is_empty() {
            return Err("no voter can be reached".into());
        }
        let ask = |voter: PeerId| {
            Box::pin(async move {
                let exchange =
                    timeout(self.handle.exchange_time(REQUEST_TIMEOUT), self.send_register_request(voter, request))
                        .await;
                exchange.unwrap_or_else(|late| Err(late.into())).map_err(|error| error.to_string())?
            })
        };
        select_ok(voters.into_iter().map(ask)).await.map(|(reply, _)| reply)
    }

    async fn send_register_request(&self, voter: PeerId, request: &RegisterRequest) -> io::Result<RegisterResult> {
        let (mut stream, request) = (self.open(voter).await?, wire::encode(request));
        stream.write_all(&[&[REGISTER][..], &(request.len() as u32).to_be_bytes(), &request].concat()).await?;
        stream.flush().await?;
        let mut response = Vec::new();
        stream.take(BYTES_MAX).read_to_end(&mut response).await?;
        wire::decode(&response).map_err(io::Error::other)
    }

    /// Serves the request of a peer that does not vote.
    pub(super) async fn serve_register_request(&self, from: PeerId, mut stream: PeerStream) -> io::Result<()> {
        let (length, mut request) = (u64::from(stream.read_u32().await?), Vec::new());
        (&mut stream).take(length.min(BYTES_MAX)).read_to_end(&mut request).await?;
        let request: RegisterRequest = wire::decode(&request).map_err(io::Error::other)?;
        let result: RegisterResult = if !self.group.told().votes() {
            Err("this peer is not a voter".into())
        } else if !self.may_ask(from, &request).await {
            Err("the machine has no copy of the volume".into())
        } else {
            self.execute_register(&request).await
        };
        stream.write_all(&wire::encode(&result)).await?;
        stream.shutdown().await
    }

    /// Only a machine with a copy may swap. The register itself can prove that, so a failover never waits for gossip.
    async fn may_ask(&self, from: PeerId, request: &RegisterRequest) -> bool {
        let (Operation::Swap { expected, .. }, volume) = (&request.operation, request.volume) else { return true };
        expected.as_ref().is_some_and(|expected| expected.in_sync.contains(&from))
            || self.handle.view(move |view| view.has_copy_record(&volume, &from)).await == Some(true)
    }

    async fn execute_register(&self, request: &RegisterRequest) -> RegisterResult {
        let execute = async {
            // No client may read or change the keys.
            let group = self.group.in_key_space(KeySpace::internal()).await?;
            for _ in 0..ATTEMPTS_MAX {
                group.fresh().await?;
                let request = request.clone();
                let prepared = group.look(move |replica| {
                    prepare(&replica.store().space(&KeySpace::internal()), replica.epoch(), &request)
                });
                let (reply, txn) = match prepared.await? {
                    Ok((reply, Some(txn))) => (reply, txn),
                    unchanged => return Ok(unchanged.map(|(reply, _)| reply)),
                };
                let written = group.ask(Request::Write(Op::Txn(txn))).await?;
                if matches!(written.answer, OpResult::Txn { succeeded: true, .. }) {
                    return Ok(Ok(reply));
                }
            }
            Err(RequestError::Busy)
        };
        execute.await.unwrap_or_else(|error: RequestError| Err(error.to_string()))
    }
}

/// Computes the response to a request in the lock group of this `epoch`, and the transaction that must succeed before it
/// is sent.
fn prepare(store: &Store, epoch: u64, request: &RegisterRequest) -> Result<(RegisterReply, Option<Txn>), String> {
    let key = format!("{PREFIX}{}", request.volume.hex());
    let stored = store.latest(&key);
    let before = stored.as_ref().map(|stored| wire::decode::<Register>(&stored.value)).transpose();
    let before = before.map_err(|error| format!("cannot read the register: {error}"))?;
    let mut after = before.clone();
    let reply = request.apply(&mut after, epoch);
    let write = match &after {
        _ if after == before => return Ok((reply, None)),
        None => Op::Delete(Delete { span: Span::one(key.clone()), want_previous: false }),
        Some(next) => Op::Put(Put { key: key.clone().into_bytes(), value: wire::encode(next), ..Put::default() }),
    };
    let target = Target::Modified(stored.map_or(0, |stored| stored.mod_revision));
    let compare = vec![Compare { span: Span::one(key), relation: Relation::Equal, target }];
    Ok((reply, Some(Txn { compare, success: vec![write], failure: Vec::new() })))
}

#[cfg(test)]
mod tests {
    use rialto_protocol::base::ids::VolumeId;

    use super::*;

    fn swap(store: &Store, epoch: u64, expected: Option<&Register>, next: Option<&Register>) -> Option<Txn> {
        let operation = Operation::Swap { expected: expected.cloned(), next: next.cloned() };
        prepare(store, epoch, &RegisterRequest::new(VolumeId([1; 16]), operation)).unwrap().1
    }

    fn commit(store: &mut Store, txn: Option<Txn>) -> bool {
        matches!(store.apply(&Op::Txn(txn.unwrap())).unwrap().answer, OpResult::Txn { succeeded: true, .. })
    }

    #[test]
    fn one_of_two_concurrent_swaps_wins_and_a_forced_group_refuses_the_swaps_of_the_old_one() {
        assert!(PREFIX.starts_with(rialto_locks_service::reserved::PREFIX));
        let [first, rival] = [1, 2].map(|byte| Register::first(PeerId([byte; 32]), 0));
        let mut store = Store::default();
        let (winner, loser) = (swap(&store, 0, None, Some(&first)), swap(&store, 0, None, Some(&rival)));
        assert!(commit(&mut store, winner) && !commit(&mut store, loser));
        assert_eq!(swap(&store, 0, None, Some(&rival)), None);

        assert_eq!(swap(&store, 7, Some(&first), Some(&rival)), None);
        let (reply, _) = prepare(&store, 7, &RegisterRequest::new(VolumeId([1; 16]), Operation::Read)).unwrap();
        assert_eq!((reply.register.as_ref(), reply.group), (Some(&first), 7));

        let deletion = swap(&store, 7, Some(&first), None);
        assert!(commit(&mut store, deletion));
        assert_eq!(store.size().0, 0);
    }
}
