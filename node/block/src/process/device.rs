//! The volume and its snapshots as devices of the front end.

use std::cell::RefCell;

use bytes::Bytes;
use rialto_node_mirror::Request;
use rialto_node_mirror::store::BLOCK;

use super::Driver;
use super::engine::Waiter;
use crate::frontend::{Device, Done, ReadDone};

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

pub(super) struct Image(pub &'static Driver);

impl Image {
    fn change(&self, request: Request, done: Done) {
        self.0.step(|state| state.request(request, Waiter::Change(done)));
    }
}

impl Device for Image {
    fn read(&self, offset: u64, length: usize, done: ReadDone) {
        BUFFER.with_borrow_mut(|buffer| {
            let buffer = aligned(buffer, length);
            match self.0.engine.reader(offset, length).map(|reader| reader.read(offset, buffer)) {
                Some(Ok(())) => done.ok(buffer),
                _ => self.0.step(|state| {
                    state.request(Request::Read { snapshot: None, offset, length }, Waiter::Read(done));
                }),
            }
        });
    }

    fn write(&self, offset: u64, data: &[u8], done: Done) {
        let mut buffer = Vec::<u8>::with_capacity(data.len() + BLOCK as usize);
        let padding = buffer.as_ptr().align_offset(BLOCK as usize);
        buffer.resize(padding, 0);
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

/// Direct I/O needs no second copy of a buffer that begins at a page.
fn aligned(buffer: &mut Vec<u8>, length: usize) -> &mut [u8] {
    if buffer.len() < length + BLOCK as usize {
        *buffer = vec![0; (length + BLOCK as usize).next_power_of_two()];
    }
    let padding = buffer.as_ptr().align_offset(BLOCK as usize);
    &mut buffer[padding..padding + length]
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
