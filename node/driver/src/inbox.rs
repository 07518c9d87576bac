//! The queue of input from the mesh, in which heartbeats can overtake other messages.
//!
//! A peer that read its heartbeats only after a long backlog would suspect machines that are alive. Everything else keeps
//! its order. Only a brain sends heartbeats, so a peer whose brain hangs is still found.

use std::collections::VecDeque;

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::intake::{OVERTAKEN_MAX, is_dropped, overtakes};
use rialto_protocol::{Event, Input};
use tokio::sync::mpsc;

/// An input that has left the queue ahead of its turn.
pub(super) enum Early {
    Heartbeat(Box<Event>),
    /// A request for bids from this peer was dropped.
    Dropped(PeerId),
}

pub(super) struct Inbox {
    /// These inputs are older than those in the channel.
    overtaken: VecDeque<Input>,
    channel: mpsc::Receiver<Input>,
}

impl Inbox {
    pub fn new(channel: mpsc::Receiver<Input>) -> Self {
        Self { overtaken: VecDeque::new(), channel }
    }

    pub fn len(&self) -> usize {
        self.overtaken.len() + self.channel.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Waits for the oldest input. It is safe to cancel.
    pub async fn recv(&mut self) -> Option<Input> {
        match self.overtaken.pop_front() {
            Some(input) => Some(input),
            None => self.channel.recv().await,
        }
    }

    /// Takes the oldest input.
    pub fn try_recv(&mut self) -> Option<Input> {
        self.overtaken.pop_front().or_else(|| self.channel.try_recv().ok())
    }

    /// Looks through the inputs that have arrived since the last call, and takes those that must not wait.
    pub fn look_ahead(&mut self) -> Vec<Early> {
        let mut early = Vec::new();
        for _ in 0..self.channel.len() {
            if self.overtaken.len() >= OVERTAKEN_MAX {
                break;
            }
            let Ok(input) = self.channel.try_recv() else { break };

            match input {
                Input::Event(Event::Received { from, message, verified }) if overtakes(&message) => {
                    early.push(Early::Heartbeat(Box::new(Event::Received { from, message, verified })));
                }
                Input::Event(Event::Received { from, message, .. }) if is_dropped(&message, self.overtaken.len()) => {
                    early.push(Early::Dropped(from));
                }
                other => self.overtaken.push_back(other),
            }
        }
        early
    }
}

#[cfg(test)]
mod tests {
    use rialto_protocol::wire::Message;

    use super::*;

    fn received(message: Message) -> Input {
        Input::Event(Event::Received { from: PeerId([1; 32]), message, verified: false })
    }

    fn numbered(token: u64) -> Input {
        Input::Event(Event::Stored { token })
    }

    fn numbers(inbox: &mut Inbox) -> Vec<u64> {
        let number = |input: Input| match input {
            Input::Event(Event::Stored { token }) => token,
            other => panic!("unexpected {other:?}"),
        };
        std::iter::from_fn(|| inbox.try_recv()).map(number).collect()
    }

    #[test]
    fn a_heartbeat_overtakes_and_the_rest_keeps_its_order() {
        let (sender, channel) = mpsc::channel(8);
        let mut inbox = Inbox::new(channel);
        let heartbeat = received(Message::Heartbeat { life: 1, clock: Default::default() });
        for input in [numbered(1), numbered(2), heartbeat, numbered(3)] {
            sender.try_send(input).unwrap();
        }

        assert!(matches!(inbox.look_ahead()[..], [Early::Heartbeat(_)]));
        sender.try_send(numbered(4)).unwrap();
        assert_eq!(inbox.len(), 4);
        assert_eq!(numbers(&mut inbox), [1, 2, 3, 4]);
    }

    #[test]
    fn the_overtaken_inputs_are_bounded_and_none_is_lost() {
        let (sender, channel) = mpsc::channel(2 * OVERTAKEN_MAX);
        let mut inbox = Inbox::new(channel);
        let sent: Vec<u64> = (0..2 * OVERTAKEN_MAX as u64).collect();
        for number in &sent {
            sender.try_send(numbered(*number)).unwrap();
        }

        assert!(inbox.look_ahead().is_empty());
        assert_eq!(sender.capacity(), OVERTAKEN_MAX);
        assert_eq!(numbers(&mut inbox), sent);
    }
}
