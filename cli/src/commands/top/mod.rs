//! `rialto top`: a live view of machines and tasks.
//!
//! `snapshot` fetches the data, `frame` lays it out, and `keys` parses the keyboard's input.

mod frame;
mod keys;
mod snapshot;

use std::io::{self, Write};
use std::pin::pin;
use std::time::Duration;

use futures::{StreamExt, stream};
use rialto_client::Client;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::args::{Format, Top};
use crate::exit::{Exit, Failure};
use crate::live_view::cut;
use crate::name::Name;
use crate::output::{Output, one_line, report};
use crate::terminal::{self, Raw};
use frame::Viewport;
use keys::Key;
use snapshot::{Sampler, Snapshot};

/// The shortest time between two samples. CPU usage is computed from their difference.
const INTERVAL_MIN: Duration = Duration::from_millis(500);

pub async fn top(client: &Client, out: Output, top: Top) -> Result<(), Failure> {
    if let Some(name) = &top.name {
        super::framework::check_name(client, Name::of(name)).await?;
    }
    let mut sampler = Sampler::new(client, &top);
    let first = sampler.sample().await?;
    let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
    if !top.once && out.format == Format::Table && terminal::is_there() && !is_dumb {
        return interact(sampler, first, &top).await;
    }
    sleep(INTERVAL_MIN).await;
    let mut snapshot = sampler.sample().await?;
    snapshot.sort(top.sort);
    snapshot.warnings.iter().for_each(|warning| report(one_line(warning)));
    out.data(&snapshot, || frame::whole(&snapshot))?;
    if snapshot.warnings.is_empty() { Ok(()) } else { Err(Failure::silent(Exit::Failed)) }
}

/// Redraws the screen after each sample, key and resize, until the user quits.
async fn interact(sampler: Sampler<'_>, mut snapshot: Snapshot, top: &Top) -> Result<(), Failure> {
    let interval = top.interval.max(INTERVAL_MIN);
    // The stream keeps a request in progress while keys are handled.
    let mut samples = pin!(stream::unfold((sampler, INTERVAL_MIN), |(mut sampler, wait)| async move {
        sleep(wait).await;
        let sample = sampler.sample().await;
        Some((sample, (sampler, interval)))
    }));
    let mut resized = signal(SignalKind::window_change())?;
    let (mut terminated, mut interrupted) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let screen = Screen::enter()?;
    let mut input = terminal::input();
    let mut view = Viewport::new(top.sort);
    loop {
        snapshot.sort(view.order);
        let size = terminal::size();
        screen.draw(&view.lines(&snapshot, size.rows.into()), size.columns.into())?;
        tokio::select! {
            Some(sample) = samples.next() => match sample {
                Ok(sample) => snapshot = sample,
                // The peer may be restarting.
                Err(error) => snapshot.warnings = vec![format!("out of date, retrying: {error}")],
            },
            bytes = input.recv() => {
                let Some(bytes) = bytes else { return Ok(()) };
                for key in keys::parse(&bytes) {
                    if key == Key::Quit {
                        return Ok(());
                    }
                    view.press(key);
                }
            }
            _ = resized.recv() => {}
            _ = terminated.recv() => return Ok(()),
            _ = interrupted.recv() => return Ok(()),
        }
    }
}

/// The terminal's alternate screen, in raw mode and without a cursor. Dropping it restores the terminal.
struct Screen {
    _raw: Raw,
}

impl Screen {
    fn enter() -> io::Result<Self> {
        let screen = Self { _raw: Raw::begin()? };
        screen.write("\x1b[?1049h\x1b[?25l")?;
        Ok(screen)
    }

    /// Overwrites the screen with one line per row.
    fn draw(&self, lines: &[frame::Line], columns: usize) -> io::Result<()> {
        // The last column stays empty, because clearing the rest of a full line would erase its last character.
        let width = columns.saturating_sub(1);
        let rows = lines.iter().map(|line| match (cut(&one_line(&line.text), width), line.is_heading) {
            (text, true) => format!("\x1b[7m{text:width$}\x1b[m\x1b[K"),
            (text, false) => format!("{text}\x1b[K"),
        });
        self.write(&format!("\x1b[H{}", rows.collect::<Vec<_>>().join("\r\n")))
    }

    fn write(&self, text: &str) -> io::Result<()> {
        let mut out = io::stdout().lock();
        out.write_all(text.as_bytes())?;
        out.flush()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // The terminal may be gone.
        let _ = self.write("\x1b[?25h\x1b[?1049l");
    }
}
