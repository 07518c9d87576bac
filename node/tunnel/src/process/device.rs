//! Writes the received packets to the device.

use std::io::{ErrorKind, Write};

use super::tally::{Reason, Tally};
use crate::offload;

/// Some kernels refuse a joined frame whose last packet is short. Such a frame is written again in pieces.
pub(super) fn deliver(device: Option<&mut impl Write>, frame: &[u8], tally: &Tally) {
    let Some(device) = device else { return tally.dropped(Reason::NoPath, 1) };
    match device.write(frame).map_err(|error| error.kind()) {
        Ok(_) => {}
        Err(ErrorKind::WouldBlock) => tally.dropped(Reason::Overflow, 1),
        Err(kind) => {
            let retry = |piece: &[u8]| deliver(Some(&mut *device), piece, tally);
            if kind != ErrorKind::InvalidInput || offload::separate(frame, retry).is_none() {
                tally.dropped(Reason::NoPath, 1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::offload::tests::{frame, packets};
    use crate::table::Counters;

    /// Refuses the frames above a size, and keeps the others.
    struct Device(usize, Vec<Vec<u8>>);

    impl Write for Device {
        fn write(&mut self, frame: &[u8]) -> io::Result<usize> {
            if frame.len() > self.0 {
                return Err(io::Error::from_raw_os_error(nix::libc::EINVAL));
            }
            self.1.push(frame.to_vec());
            Ok(frame.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_refused_frame_is_written_in_pieces_once() {
        for (limit, delivered, dropped) in [(200, packets(frame(201)), 0), (0, Vec::new(), 3)] {
            let mut device = Device(limit, Vec::new());
            let tally = Tally::continuing(&Counters::default());
            deliver(Some(&mut device), &frame(201), &tally);
            assert_eq!(device.1.into_iter().flat_map(packets).collect::<Vec<_>>(), delivered);
            assert_eq!(tally.counters().dropped["no_path"], dropped);
        }
    }
}
