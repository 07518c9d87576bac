//! Removes this process's labs when it receives a termination signal.

use tokio::signal::unix::{SignalKind, signal};

/// The conventional exit code after SIGINT.
const INTERRUPTED: i32 = 130;

/// Installs a handler for SIGINT, SIGTERM and SIGHUP that removes this process's labs and exits. It is meant for
/// programs with their own `main`. After an interrupted test, the next lab cleans up.
pub fn clear_on_interrupt() -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    std::thread::spawn(move || {
        runtime.block_on(async {
            let listen = |kind| signal(kind).ok();
            let (Some(mut interrupt), Some(mut terminate), Some(mut hangup)) =
                (listen(SignalKind::interrupt()), listen(SignalKind::terminate()), listen(SignalKind::hangup()))
            else {
                return;
            };
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                _ = hangup.recv() => {}
            }
            eprintln!("\ncleaning up …");
            super::allocation::clear_own();
            std::process::exit(INTERRUPTED);
        });
    });
    Ok(())
}
