//! The entry point of `rialtod`. Under the name `rialto` it is the CLI. Otherwise it selects a role: a task's shim, a
//! container session, a volume's copy or its export, the proxy, the tunnel, a forecast, the supervisor of an upgrade, the
//! generator of the manual page and completions, a stop request to a running peer, a request to join a cluster, or the peer
//! itself.

mod allocator;
mod resident;

use std::ffi::{CString, NulError, OsStr};
use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use rialto_node::config::{Config, ConfigError, Environment, LogFormat, Settings, without_token};
use rialto_node::invitation::{Invitation, TOKEN_CHARS_MAX};
use rialto_node::peer::data_dir::{self, DataDir, DataDirError};
use rialto_node::peer::{PeerError, RestoreError, end_orphans, orphans};
use rialto_node::{executor, logging, machine, peer, signals};
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::delegation;
use rialto_node_upgrade::Installation;
use rialto_protocol::api::BACKUP_PASSPHRASE_VARIABLE;

const VERSION: &str = rialto_version::version!();

/// Exit code for success.
const DONE: u8 = 0;
/// Exit code for a failure at startup or at run time.
const FAILED: u8 = 1;
/// Exit code for an invalid flag, variable or configuration file.
const USAGE: u8 = 2;
/// Exit code for a data directory that needs an operator's attention. The systemd unit does not restart after it.
const NEEDS_OPERATOR: u8 = 3;

pub(crate) fn main() -> ExitCode {
    let mut args = std::env::args_os();
    // The name decides first, because both programs have a command `foresee`.
    if args.next().is_some_and(|name| !is_daemon(Path::new(&name))) {
        // Only Rialto's own processes avoid huge pages, and the CLI starts programs of the user.
        let _ = nix::sys::prctl::set_thp_disable(false);
        return rialto_cli::main(VERSION);
    }
    look_for_system_programs();

    // The helpers must stay single-threaded, and do not read the peer's configuration.
    let role = args.next();
    match role.as_deref().and_then(OsStr::to_str) {
        Some("shim") => executor::shim_main(args),
        Some("enter") => executor::enter_main(args),
        Some("volume") => rialto_node_block::volume_main(args),
        Some("try-volume") => rialto_node_block::trial_main(args),
        Some("export-copy") => rialto_node_block::export_main(args),
        Some("proxy") => {
            run_beside_shims("proxy");
            resident::lock_code();
            rialto_node_proxy::proxy_main(args)
        }
        Some("tunnel") => {
            run_beside_shims("tunnel");
            resident::lock_code();
            rialto_node_tunnel::tunnel_main(args)
        }
        Some("foresee") => rialto_node::foresee::main(),
        Some("supervise") => rialto_node_upgrade::supervise(args),
        Some("generate") => generate_main(&args.next().unwrap_or_default()),
        _ => peer_main(),
    }
}

/// Prints the manual page or the completions for a shell. The package script calls this role.
fn generate_main(kind: &OsStr) -> ExitCode {
    match rialto_node::config::generate(&kind.to_string_lossy(), &mut io::stdout()) {
        Ok(()) => DONE.into(),
        Err(error) => {
            eprintln!("rialtod: generate: {error}");
            FAILED.into()
        }
    }
}

/// Runs the roles that read the peer's configuration: the peer, a request to stop one, and a request to join a cluster.
fn peer_main() -> ExitCode {
    let mut args: Vec<String> = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned()).collect();
    let hidden = hide_token(&args);
    let only_joins = args.get(1).is_some_and(|role| role == "join");
    if only_joins {
        args.remove(1);
    }

    let variable = |name: &str| std::env::var(name).ok();
    let environment = Environment { variable: &variable, is_root: machine::is_root(), host_name: machine::host_name() };
    let settings = match Settings::read(&args, &environment) {
        Ok(settings) => settings,
        Err(error) => return report_config_error(error),
    };
    let log_format = settings.config.log_format;
    if let Some(Err(error)) = settings.config.join.as_deref().map(Invitation::parse) {
        logging::report_fatal(log_format, &format!("--join: {error}"));
        return USAGE.into();
    }

    logging::start_with(&settings);
    if let Err(error) = hidden {
        tracing::warn!(%error, "the --join token is visible to every user of this machine; pass it in RIALTO_JOIN instead");
    }

    let outcome = if only_joins { join(settings.config) } else { run(settings) };
    match outcome {
        Ok(()) => DONE.into(),
        Err(error) => {
            logging::report_fatal(log_format, &format_error(&error));
            if needs_operator(&error) { NEEDS_OPERATOR } else { FAILED }.into()
        }
    }
}

/// Prints an error in the settings, or the help or the version, which clap reports as errors too.
fn report_config_error(error: ConfigError) -> ExitCode {
    match error {
        // The library knows the version, but not the commit.
        ConfigError::Flag(error) if error.kind() == clap::error::ErrorKind::DisplayVersion => {
            let _ = writeln!(io::stdout(), "rialtod {VERSION}");
            DONE.into()
        }
        ConfigError::Flag(error) => {
            let code = if error.use_stderr() { USAGE } else { DONE };
            let _ = error.print();
            code.into()
        }
        error => {
            logging::report_fatal(LogFormat::Text, &format!("{error}\n\nFor more information, try 'rialtod --help'."));
            USAGE.into()
        }
    }
}

/// Whether the program was started as the daemon or as one of its helpers. Any other name selects the CLI, so that a
/// renamed copy of `rialto` never starts a peer.
fn is_daemon(program: &Path) -> bool {
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    name.contains("rialtod") || name == "rialto-shim" || name == "rialto-enter"
}

/// Under systemd, moves this process into the unit of the tasks. If that fails, the peer's unit does not kill it either.
fn run_beside_shims(name: &str) {
    let cgroup = format!("{}/{name}", delegation::parent_cgroup());
    let _ = Hierarchies::find().and_then(|hierarchies| delegation::enter(&hierarchies, &cgroup));
}

/// Adds the directories of `nft` and `iptables` to `PATH`, which lacks them after a plain `su`.
fn look_for_system_programs() {
    // This is the default when `PATH` is unset (execvp(3)).
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
    for dir in ["/usr/sbin", "/sbin"] {
        if !std::env::split_paths(&path).any(|known| known == Path::new(dir)) {
            path.push(":");
            path.push(dir);
        }
    }
    // SAFETY: the process has one thread.
    unsafe { std::env::set_var("PATH", path) };
}

/// Re-executes the process with the join token in its environment instead of its command line. Every local user can
/// read a command line, and the token grants admission. If the exec fails, the flag is used.
fn hide_token(args: &[String]) -> io::Result<()> {
    let Some((rest, token)) = without_token(args) else { return Ok(()) };
    // SAFETY: the process has one thread.
    unsafe { std::env::set_var("RIALTO_JOIN", token) };
    let program = CString::new(std::env::current_exe()?.into_os_string().into_vec())?;
    let rest: Result<Vec<CString>, NulError> = rest.into_iter().map(CString::new).collect();
    let Err(errno) = nix::unistd::execv(&program, &rest?);
    Err(errno.into())
}

/// Whether the error needs an operator to change the data directory, so that restarting cannot help.
fn needs_operator(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(DataDirError::Retired(..)))
        || error.downcast_ref().is_some_and(RestoreError::is_permanent)
        || matches!(error.downcast_ref(), Some(PeerError::Integrity(error)) if error.needs_operator())
        || matches!(
            error.downcast_ref(),
            Some(PeerError::Retired(_) | PeerError::Removed(..) | PeerError::OtherCluster(_) | PeerError::NoToken)
        )
}

fn run(settings: Settings) -> anyhow::Result<()> {
    let config = &settings.config;
    if config.stop_other {
        return stop_other(&config.data);
    }
    peer::await_data_directory(config);
    let dir = DataDir::take(&config.data)?;
    peer::reset_umask(dir.path());
    let passphrase = std::env::var_os(BACKUP_PASSPHRASE_VARIABLE);
    // Shims and other child processes must not inherit it.
    // SAFETY: the process has one thread.
    unsafe { std::env::remove_var(BACKUP_PASSPHRASE_VARIABLE) };
    peer::restore(config.restore.as_deref(), &dir, passphrase)?;
    resident::lock_code();
    let installation = Installation::register(VERSION, dir.path(), &settings.upgrade_keys);
    wait_for(peer::run_with(settings, dir))??;
    installation.map_or(Ok(()), Installation::hand_over).context("cannot start the supervisor of the upgrade")
}

/// Joins the cluster of the token on standard input, and prints the machine's id.
fn join(config: Config) -> anyhow::Result<()> {
    if io::stdin().is_terminal() {
        eprint!("Token from `rialto invite create`: ");
    }
    let mut token = String::new();
    let mut input = io::stdin().lock().take(2 * TOKEN_CHARS_MAX as u64);
    input.read_line(&mut token).context("cannot read the token from standard input")?;
    Invitation::parse(&token).context("standard input")?;
    peer::require_data_disk(&config)?;
    let dir = DataDir::take(&config.data)?;
    println!("{}", wait_for(peer::join_only(config, dir, token))??.hex());
    Ok(())
}

fn wait_for<T>(future: impl Future<Output = T>) -> anyhow::Result<T> {
    // Two workers are enough for a peer; more would only use memory.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        // The pools of imports, unpacking and scans hold up to 53 of these threads for long.
        .max_blocking_threads(88)
        .thread_stack_size(1 << 20)
        .enable_all()
        .build()
        .context("cannot start the peer's threads")?;
    let result = runtime.block_on(future);
    // Do not wait for blocking work, such as an unfinished image import.
    runtime.shutdown_background();
    Ok(result)
}

/// Stops the peer that uses the data directory, and its tasks. It never starts a peer.
fn stop_other(data: &Path) -> anyhow::Result<()> {
    let failed = "cannot stop the tasks that an earlier peer left running";
    let stopped = "stopped the tasks that an earlier peer left running";
    if !data_dir::was_used(data).map_err(|error| DataDirError::Io(data.into(), error))? {
        // The directory may have been moved or deleted under its tasks.
        match wait_for(peer::end_remains(data))?.context(failed)? {
            true => println!("{stopped}"),
            false => println!("no peer has ever run in {}; nothing to stop", data.display()),
        }
        return Ok(());
    }

    let is_unusable = match DataDir::take(data) {
        Err(DataDirError::Taken(path, pid)) if pid > 0 => {
            signals::stop_with_tasks(pid).with_context(|| format!("cannot signal the peer (process {pid})"))?;
            data_dir::wait_until_free(&path).context("cannot wait for the peer to stop")?;
            println!("stopped the peer and its tasks");
            return Ok(());
        }
        Ok(dir) => dir.is_damaged(),
        Err(DataDirError::Retired(..)) => true,
        Err(error) => return Err(error.into()),
    };

    // Moving a directory away is how an operator gives it up.
    let is_given_up = is_unusable || peer::was_moved(data);
    let had_remains = wait_for(peer::end_remains(data))?.context(failed)?;
    let has_tasks = !orphans(data).context(failed)?.is_empty();

    // The proxy, the tunnel and the copies of block volumes run without tasks too.
    if is_given_up || !has_tasks {
        wait_for(end_orphans(data))?.context(failed)?;
        match has_tasks || had_remains {
            true => println!("{stopped}"),
            false => println!("no peer is running in {}; nothing to stop", data.display()),
        }
    } else {
        println!(
            "tasks of an earlier peer are still running; to stop them, start the peer with \
                 'RIALTO_STOP_TASKS=true rialtod --data {}' and then stop it",
            data.display()
        );
    }
    Ok(())
}

/// Formats an error with its causes, skipping causes that the message already includes.
fn format_error(error: &anyhow::Error) -> String {
    error.chain().skip(1).map(ToString::to_string).fold(error.to_string(), |message, cause| {
        if message.contains(&cause) { message } else { format!("{message}: {cause}") }
    })
}
