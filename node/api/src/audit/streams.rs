//! Finds the purpose and the result of a session or a streaming response in the bytes that pass.

use axum::body::Body;
use futures::StreamExt;
use rialto_protocol::api::session::{Decoder, Frame};
use tokio_util::io::{InspectReader, InspectWriter};

use super::{Trail, Unfinished};
use crate::http::forward::Duplex;

/// The start of a line that is examined. It holds the line's kind and an exit code.
const LINE_START_BYTES: usize = 40;
/// The kinds of line that report a success.
const SUCCESSES: [&str; 4] = ["pulled", "restored", "saved", "snapshot"];
/// The first bytes of [`Frame::Ended`] and [`Frame::Failed`].
const ENDED: u8 = 8;
const FAILED: u8 = 9;

fn exit(trail: &Trail, code: i32) {
    if code != 0 {
        trail.detail(&format!("exit code {code}"));
    }
    trail.finish(code == 0);
}

/// Passes on an NDJSON body. Its last line or its end finishes the entry.
pub(super) fn watch_lines(unfinished: Unfinished, body: Body) -> Body {
    let state = (body.into_data_stream(), Vec::new(), unfinished);
    let chunks = futures::stream::unfold(state, |(mut chunks, mut start, unfinished)| async move {
        let Some(chunk) = chunks.next().await else {
            unfinished.0.finish(true);
            return None;
        };
        for part in chunk.as_deref().unwrap_or_default().split_inclusive(|byte| *byte == b'\n') {
            start.extend_from_slice(&part[..part.len().min(LINE_START_BYTES - start.len())]);
            if part.ends_with(b"\n") {
                examine_line(&unfinished.0, &String::from_utf8_lossy(&start));
                start.clear();
            }
        }
        Some((chunk, (chunks, start, unfinished)))
    });
    Body::from_stream(chunks.fuse())
}

fn examine_line(trail: &Trail, start: &str) {
    match start.split('"').nth(1) {
        Some("failed") => trail.finish(false),
        Some("exited") => exit(trail, start.split([':', '}']).find_map(|part| part.parse().ok()).unwrap_or(-1)),
        Some(kind) if SUCCESSES.contains(&kind) => trail.finish(true),
        _ => {}
    }
}

/// Wraps the connection to the process of a session. The first frame to it and the last from it complete the entry.
pub fn watch_session(trail: &Trail, remote: Box<dyn Duplex>) -> Box<dyn Duplex> {
    if trail.with(|draft| draft.is_watched = true).is_none() {
        return remote;
    }
    let (unfinished, mut output) = (Unfinished(trail.clone()), Output::default());
    let on_output = move |bytes: &[u8]| match output.last_frame(bytes) {
        Some(Ok(code)) => exit(&unfinished.0, code),
        Some(Err(())) => unfinished.0.finish(false),
        None => {}
    };
    let (trail, mut input) = (trail.clone(), Some(Decoder::default()));
    let on_input = move |bytes: &[u8]| {
        let Some(decoder) = &mut input else { return };
        decoder.push(bytes);
        match decoder.pull() {
            Ok(None) => return,
            Ok(Some(Frame::Open(open))) => trail.purpose(&open).save(),
            _ => {}
        }
        input = None;
    };
    Box::new(InspectWriter::new(InspectReader::new(remote, on_output), on_input))
}

/// Follows the frames of a session's output. Unlike a [`Decoder`], it does not copy their data.
#[derive(Default)]
struct Output {
    head: Vec<u8>,
    /// The rest of the current frame's payload.
    skip: usize,
}

impl Output {
    /// Returns the exit code or a failure, if these bytes tell it.
    fn last_frame(&mut self, mut bytes: &[u8]) -> Option<Result<i32, ()>> {
        loop {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            let (byte, rest) = bytes[skipped..].split_first()?;
            self.head.push(*byte);
            bytes = rest;
            let last = match self.head[..] {
                [ENDED, _, _, _, _, a, b, c, d] => Some(Ok(i32::from_le_bytes([a, b, c, d]))),
                [FAILED] => Some(Err(())),
                [kind, a, b, c, d] if kind != ENDED => {
                    self.skip = u32::from_le_bytes([a, b, c, d]) as usize;
                    self.head.clear();
                    None
                }
                _ => None,
            };
            if last.is_some() {
                self.skip = usize::MAX;
                return last;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rialto_protocol::api::ErrorCode;
    use rialto_protocol::api::session::Failed;

    use super::*;

    #[test]
    fn the_last_frame_is_found_for_any_chunk_size_and_not_in_a_payload() {
        let failed = Frame::Failed(Failed { code: ErrorCode::Internal, message: "no".into() });
        for (last, result) in [(Frame::Ended(3), Ok(3)), (failed, Err(()))] {
            let frames = [Frame::Output(Frame::Ended(0).encode()), Frame::ErrorOutput(Vec::new()), last];
            let bytes = frames.map(|frame| frame.encode()).concat();
            for size in 1..=bytes.len() {
                let mut output = Output::default();
                let found: Vec<_> = bytes.chunks(size).filter_map(|chunk| output.last_frame(chunk)).collect();
                assert_eq!(found, [result]);
            }
        }
    }
}
