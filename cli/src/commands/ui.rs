//! `rialto ui`: serves the dashboard on a local port and opens it in a browser.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rialto_client::{Client, Dashboard};
use rialto_protocol::api::ErrorCode;
use tempfile::NamedTempFile;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

use crate::args::Ui;
use crate::exit::{Exit, Failure};
use crate::output::{Output, report};
use crate::peer::variable;

pub async fn ui(client: &Client, out: Output, ui: Ui) -> Result<(), Failure> {
    client.check_dashboard().await.map_err(|error| match error.code() {
        Some(ErrorCode::NotFound) => Failure::new(Exit::Failed, "the peer has no dashboard").hint("upgrade rialtod"),
        _ => error.into(),
    })?;
    let port = ui.port.unwrap_or(0);
    let dashboard = Dashboard::bind(client.clone(), port).await.map_err(|error| {
        Failure::new(Exit::Failed, format!("cannot listen on 127.0.0.1:{port}: {error}")).hint("choose another --port")
    })?;
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let link = dashboard.link();
    out.data(&serde_json::json!({ "url": link }), || link.to_string())?;
    let page = if ui.no_open { None } else { open(link).ok() };
    report(match page {
        Some(_) => "opening the dashboard in your browser; it is available until Ctrl-C",
        None => "open this link in a browser; the dashboard is available until Ctrl-C",
    });
    tokio::select! {
        never = dashboard.serve() => match never {},
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    }
}

/// Starts the browser with a private file that redirects to the link, because other users can read a command line.
pub(super) fn open(link: &str) -> io::Result<NamedTempFile> {
    let has_display = variable("DISPLAY").or_else(|| variable("WAYLAND_DISPLAY")).is_some();
    let program = match variable("BROWSER") {
        Some(program) => program,
        None if cfg!(target_os = "macos") => "open".into(),
        None if has_display => "xdg-open".into(),
        None => return Err(io::ErrorKind::NotFound.into()),
    };
    // A browser from a snap can read only the visible files of the home directory.
    let home = variable("HOME").filter(|_| Path::new("/snap/bin").exists());
    let directory = home.map_or_else(std::env::temp_dir, PathBuf::from);
    let mut page = tempfile::Builder::new().prefix("rialto-ui-").suffix(".html").tempfile_in(directory)?;
    let link = link.replace('&', "&amp;").replace('"', "&quot;");
    write!(page, "<!doctype html><meta http-equiv=\"refresh\" content=\"0;url={link}\">")?;
    let mut browser = Command::new(program);
    browser.arg(page.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    // In its own process group, the browser survives Ctrl-C.
    browser.process_group(0).spawn()?;
    Ok(page)
}
