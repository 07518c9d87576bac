//! The formats around WireGuard's messages. They are the same in all releases.
//!
//! A datagram is one message, with a relay header in front if it passes through a relay. A TCP connection begins with the
//! dialler's [`PREAMBLE`]. Each datagram then follows its length, which has two big-endian bytes.

use crate::client::PREAMBLE;
use crate::table::MachineId;

/// The bytes of a relay header: `RELAYED`, and the [`id`] of the source and of the destination.
pub const RELAY_HEADER: usize = 12;
/// The longest datagram that is accepted.
pub const DATAGRAM_MAX: usize = 2_048;
/// WireGuard's messages begin with 1 to 4.
const RELAYED: u8 = 0x52;
const ID_BITS: u32 = 44;

/// The first 44 bits of a machine's ID. Among 5,000 machines, two are equal in about one of a million clusters.
pub fn id(machine: &MachineId) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|at| machine[at])) >> (u64::BITS - ID_BITS)
}

pub fn relay_header(source: u64, destination: u64) -> [u8; RELAY_HEADER] {
    let bits = u128::from(RELAYED) << (2 * ID_BITS) | u128::from(source) << ID_BITS | u128::from(destination);
    let bytes = bits.to_be_bytes();
    std::array::from_fn(|at| bytes[bytes.len() - RELAY_HEADER + at])
}

/// Returns the source, the destination and the message of a datagram that has a relay header.
pub fn relayed(datagram: &[u8]) -> Option<(u64, u64, &[u8])> {
    let (header, message) = datagram.split_first_chunk::<RELAY_HEADER>().filter(|(header, _)| header[0] == RELAYED)?;
    let mut bytes = [0; 16];
    bytes[16 - RELAY_HEADER..].copy_from_slice(header);
    let id = |shift: u32| (u128::from_be_bytes(bytes) >> shift) as u64 & ((1 << ID_BITS) - 1);
    Some((id(ID_BITS), id(0), message))
}

/// Finds the datagrams in a TCP connection. It keeps less than one datagram between two reads.
pub struct Deframer {
    awaits_preamble: bool,
    rest: Vec<u8>,
}

impl Deframer {
    pub fn new(awaits_preamble: bool) -> Self {
        Self { awaits_preamble, rest: Vec::new() }
    }

    /// Copies the kept bytes to the start of `buffer`, and returns their number. The next read belongs behind them.
    pub fn resume(&self, buffer: &mut [u8]) -> usize {
        buffer[..self.rest.len()].copy_from_slice(&self.rest);
        self.rest.len()
    }

    /// Takes the kept and the new bytes, and returns the complete datagrams. `None` means that the stream is malformed.
    pub fn split<'a>(&mut self, mut bytes: &'a [u8]) -> Option<impl Iterator<Item = &'a [u8]> + use<'a>> {
        if self.awaits_preamble && !PREAMBLE[..PREAMBLE.len() - 1].starts_with(bytes) {
            bytes = bytes.strip_prefix(&PREAMBLE)?;
            self.awaits_preamble = false;
        }
        let mut rest = bytes;
        while let Some((length, body)) = rest.split_first_chunk().filter(|_| !self.awaits_preamble) {
            let length = Some(usize::from(u16::from_be_bytes(*length))).filter(|length| *length <= DATAGRAM_MAX)?;
            let Some(next) = body.get(length..) else { break };
            rest = next;
        }
        rest.clone_into(&mut self.rest);
        let mut complete = &bytes[..bytes.len() - rest.len()];
        Some(std::iter::from_fn(move || {
            let (length, body) = complete.split_first_chunk()?;
            let datagram;
            (datagram, complete) = body.split_at(u16::from_be_bytes(*length).into());
            Some(datagram)
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_relay_header_keeps_its_bytes() {
        let (source, destination) = (id(&[0x12; 32]), id(&[0xfe; 32]));
        let datagram = [&relay_header(source, destination)[..], b"message"].concat();
        assert_eq!(datagram, b"\x52\x12\x12\x12\x12\x12\x1f\xef\xef\xef\xef\xefmessage");
        assert_eq!(relayed(&datagram), Some((source, destination, &b"message"[..])));
        assert_eq!((relayed(&datagram[..11]), relayed(&[4; 40])), (None, None));
    }

    fn deframe(stream: &[u8], read: usize) -> Option<Vec<Vec<u8>>> {
        let (mut deframer, mut datagrams, mut buffer) = (Deframer::new(true), Vec::new(), [0; 4_096]);
        for bytes in stream.chunks(read) {
            let kept = deframer.resume(&mut buffer);
            buffer[kept..][..bytes.len()].copy_from_slice(bytes);
            datagrams.extend(deframer.split(&buffer[..kept + bytes.len()])?.map(<[u8]>::to_vec));
        }
        Some(datagrams)
    }

    #[test]
    fn datagrams_do_not_depend_on_the_size_of_reads() {
        for read in 1..25 {
            let datagrams = deframe(b"\xf7rialto1\0\x03one\0\0\0\x02to\0\x09unfin", read);
            assert_eq!(datagrams.unwrap(), [&b"one"[..], b"", b"to"]);
            assert_eq!(deframe(b"\xf7rialto2\0\x03one", read), None);
            assert_eq!(deframe(b"\xf7rialto1\x08\x01", read), None, "too long");
        }
    }
}
