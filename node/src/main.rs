//! `rialtod`: the peer. This file only decides which of its four lives the process leads: a task's
//! shim, a session with a container, a word to a peer that runs already, or a peer.

use std::ffi::{CString, NulError};
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use rialto_node::config::{Config, ConfigError, Surroundings, without_token};
use rialto_node::invitation::Invitation;
use rialto_node::peer::data_dir::{self, Folder, FolderError};
use rialto_node::peer::{PeerError, end_orphans, orphans};
use rialto_node::{executor, machine, peer, signals};
use tracing_subscriber::EnvFilter;

/// It did what it was asked to.
const DONE: u8 = 0;
/// It could not start, or could not go on; the log says why.
const FAILED: u8 = 1;
/// The command line, a variable or the file cannot be used.
const USAGE: u8 = 2;
const OVER: u8 = 3;

/// What is logged unless RIALTO_LOG says otherwise: libraries say too much at this level.
const LOG: &str = "info,hickory_proto=warn,libp2p_swarm=warn,netlink_packet_route=error";

fn main() -> ExitCode {
    look_for_system_programs();
    let mut args = std::env::args_os();
    let life = args.nth(1);
    // Before anything else: these have one thread, and no settings but their folder's.
    if life.as_ref().is_some_and(|life| life == "shim") {
        executor::shim_main(args);
    }
    if life.is_some_and(|life| life == "enter") {
        executor::enter_main(args);
    }
    let args: Vec<String> = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned()).collect();
    let hidden = hide_token(&args);
    let variable = |name: &str| std::env::var(name).ok();
    let around = Surroundings { variable: &variable, is_root: machine::is_root(), host_name: machine::host_name() };
    let config = match Config::read(&args, &around) {
        Ok(config) => config,
        Err(ConfigError::Flag(error)) => {
            let code = if error.use_stderr() { USAGE } else { DONE };
            let _ = error.print();
            return code.into();
        }
        Err(error) => {
            eprintln!("rialtod: {error}\n\nFor more information, try 'rialtod --help'.");
            return USAGE.into();
        }
    };
    if let Some(Err(error)) = config.join.as_deref().map(Invitation::parse) {
        eprintln!("rialtod: --join: {error}");
        return USAGE.into();
    }
    let filter = EnvFilter::try_from_env("RIALTO_LOG").unwrap_or_else(|_| EnvFilter::new(LOG));
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_target(false);
    log.with_ansi(std::io::stderr().is_terminal()).init();
    if let Err(error) = hidden {
        tracing::warn!(%error, "every user of this machine can read the token of --join: give it by RIALTO_JOIN");
    }
    match run(config) {
        Ok(()) => DONE.into(),
        Err(error) => {
            eprintln!("rialtod: {}", sentence(&error));
            if is_over(&error) { OVER } else { FAILED }.into()
        }
    }
}

/// `nft` and `iptables` are where the search path does not lead after a plain `su`.
fn look_for_system_programs() {
    // Without a path these are searched (execvp(3)).
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
    for folder in ["/usr/sbin", "/sbin"] {
        if !std::env::split_paths(&path).any(|known| known == Path::new(folder)) {
            path.push(":");
            path.push(folder);
        }
    }
    // SAFETY: the process has one thread.
    unsafe { std::env::set_var("PATH", path) };
}

/// Every user of the machine can read a command line, and whoever has the token may join. So the process goes on
/// without it, and finds it in its environment, which is its own user's alone. Where that cannot be, the flag counts.
fn hide_token(args: &[String]) -> io::Result<()> {
    let Some((rest, token)) = without_token(args) else { return Ok(()) };
    // SAFETY: the process has one thread.
    unsafe { std::env::set_var("RIALTO_JOIN", token) };
    let program = CString::new(std::env::current_exe()?.into_os_string().into_vec())?;
    let rest: Result<Vec<CString>, NulError> = rest.into_iter().map(CString::new).collect();
    let Err(errno) = nix::unistd::execv(&program, &rest?);
    Err(errno.into())
}

/// Whether the data folder will never do again for what is asked: until a person does something about it.
fn is_over(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(FolderError::Retired(..)))
        || matches!(
            error.downcast_ref(),
            Some(PeerError::Retired(_) | PeerError::Removed(..) | PeerError::OtherCluster(_))
        )
}

fn run(config: Config) -> anyhow::Result<()> {
    if config.stop_other {
        return stop_other(&config.data);
    }
    let folder = Folder::take(&config.data)?;
    Ok(wait_for(peer::run(config, folder))??)
}

fn wait_for<T>(life: impl Future<Output = T>) -> anyhow::Result<T> {
    // Two workers carry a peer; more would only cost memory.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(32)
        .thread_stack_size(1 << 20)
        .enable_all()
        .build()
        .context("the threads of the peer cannot be started")?;
    let result = runtime.block_on(life);
    // What still blocks (a half-read image, say) is not waited for.
    runtime.shutdown_background();
    Ok(result)
}

/// Ends the peer that has the folder, and its tasks. Where there is none, none is started for it.
fn stop_other(data: &Path) -> anyhow::Result<()> {
    if !data.exists() {
        println!("no peer has ever run in {}: there is nothing to stop", data.display());
        return Ok(());
    }
    let is_retired = match Folder::take(data) {
        Err(FolderError::Taken(path, pid)) if pid > 0 => {
            signals::stop_with_tasks(pid)
                .with_context(|| format!("the peer, process {pid}, cannot be told to stop"))?;
            data_dir::wait_until_free(&path).context("waiting for the peer to end")?;
            println!("the peer and its tasks have ended");
            return Ok(());
        }
        Ok(_) => false,
        Err(FolderError::Retired(..)) => true,
        Err(error) => return Err(error.into()),
    };
    println!("no peer runs in {}: there is none to stop", data.display());
    let failed = "tasks that an earlier peer left running cannot be ended";
    if orphans(data).context(failed)?.is_empty() {
        return Ok(());
    }
    if is_retired {
        // No peer will ever start here again to end them.
        wait_for(end_orphans(data))?.context(failed)?;
        println!("tasks that an earlier peer left running have ended");
    } else {
        println!(
            "tasks that an earlier peer left running run on; to end them, start it by \
             'RIALTO_STOP_TASKS=true rialtod --data {}' and stop it again",
            data.display()
        );
    }
    Ok(())
}

/// An error with its causes, each said once: many errors name their cause already.
fn sentence(error: &anyhow::Error) -> String {
    error
        .chain()
        .skip(1)
        .map(ToString::to_string)
        .fold(error.to_string(), |said, cause| if said.contains(&cause) { said } else { format!("{said}: {cause}") })
}
