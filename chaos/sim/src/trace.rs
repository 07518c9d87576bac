//! The trace of a simulation: a hash that identifies the run, and optional log lines.

use std::fmt::{self, Write};

use rialto_protocol::Action;
use rialto_protocol::base::codec::encode;
use rialto_protocol::effect::Reply;
use rialto_protocol::ledger::store_op::{Local, StoreOp};
use rialto_protocol::wire::PeerMessage;

/// A running hash of all events in a world. Two runs of one seed give the same hash.
#[derive(Debug, Default)]
pub struct Trace {
    hash: u64,
    /// Whether lines are printed.
    pub print: bool,
    /// Whether the hash covers the content of every effect. `rialto simulate` reads no hash and leaves this off.
    pub(crate) covers_effects: bool,
}

impl Trace {
    /// Mixes in a number, with a splitmix64 step.
    pub fn mix(&mut self, number: u64) {
        let mut x = self.hash.rotate_left(5) ^ number.wrapping_add(0x9e37_79b9_7f4a_7c15);
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        self.hash = x ^ (x >> 27);
    }

    /// Mixes in bytes.
    pub fn mix_bytes(&mut self, bytes: &[u8]) {
        // Every message passes through here. In the test build, an iterator or a copy costs several calls per word.
        let mut rest = bytes;
        while let [a, b, c, d, e, f, g, h, tail @ ..] = rest {
            self.mix(u64::from_le_bytes([*a, *b, *c, *d, *e, *f, *g, *h]));
            rest = tail;
        }
        if !rest.is_empty() {
            let mut padded = [0; 8];
            padded[..rest.len()].copy_from_slice(rest);
            self.mix(u64::from_le_bytes(padded));
        }
    }

    /// Mixes in an action. Changing what this covers changes the hash of every seed.
    pub(crate) fn mix_action(&mut self, action: &Action) {
        match action {
            Action::Copy { volume, .. } => self.mix_bytes(&volume.0),
            Action::Resize { cpu_millis, .. } => self.mix_bytes(&cpu_millis.to_le_bytes()),
            Action::ProbeLink { .. } | Action::Prove { .. } | Action::AwaitRequests { .. } | Action::Meter { .. } => {}
            _ if self.covers_effects => self.mix_content(action),
            _ => {}
        }
    }

    /// Mixes in the kind and the whole content of an action.
    ///
    /// Messages and records are hashed in their wire encoding. Their `Debug` text is slow to produce and includes caches.
    fn mix_content(&mut self, action: &Action) {
        match action {
            Action::Send { to, message: PeerMessage::Message(message) } => {
                self.mix_part("send", &encode(&(to, message)))
            }
            // `World::send_newer` mixes in the other messages.
            Action::Send { .. } => {}
            Action::Commit { commit, drafts, local } => {
                self.mix_part("commit", &commit.to_le_bytes());
                for draft in drafts {
                    self.mix_part("draft", &encode(&(draft.owner, draft.prev, &draft.records)));
                }
                local.iter().for_each(|local| self.mix_local(local));
            }
            Action::Store { ops, token } => {
                self.mix_part("store", &encode(token));
                for op in ops {
                    match op {
                        StoreOp::Put(stored) => self.mix_part("put", &encode(stored)),
                        StoreOp::Local(local) => self.mix_local(local),
                        other => self.mix_debug(other),
                    }
                }
            }
            Action::Reply { request, reply: Ok(Reply::Admitted { chain }) } => {
                self.mix_part("admitted", &encode(&(request, chain)));
            }
            other => self.mix_debug(other),
        }
    }

    fn mix_local(&mut self, local: &Local) {
        self.mix_part("local", local.key.as_bytes());
        self.mix_part(if local.value.is_some() { "set" } else { "delete" }, local.value.as_deref().unwrap_or_default());
    }

    fn mix_part(&mut self, label: &str, bytes: &[u8]) {
        self.mix_bytes(label.as_bytes());
        self.mix(bytes.len() as u64);
        self.mix_bytes(bytes);
    }

    fn mix_debug(&mut self, value: &impl fmt::Debug) {
        let mut text = String::with_capacity(256);
        write!(text, "{value:?}").expect("writing to a String cannot fail");
        self.mix_part("debug", text.as_bytes());
    }

    /// Prints a line, if printing is enabled.
    pub fn line(&self, now_us: u64, text: impl FnOnce() -> String) {
        if self.print {
            println!("{:>10.3}  {}", now_us as f64 / 1e6, text());
        }
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }
}

#[cfg(test)]
mod tests {
    use rialto_protocol::effect::Note;

    use super::*;

    #[test]
    fn effects_that_differ_in_content_have_different_hashes() {
        let note = |text: &str| Action::Note { note: Note { what: "placed", subject: "a".into(), text: text.into() } };
        let local = |value| Action::Store { ops: vec![StoreOp::Local(Local { key: "k".into(), value })], token: None };
        let effects = [
            note("one"),
            note("two"),
            local(None),
            local(Some(vec![])),
            local(Some(vec![0])),
            Action::Changed { apps: vec![], machines: false },
            Action::Changed { apps: vec![], machines: true },
            Action::Reply { request: 1, reply: Ok(Reply::Done) },
            Action::Reply { request: 2, reply: Ok(Reply::Done) },
        ];
        let hash = |effect| {
            let mut trace = Trace { covers_effects: true, ..Trace::default() };
            trace.mix_action(effect);
            trace.hash()
        };
        assert_eq!(effects.iter().map(hash).collect::<std::collections::BTreeSet<_>>().len(), effects.len());
    }
}
