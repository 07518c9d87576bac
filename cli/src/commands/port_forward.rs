//! `rialto port-forward`: listens on local ports, and carries each connection to a task in a session of its own.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::select_all;
use nix::libc::linger;
use nix::sys::socket::{setsockopt, sockopt};
use rialto_client::{Client, Error, SessionReader, SessionWriter};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::Frame;
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

use crate::args::PortForward;
use crate::exit::{Exit, Failure, needing_upgrade};
use crate::output::{Output, one_line, report};

/// Further connections are reset.
const CONNECTIONS_MAX: usize = 128;
const BUFFER_BYTES: usize = 32 << 10;
/// The pause after a failure to accept a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// One forwarded port.
#[derive(Serialize)]
struct Row {
    local: SocketAddr,
    port: u16,
}

pub async fn port_forward(client: &Client, out: Output, forward: PortForward) -> Result<(), Failure> {
    let PortForward { name, ports, address } = forward;
    client.port_session(&name, None).await.map_err(refusal)?;
    let (mut listeners, mut rows) = (Vec::new(), Vec::new());
    for pair in ports {
        let local = SocketAddr::new(address, pair.local);
        let listener = TcpListener::bind(local).await.map_err(|error| {
            let hint = format!("choose another local port, or any free one with :{}", pair.remote);
            Failure::new(Exit::Failed, format!("cannot listen on {local}: {error}")).hint(hint)
        })?;
        rows.push(Row { local: listener.local_addr()?, port: pair.remote });
        listeners.push(listener);
    }
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    out.data(&rows, || rows.iter().map(|row| format!("{} -> {name}:{}\n", row.local, row.port)).collect())?;
    report("forwarding until Ctrl-C");
    let mut connections = JoinSet::<Result<(), Error>>::new();
    let mut is_refusing = false;
    loop {
        let accepting = select_all(listeners.iter().map(|listener| Box::pin(listener.accept())));
        tokio::select! {
            // A connection that has ended must free its place before the next one is counted.
            biased;
            _ = interrupt.recv() => return Ok(()),
            _ = terminate.recv() => return Ok(()),
            Some(ended) = connections.join_next() => match ended {
                Ok(Err(error)) if error.code() == Some(ErrorCode::Unauthorized) => return Err(error.into()),
                Ok(Err(error)) => report(format!("warning: a connection failed: {}", one_line(&error.to_string()))),
                _ => {}
            },
            (accepted, index, _) = accepting => match accepted {
                Ok((stream, _)) => {
                    // A reset keeps the local program from taking a cut stream for a complete one. It is the default,
                    // because this process may end at any time.
                    let _ = stream.set_zero_linger();
                    if connections.len() < CONNECTIONS_MAX {
                        is_refusing = false;
                        connections.spawn(serve(client.clone(), name.clone(), rows[index].port, stream));
                    } else if !std::mem::replace(&mut is_refusing, true) {
                        report(format!("warning: refusing new connections while {CONNECTIONS_MAX} are open"));
                    }
                }
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            },
        }
    }
}

async fn serve(client: Client, name: String, port: u16, mut stream: TcpStream) -> Result<(), Error> {
    let result = match client.port_session(&name, Some(port)).await {
        Ok((reader, writer)) => carry(&name, &mut stream, reader, writer).await,
        Err(error) => Err(error),
    };
    if result.is_ok() {
        // The stream is complete, so the kernel must deliver the rest of it.
        let _ = setsockopt(&stream, sockopt::Linger, &linger { l_onoff: 0, l_linger: 0 });
    }
    drop(stream);
    match result {
        // A peer closes the sessions of a token that has ended.
        Err(broke @ Error::BrokeOff { .. }) => Err(client.whoami().await.err().unwrap_or(broke)),
        result => result,
    }
}

/// Copies both directions until the session ends. A failure of the local connection is not an error.
async fn carry(
    name: &str,
    stream: &mut TcpStream,
    mut reader: SessionReader,
    mut writer: SessionWriter,
) -> Result<(), Error> {
    let _ = stream.set_nodelay(true);
    let (mut from_local, mut to_local) = stream.split();
    let input = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let count = from_local.read(&mut buffer).await?;
            let frame = if count == 0 { Frame::InputEnd } else { Frame::Input(buffer[..count].to_vec()) };
            if writer.say(&frame).await.is_err() || count == 0 {
                // The output shows how the session ends.
                return pending::<io::Result<()>>().await;
            }
        }
    };
    let output = async {
        let broke = |why: String| Error::BrokeOff { peer: name.into(), why };
        loop {
            let passed = match reader.hear().await? {
                Some(Frame::Output(bytes)) => to_local.write_all(&bytes).await,
                Some(Frame::InputEnd) => to_local.shutdown().await,
                Some(Frame::Ended(_)) => return Ok(()),
                Some(Frame::Failed(failed)) => return Err(broke(failed.message)),
                Some(_) => Ok(()),
                None => return Err(broke("the session closed".into())),
            };
            if passed.is_err() {
                return Ok(());
            }
        }
    };
    tokio::select! {
        _ = input => Ok(()),
        result = output => result,
    }
}

fn refusal(error: Error) -> Failure {
    needing_upgrade(error, "this peer's version cannot forward ports", "upgrade rialtod")
}
