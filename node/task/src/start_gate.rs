//! Lets the daemon finish a task's network while the shim already prepares the container.
//!
//! The gate is a pipe. The daemon writes one verdict to it, and the shim starts no container without a positive one.

use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::OwnedFd;

use nix::libc::PIPE_BUF;

/// The first byte of a verdict. The reason follows that of a failure.
const READY: u8 = b'+';
const FAILED: u8 = b'-';

/// The daemon's end.
pub struct Opener(PipeWriter);

impl Opener {
    /// Also returns the descriptor for the shim.
    pub fn new() -> io::Result<(Self, OwnedFd)> {
        io::pipe().map(|(reader, writer)| (Self(writer), reader.into()))
    }

    /// Lets the shim continue, or makes the task fail. It never blocks.
    pub fn decide(mut self, verdict: Result<(), String>) {
        let message = verdict.map_or_else(|reason| [&[FAILED], reason.as_bytes()].concat(), |()| vec![READY]);
        // The daemon learns of a dead shim through the control socket.
        let _ = self.0.write(&message[..message.len().min(PIPE_BUF)]);
    }
}

/// The shim's end.
pub enum Gate {
    Closed(PipeReader),
    Decided(Result<(), String>),
    /// The daemon has exited without a verdict.
    Abandoned,
}

impl Gate {
    /// Waits for the verdict. Later calls return it again.
    pub fn pass(&mut self) -> Result<(), String> {
        loop {
            let pipe = match self {
                Self::Closed(pipe) => pipe,
                Self::Decided(verdict) => return verdict.clone(),
                Self::Abandoned => return Err("the peer exited while the task was starting".into()),
            };
            let mut message = [0; PIPE_BUF];
            match pipe.read(&mut message).map(|length| &message[..length]) {
                Ok([READY]) => *self = Self::Decided(Ok(())),
                Ok([FAILED, reason @ ..]) => *self = Self::Decided(Err(String::from_utf8_lossy(reason).into_owned())),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                _ => *self = Self::Abandoned,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_positive_verdict_opens_the_gate() {
        let long = |length| Err("x".repeat(length));
        for (verdict, expected) in [(Ok(()), Ok(())), (Err("+".into()), Err("+".into())), (long(1 << 20), long(4_095))]
        {
            let (opener, pipe) = Opener::new().unwrap();
            opener.decide(verdict);
            let mut gate = Gate::Closed(pipe.into());
            assert_eq!([gate.pass(), gate.pass()], [expected.clone(), expected]);
        }
        let pipe = Opener::new().unwrap().1;
        let mut gate = Gate::Closed(pipe.into());
        assert!(gate.pass().is_err() && matches!(gate, Gate::Abandoned));
    }
}
