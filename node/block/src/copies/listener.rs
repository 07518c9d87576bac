//! Accepts the connections of other machines' copies, and hands each to the process of its volume.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use rialto_node_base::background;
use rialto_node_process::framing;
use rialto_node_runner::{Failure, Name, failed, succeeded, supervise};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use super::connection;
use crate::control::{self, Request};
use crate::greeting;
use crate::layout::Layout;

/// The number of connections that may owe their greeting. A further one displaces the oldest.
const STRANGERS_MAX: usize = 64;
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
const BIND_PAUSE: Duration = Duration::from_secs(2);
/// The pause after a failed `accept`, for example without free descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The bound port, or the reason why there is none.
pub(super) type Port = Result<u16, String>;

type Gateway = watch::Receiver<Option<Ipv4Addr>>;

/// Listens until it is dropped.
pub(super) struct Listener {
    pub port: watch::Receiver<Option<Port>>,
    _task: AbortOnDropHandle<()>,
}

impl Listener {
    pub fn start(address: SocketAddr, gateway: Gateway, data: PathBuf) -> Self {
        let (announce, port) = watch::channel(None);
        let state = (address, gateway, data, announce);
        let task = supervise(Name::VolumeListener, &CancellationToken::new(), state, |state| {
            let (address, gateway, data, announce) = state.clone();
            Box::pin(listen(address, gateway, data, announce))
        });
        Self { port, _task: AbortOnDropHandle::new(task) }
    }
}

async fn listen(
    address: SocketAddr,
    gateway: Gateway,
    data: PathBuf,
    port: watch::Sender<Option<Port>>,
) -> Result<(), Failure> {
    let (number, listener) = loop {
        let bound = TcpListener::bind(address).await.and_then(|bound| Ok((bound.local_addr()?.port(), bound)));
        match bound {
            Ok((number, listener)) => {
                port.send_replace(Some(Ok(number)));
                succeeded();
                break (number, listener);
            }
            Err(error) => {
                let reason = format!("cannot listen for other copies on {address}: {error}");
                failed(&reason);
                port.send_replace(Some(Err(reason)));
                sleep(BIND_PAUSE).await;
            }
        }
    };
    if address.ip().is_unspecified() {
        accept(listener, data).await;
    } else {
        tokio::join!(accept(listener, data.clone()), listen_at_gateway(gateway, number, data));
    }
    Ok(())
}

async fn listen_at_gateway(mut gateway: Gateway, port: u16, data: PathBuf) {
    loop {
        let address = *gateway.borrow_and_update();
        let serve = async {
            let Some(address) = address else { return std::future::pending::<()>().await };
            loop {
                match TcpListener::bind((address, port)).await {
                    Ok(listener) => accept(listener, data.clone()).await,
                    // The task network may not exist yet.
                    Err(error) => debug!(%address, %error, "cannot listen for other copies"),
                }
                sleep(BIND_PAUSE).await;
            }
        };
        tokio::select! {
            () = serve => {}
            changed = gateway.changed() => if changed.is_err() { return },
        }
    }
}

async fn accept(listener: TcpListener, data: PathBuf) {
    let mut strangers: VecDeque<JoinHandle<()>> = VecDeque::new();
    loop {
        let Ok((stream, sender)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        strangers.retain(|task| !task.is_finished());
        if strangers.len() == STRANGERS_MAX {
            strangers.pop_front().inspect(|oldest| oldest.abort());
        }
        let data = data.clone();
        strangers.push_back(background::spawn(async move {
            if let Ok(Err(error)) = timeout(GREETING_TIMEOUT, hand_over(stream, data)).await {
                debug!(%sender, %error, "refused a connection to a copy");
            }
        }));
    }
}

async fn hand_over(mut stream: TcpStream, data: PathBuf) -> io::Result<()> {
    let mut bytes = [0; greeting::LENGTH];
    stream.read_exact(&mut bytes).await?;
    let (volume, from) = greeting::decode(&bytes).ok_or(io::ErrorKind::InvalidData)?;
    let control = connection::connect(&Layout::new(&data, volume)).await?;
    framing::send(&control, &control::encode(&Request::Link { from }), &[stream]).await
}
