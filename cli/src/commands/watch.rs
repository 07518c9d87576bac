//! `--watch`: repeats a command's output after each event.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use rialto_client::Client;
use tokio::time::{Instant, sleep_until};

use crate::args::Format;
use crate::exit::{Exit, Failure};
use crate::output::Output;

/// The refresh interval without events, which keeps ages current.
const REFRESH: Duration = Duration::from_secs(2);
/// Events within this time cause one refresh.
const TOGETHER: Duration = Duration::from_millis(100);

/// Clears the terminal in watch mode. Call this before printing anything.
pub fn clear(out: Output, watch: bool) -> Result<(), Failure> {
    if watch && out.format == Format::Table && io::stdout().is_terminal() {
        let mut out = io::stdout().lock();
        out.write_all(b"\x1b[H\x1b[J")?;
        out.flush()?;
    }
    Ok(())
}

/// Calls the closure once or, with `watch`, again after each of the peer's events.
pub async fn repeat(client: &Client, watch: bool, show: impl AsyncFn() -> Result<(), Failure>) -> Result<(), Failure> {
    if !watch {
        return show().await;
    }
    // Follow only new events. The first output already reflects the earlier ones.
    let last = client.events(None).await?.data.events.last().map(|event| event.id);
    let mut events = client.follow_events(last).await?;
    loop {
        show().await?;
        let shown = Instant::now();
        tokio::select! {
            event = events.next() => {
                if event?.is_none() {
                    return Err(Failure::new(Exit::Failed, "the peer is shutting down"));
                }
                // Events usually arrive in bursts.
                let end = shown.max(Instant::now()) + TOGETHER;
                while let Ok(Ok(Some(_))) = tokio::time::timeout_at(end, events.next()).await {}
            }
            () = sleep_until(shown + REFRESH) => {}
        }
    }
}
