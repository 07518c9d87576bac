//! The volume and its snapshots as devices of the front end.

use bytes::Bytes;
use rialto_node_mirror::Request;
use rialto_node_mirror::store::BLOCK;

use super::Driver;
use super::engine::Waiter;
use crate::frontend::{Device, Done, ReadDone};

pub(super) struct Image(pub &'static Driver);

impl Image {
    fn change(&self, request: Request, done: Done) {
        self.0.step(|state| state.request(request, Waiter::Change(done)));
    }

    fn read_now(&self, offset: u64, length: usize, done: ReadDone) {
        let (mut buffer, padding) = aligned(length);
        buffer.resize(padding + length, 0);
        match self.0.engine.reader(offset, length).map(|reader| reader.read(offset, &mut buffer[padding..])) {
            Some(Ok(())) => done.ok(&buffer[padding..]),
            _ => {
                self.0.step(|state| state.request(Request::Read { snapshot: None, offset, length }, Waiter::Read(done)))
            }
        }
    }
}

impl Device for Image {
    fn read(&self, offset: u64, length: usize, done: ReadDone) {
        let image = Self(self.0);
        self.0.readers.run(move || image.read_now(offset, length, done));
    }

    fn write(&self, offset: u64, data: &[u8], done: Done) {
        let (mut buffer, padding) = aligned(data.len());
        buffer.extend_from_slice(data);
        self.change(Request::Write { offset, data: Bytes::from(buffer).slice(padding..) }, done);
    }

    fn discard(&self, offset: u64, length: u64, done: Done) {
        self.change(Request::Discard { offset, length }, done);
    }

    fn flush(&self, done: Done) {
        self.0.step_and_flush(|state| state.request(Request::Flush, Waiter::Change(done)));
    }
}

/// Returns a vector that ends at a page and has room for `length` more bytes, and its length. Direct I/O needs no copy of
/// such bytes.
fn aligned(length: usize) -> (Vec<u8>, usize) {
    let mut buffer = Vec::<u8>::with_capacity(length + BLOCK as usize);
    let padding = buffer.as_ptr().align_offset(BLOCK as usize);
    buffer.resize(padding, 0);
    (buffer, padding)
}

/// It is read-only.
pub(super) struct Snapshot {
    pub copy: &'static Driver,
    pub id: u64,
}

impl Device for Snapshot {
    fn read(&self, offset: u64, length: usize, done: ReadDone) {
        let request = Request::Read { snapshot: Some(self.id), offset, length };
        self.copy.step(|state| state.request(request, Waiter::Read(done)));
    }

    fn write(&self, _: u64, _: &[u8], done: Done) {
        done.fail();
    }

    fn discard(&self, _: u64, _: u64, done: Done) {
        done.fail();
    }

    fn flush(&self, done: Done) {
        done.ok();
    }
}
