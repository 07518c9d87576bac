//! The frames of `exec`, `attach` and `cp` sessions.

use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{Decoder, Exec, Failed, Frame, Open, Size};

/// Decodes a stream that arrives in pieces of `size` bytes. Returns its frames and whether all of it was valid.
fn decode(bytes: &[u8], size: usize) -> (Vec<Frame>, bool) {
    let (mut decoder, mut frames) = (Decoder::default(), Vec::new());
    for piece in bytes.chunks(size) {
        decoder.push(piece);
        loop {
            match decoder.pull() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(_) => return (frames, false),
            }
        }
    }
    (frames, true)
}

pub fn check(bytes: &[u8]) -> bool {
    let (frames, is_valid) = decode(bytes, usize::MAX);
    assert_eq!(decode(bytes, 3), (frames.clone(), is_valid), "the result depends on the size of the reads");
    let encoded: Vec<u8> = frames.iter().flat_map(Frame::encode).collect();
    assert_eq!(decode(&encoded, usize::MAX), (frames, true));
    is_valid
}

pub fn seeds() -> Vec<Vec<u8>> {
    let size = Size { columns: 80, rows: 24 };
    let exec = Exec { command: vec!["sh".into()], terminal: Some(size), ..Exec::default() };
    let failed = Failed { code: ErrorCode::NotFound, message: "no such file".into() };
    let sessions = [
        vec![Frame::Open(Open::Exec(exec)), Frame::Input(b"ls\n".into()), Frame::Resize(size), Frame::Signal(2)],
        vec![Frame::Open(Open::Attach { input: true, size: Some(size) }), Frame::InputEnd],
        vec![Frame::Open(Open::Write { path: "/tmp".into(), kept: true }), Frame::Failed(failed)],
        vec![Frame::Output(b"out".into()), Frame::ErrorOutput(b"err".into()), Frame::Ended(1)],
    ];
    sessions.iter().map(|frames| frames.iter().flat_map(Frame::encode).collect()).collect()
}
