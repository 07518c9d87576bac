//! A child's own side: it detaches from the daemon, passes on its log, and exits with a reason.

use std::ffi::{CStr, OsString};
use std::fmt::{self, Write as _};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::path::Path;

use nix::libc;
use tracing::field::Field;
use tracing::{Event, Level, Metadata, Subscriber, span};

/// Runs a process of [`crate::child::Child::start`], and exits. `work` gets the directory and the program's identity.
pub fn run(role: &str, args: impl Iterator<Item = OsString>, work: fn(&Path, String) -> io::Result<()>) -> ! {
    let args: Vec<OsString> = args.collect();
    let [dir, program] = &args[..] else {
        exit(2, format_args!("rialtod {role} is an internal command that the daemon starts"));
    };
    match work(Path::new(dir), program.to_string_lossy().into()) {
        Ok(()) => std::process::exit(0),
        Err(error) => exit(1, error),
    }
}

/// Leaves the daemon's session and descriptors, and returns the control socket. Call it before the process starts a second
/// thread or keeps a file open.
pub fn detach(name: &CStr) -> io::Result<UnixListener> {
    // SAFETY: nothing in this process has opened a descriptor above 2 yet.
    unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, 0) };
    let _ = nix::unistd::setsid();
    let _ = nix::sys::prctl::set_name(name);
    let control = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    control.local_addr()?;
    Ok(control)
}

/// Exits at once. The daemon shows the reason to users.
pub fn exit(code: i32, reason: impl fmt::Display) -> ! {
    // `eprintln!` would panic on a full disk.
    let _ = io::stderr().write_all(format!("{reason}\n").as_bytes());
    // SAFETY: the call takes only an integer.
    unsafe { libc::_exit(code) }
}

/// Passes Rialto's log to `send(is_warning, text)`. The daemon knows the log's format and its destination.
pub fn forward_log(send: impl Fn(bool, String) + Send + Sync + 'static) {
    let _ = tracing::subscriber::set_global_default(Logger(send));
}

struct Logger<F>(F);

impl<F: Fn(bool, String) + 'static> Subscriber for Logger<F> {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::INFO && metadata.target().starts_with("rialto")
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let _ = match field.name() {
                "message" => write!(text, "{value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        (self.0)(*event.metadata().level() <= Level::WARN, text);
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
