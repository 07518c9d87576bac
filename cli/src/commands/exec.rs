//! `rialto exec` and `rialto attach`: connect the user's streams and signals to a process in a container.

use std::io;

use rialto_client::{Client, SessionReader, SessionWriter};
use rialto_protocol::api::session::{Exec, Frame, Open};
use rialto_protocol::model::container::Container;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::yield_now;

use super::lock_program::Signals;
use crate::args::{self, Attach};
use crate::exit::{self, Exit, Failure};
use crate::output::{pass, report};
use crate::terminal::{self, Raw};
use crate::unread_input;

/// The key sequence that detaches from a terminal: Ctrl-P, Ctrl-Q.
pub const DETACH: [u8; 2] = [0x10, 0x11];

pub async fn exec(client: &Client, mut exec: args::Exec) -> Result<Exit, Failure> {
    // As in Compose, a user who types the command gets a terminal. A script gets none: its command might start a pager
    // or wait for input.
    let has_flags = exec.interactive || exec.tty || exec.no_tty;
    if !has_flags && terminal::is_ours() {
        exec.interactive = true;
        exec.tty = true;
    } else if !has_flags && exec.command.len() == 1 && terminal::is_there() {
        // A program without arguments is often a shell, which would end at once without a word.
        report("note: the command gets no input; add -it for a terminal");
    }
    exec.interactive |= exec.no_tty;
    check_terminal(exec.tty && exec.interactive)?;

    if exec.interactive {
        return run(client, exec).await;
    }
    unread_input::during(unread_input::ADD_FLAG, run(client, exec)).await
}

async fn run(client: &Client, exec: args::Exec) -> Result<Exit, Failure> {
    let environment = exec.env.iter().map(|variable| match &variable.value {
        Some(value) => format!("{}={value}", variable.name),
        None => format!("{}={}", variable.name, std::env::var(&variable.name).unwrap_or_default()),
    });
    let mut environment: Vec<String> = environment.collect();
    if let (true, Ok(term)) = (exec.tty, std::env::var("TERM")) {
        environment.insert(0, format!("TERM={term}"));
    }
    let open = Open::Exec(Exec {
        command: exec.command,
        environment,
        user: exec.user,
        working_dir: exec.workdir,
        terminal: exec.tty.then(terminal::size),
        input: exec.interactive,
    });
    let (reader, writer) = client.session(&exec.task, open).await?;
    let _raw = (exec.tty && exec.interactive).then(Raw::begin).transpose()?;
    let mut input = exec.interactive.then(terminal::input);
    relay(reader, writer, &mut input, exec.tty, None, forwarded(exec.tty)?, pass).await
}

/// Fails if the flags `-it` are given without a terminal.
pub fn check_terminal(is_needed: bool) -> Result<(), Failure> {
    if is_needed && !terminal::is_there() {
        let failure = Failure::usage("-it requires stdin and stdout to be a terminal");
        return Err(failure.hint("omit -t to use a file or a pipe"));
    }
    Ok(())
}

pub async fn attach(client: &Client, attach: Attach) -> Result<Exit, Failure> {
    let there = terminal::is_there();
    let reads = !attach.no_stdin;
    let open = Open::Attach { input: reads, size: there.then(terminal::size) };
    let (reader, writer) = client.session(&attach.task, open).await?;
    let app = attach.task.split('.').next().unwrap_or_default();
    let service = attach.task.split('.').nth(1);
    let spec = client.app(app).await.ok().map(|answer| answer.data.spec);
    let all_have = |setting: fn(&Container) -> bool| {
        spec.as_ref().is_some_and(|spec| {
            let mut services = spec.services.iter().filter(|(name, _)| service.is_none_or(|service| service == *name));
            services.all(|(_, service)| setting(&service.container))
        })
    };
    let tty = all_have(|container| container.tty);
    if reads && all_have(|container| !container.stdin_open) && unread_input::is_offered() {
        unread_input::warn("its service lacks `stdin_open: true`");
    }

    let _raw = (tty && there && reads).then(Raw::begin).transpose()?;
    let mut input = reads.then(terminal::input);
    relay(reader, writer, &mut input, tty && there, Some(DETACH), forwarded(tty && there)?, pass).await
}

/// The maximum number of queued signal and resize frames. Further ones are dropped.
const CONTROL_FRAMES_MAX: usize = 64;

/// Spawns the task that writes frames, and returns its control and input channels. Control frames go first.
///
/// Writing must not block reading: the remote program may accept no input until its output has been read.
fn spawn_writer(mut writer: SessionWriter) -> (mpsc::Sender<Frame>, mpsc::Sender<Frame>) {
    let (control, mut urgent) = mpsc::channel(CONTROL_FRAMES_MAX);
    let (input, mut queued) = mpsc::channel(1);
    tokio::spawn(async move {
        loop {
            let frame = tokio::select! {
                biased;
                Some(frame) = urgent.recv() => frame,
                Some(frame) = queued.recv() => frame,
                else => return,
            };
            // The reading side reports a broken connection.
            if writer.say(&frame).await.is_err() {
                return;
            }
        }
    });
    (control, input)
}

/// Relays data in both directions until one side ends. `input` becomes `None` at its end. `print` gets each chunk of
/// output with the name of its stream.
pub async fn relay(
    mut reader: SessionReader,
    writer: SessionWriter,
    input: &mut Option<mpsc::Receiver<Vec<u8>>>,
    tty: bool,
    detach: Option<[u8; 2]>,
    mut signals: Signals,
    print: fn(&str, &[u8]) -> io::Result<()>,
) -> Result<Exit, Failure> {
    let mut resized = signal(SignalKind::window_change())?;
    let (control, inputs) = spawn_writer(writer);
    let mut last = 0;
    loop {
        tokio::select! {
            frame = reader.hear() => match frame? {
                Some(Frame::Output(bytes)) => print("stdout", &bytes)?,
                Some(Frame::ErrorOutput(bytes)) => print("stderr", &bytes)?,
                Some(Frame::Ended(code)) => return Ok(Exit::Task(u8::try_from(code).unwrap_or(u8::MAX))),
                Some(Frame::Failed(failed)) => return Err(Failure::new(exit::of_code(failed.code), failed.message)),
                Some(_) => {}
                None => return Err(Failure::new(Exit::Failed, "the connection closed; the command may still be running")),
            },
            Some((permit, bytes)) = next(&inputs, &mut *input) => match bytes {
                Some(bytes) => {
                    if let Some(keys) = detach.filter(|_| tty) {
                        for byte in &bytes {
                            if [last, *byte] == keys {
                                return Ok(Exit::Done);
                            }
                            last = *byte;
                        }
                    }
                    permit.send(Frame::Input(bytes));
                }
                None => {
                    *input = None;
                    permit.send(Frame::InputEnd);
                }
            },
            _ = resized.recv(), if tty => drop(control.try_send(Frame::Resize(terminal::size()))),
            received = signals.next() => {
                let number = received as u8;
                // Let the writer task send the queued frames, if the connection accepts them.
                yield_now().await;
                if control.capacity() < CONTROL_FRAMES_MAX {
                    report("cannot forward signals because the connection is blocked; the command may still be running");
                    return Ok(Exit::Task(128 + number));
                }
                drop(control.try_send(Frame::Signal(number)));
            }
        }
    }
}

/// Reserves a slot in the input channel and reads the next chunk, which is `None` at end of file. Returns `None` if the
/// writer task has ended.
async fn next<'a>(
    sender: &'a mpsc::Sender<Frame>,
    input: &mut Option<mpsc::Receiver<Vec<u8>>>,
) -> Option<(mpsc::Permit<'a, Frame>, Option<Vec<u8>>)> {
    let Some(input) = input else { return std::future::pending().await };
    let permit = sender.reserve().await.ok()?;
    Some((permit, input.recv().await))
}

/// The signals to forward. With a TTY, Ctrl-C travels as input instead of as SIGINT.
fn forwarded(tty: bool) -> io::Result<Signals> {
    use nix::sys::signal::Signal::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
    Signals::of(if tty { &[SIGTERM, SIGHUP, SIGQUIT] } else { &[SIGTERM, SIGHUP, SIGQUIT, SIGINT] })
}
