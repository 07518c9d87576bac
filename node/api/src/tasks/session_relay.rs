//! Relays a session between its client and the process or peer that serves it.
//!
//! A process sends its last frame and exits without reading its remaining input. A failure to deliver input therefore
//! never ends the output.

use std::future::pending;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, sink, split};
use tokio::time::timeout;

use crate::http::forward::Duplex;

const BUFFER_BYTES: usize = 16 << 10;
/// How long input is discarded after the output has ended. Closing a TCP connection with unread input resets it, and
/// the client then loses the output that is still on its way.
const LINGER: Duration = Duration::from_secs(60);

/// Why one direction has stopped.
#[derive(PartialEq, Eq)]
enum Stop {
    End,
    ReadFailed,
    WriteFailed,
}

/// Relays bytes in both directions until the output has ended or the client's connection has failed.
pub async fn relay(client: impl Duplex, remote: impl Duplex) {
    let (mut from_client, mut to_client) = split(client);
    let (mut from_remote, mut to_remote) = split(remote);
    let client_failed = async {
        let has_failed = match pass(&mut from_client, &mut to_remote).await {
            Stop::End => false,
            Stop::ReadFailed => true,
            Stop::WriteFailed => copy(&mut from_client, &mut sink()).await.is_err(),
        };
        if !has_failed {
            // The output shows how the session has ended.
            let _ = to_remote.shutdown().await;
            pending::<()>().await;
        }
    };
    let stop = tokio::select! {
        stop = pass(&mut from_remote, &mut to_client) => stop,
        () = client_failed => return,
    };
    drop((from_remote, to_remote));
    if stop != Stop::WriteFailed && to_client.shutdown().await.is_ok() {
        let _ = timeout(LINGER, copy(&mut from_client, &mut sink())).await;
    }
}

/// Copies one direction. Unlike [`copy`], it delivers all that it has read before a read fails.
async fn pass(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> Stop {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let count = match from.read(&mut buffer).await {
            Ok(0) => return Stop::End,
            Ok(count) => count,
            Err(_) => return Stop::ReadFailed,
        };
        if to.write_all(&buffer[..count]).await.is_err() || to.flush().await.is_err() {
            return Stop::WriteFailed;
        }
    }
}

#[cfg(test)]
mod tests {
    use rialto_protocol::api::session::Frame;
    use tokio::io::duplex;
    use tokio::net::UnixStream;

    use super::*;

    /// Returns the connection to a process that has sent `output` and exited. With `unread`, it has left input behind,
    /// so the read after the output fails with a reset.
    async fn exited(output: &[u8], unread: bool) -> UnixStream {
        let (mut ours, mut process) = UnixStream::pair().unwrap();
        if unread {
            ours.write_all(&Frame::InputEnd.encode()).await.unwrap();
        }
        process.write_all(output).await.unwrap();
        ours
    }

    #[tokio::test]
    async fn the_exit_code_arrives_although_input_follows_the_exit() {
        let output = [Frame::Output(b"got news\n".to_vec()).encode(), Frame::Ended(5).encode()].concat();
        for (unread, peers) in [(false, 1), (true, 1), (false, 2), (true, 2)] {
            let mut session: Box<dyn Duplex> = Box::new(exited(&output, unread).await);
            for _ in 0..peers {
                // These buffers are so small that the output waits while the input fails.
                let (near, far) = duplex(1);
                tokio::spawn(relay(far, session));
                session = Box::new(near);
            }
            session.write_all(&Frame::InputEnd.encode().repeat(10)).await.unwrap();
            let mut received = Vec::new();
            session.read_to_end(&mut received).await.unwrap();
            assert_eq!(received, output, "unread input: {unread}; peers: {peers}");
            // A client that has not read the last frame yet can still write.
            session.write_all(&Frame::InputEnd.encode()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn the_output_continues_after_the_input_has_ended() {
        let ((mut client, near), (far, mut process)) = (duplex(64), duplex(64));
        let relaying = tokio::spawn(relay(near, far));
        client.write_all(b"question").await.unwrap();
        client.shutdown().await.unwrap();
        let (mut input, mut output) = (Vec::new(), Vec::new());
        process.read_to_end(&mut input).await.unwrap();
        process.write_all(b"answer").await.unwrap();
        drop(process);
        client.read_to_end(&mut output).await.unwrap();
        assert_eq!((&input[..], &output[..]), (&b"question"[..], &b"answer"[..]));
        relaying.await.unwrap();
    }
}
