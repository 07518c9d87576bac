//! The open set of messages between peers.

use serde::Serialize;

use super::failover::FailoverMessage;
use super::runs::RunMessage;
use super::traffic::TrafficMessage;
use super::{Incoming, Message, receive};
use crate::base::codec::{DecodeError, decode};

/// A message from one peer to another, of any protocol version that this peer supports.
///
/// [`Message`] is closed, so the messages of a later feature get an enum of their own and a variant here. The variant
/// adds nothing to the encoding. Older peers decode a new name as [`Incoming::Unknown`].
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
#[non_exhaustive]
pub enum PeerMessage {
    /// A message of protocol 3 or older.
    Message(Message),
    Traffic(TrafficMessage),
    Run(RunMessage),
    Failover(FailoverMessage),
}

/// The result of [`PeerMessage::receive`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum PeerIncoming {
    Message(PeerMessage),
    /// A well-formed message that only a later version knows. It holds the start of the kind's name.
    Unknown(String),
}

impl PeerMessage {
    /// Decodes a message from a peer.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not a message of any version.
    pub fn receive(bytes: &[u8]) -> Result<PeerIncoming, DecodeError> {
        Ok(match receive(bytes)? {
            Incoming::Message(message) => PeerIncoming::Message(message.into()),
            Incoming::Unknown(name) => decode(bytes)
                .map(PeerMessage::Run)
                .or_else(|_| decode(bytes).map(PeerMessage::Traffic))
                .or_else(|_| decode(bytes).map(PeerMessage::Failover))
                .map_or(PeerIncoming::Unknown(name), PeerIncoming::Message),
        })
    }

    /// The name of the message's kind, as it appears on the wire.
    pub fn kind(&self) -> &'static str {
        match self {
            PeerMessage::Message(message) => message.kind(),
            PeerMessage::Traffic(message) => message.kind(),
            PeerMessage::Run(message) => message.kind(),
            PeerMessage::Failover(message) => message.kind(),
        }
    }
}

impl From<Message> for PeerMessage {
    fn from(message: Message) -> Self {
        PeerMessage::Message(message)
    }
}

impl From<TrafficMessage> for PeerMessage {
    fn from(message: TrafficMessage) -> Self {
        PeerMessage::Traffic(message)
    }
}

impl From<RunMessage> for PeerMessage {
    fn from(message: RunMessage) -> Self {
        PeerMessage::Run(message)
    }
}

impl From<FailoverMessage> for PeerMessage {
    fn from(message: FailoverMessage) -> Self {
        PeerMessage::Failover(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec::encode;
    use crate::base::ids::PeerId;

    #[test]
    fn a_wrapped_message_keeps_its_encoding() {
        let graft = Message::Graft { after: vec![(PeerId([7; 32]), 9)] };
        for message in [Message::Prune, Message::Want(vec![1]), graft] {
            let wrapped = PeerMessage::from(message.clone());
            assert_eq!((encode(&wrapped), wrapped.kind()), (encode(&message), message.kind()));
            assert_eq!(PeerMessage::receive(&encode(&message)).unwrap(), PeerIncoming::Message(wrapped));
        }
    }

    #[test]
    fn older_peers_decode_the_names_of_a_further_variant_as_unknown() {
        let query = TrafficMessage::IdleQuery { app: Default::default(), service: "web".into(), round: 7 };
        let hold = RunMessage::HoldRun { run: Default::default(), round: None, is_old: false };
        let find = RunMessage::FindRuns { token: 1, namespace: None, name: None };
        for message in [
            TrafficMessage::Traffic(vec![Default::default()]).into(),
            query.into(),
            hold.into(),
            FailoverMessage::Unreachable { subject: PeerId([7; 32]), life: 3 }.into(),
            PeerMessage::Run(find),
        ] {
            let bytes = encode(&message);
            assert_eq!(receive(&bytes).unwrap(), Incoming::Unknown(message.kind().into()));
            assert_eq!(PeerMessage::receive(&bytes).unwrap(), PeerIncoming::Message(message));
        }
        assert_eq!(PeerMessage::receive(&encode(&"sing")).unwrap(), PeerIncoming::Unknown("sing".into()));
    }
}
