//! Runs a volume's `dump` command in one of its tasks, and stores the output if the command succeeds.

use std::time::Duration;

use rialto_node_backups::restic::{Restic, Saved, Upload};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{Exec, Frame, Open};
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::model::system_task::SystemKind;
use rialto_protocol::view::BackupJob;
use tokio::time::timeout;

use super::job::{Progress, step};
use crate::Scoped;
use crate::http::error::{Problem, sentence};
use crate::session_client::SessionClient;

/// The name of the file in a backup.
pub const FILE: &str = "dump";
/// How long the command may be silent.
const SILENCE_MAX: Duration = Duration::from_secs(3_600);
/// How much of the command's error output a message quotes, in bytes.
const ERROR_BYTES_MAX: usize = 300;
/// The exit code of a command that the task's image lacks.
const NOT_FOUND: i32 = 127;

/// How the command ended in one task.
struct Ended {
    code: i32,
    bytes: u64,
    /// The end of its error output.
    errors: Vec<u8>,
}

pub async fn store(
    scoped: &Scoped,
    job: &BackupJob,
    restic: &Restic,
    tag: &str,
    progress: &Progress,
) -> Result<Saved, Problem> {
    let wanted = job.clone();
    let tasks = scoped.read(move |view| view.dump_tasks(&wanted)).await?;
    let mut failure = "no task of the volume is running, so the dump command cannot run".to_string();
    let mut upload = restic.upload(FILE, tag).await?;
    for claim in tasks {
        let Ended { code, bytes, errors } = run(scoped, claim, job, &mut upload, progress).await?;
        failure = match (code, bytes, String::from_utf8_lossy(&errors).trim().replace(char::is_control, " ")) {
            (0, 1.., _) => return Ok(upload.finish().await?),
            (0, 0, _) => "the dump command printed nothing".into(),
            (_, _, errors) if errors.is_empty() => format!("the dump command exited with code {code}"),
            (_, _, errors) => format!("the dump command exited with code {code} ({errors})"),
        };
        // Several services can mount the volume, and only some have the program.
        if (code, bytes) != (NOT_FOUND, 0) {
            break;
        }
    }
    Err(Problem::new(ErrorCode::Conflict, format!("{failure}; nothing was stored")))
}

async fn run(
    scoped: &Scoped,
    claim: ClaimId,
    job: &BackupJob,
    upload: &mut Upload<'_>,
    progress: &Progress,
) -> Result<Ended, Problem> {
    let broken = |why: String| Problem::new(ErrorCode::Conflict, format!("the dump command {why}; nothing was stored"));
    let interrupted = |problem: Problem| broken(format!("was interrupted ({})", sentence(&problem)));
    let opened = scoped.host()?.exec(scoped.namespace(), SystemKind::BackupWriter.author(), claim).await;
    let mut session = SessionClient::new(opened.map_err(interrupted)?);
    let open = Frame::Open(Open::Exec(Exec { command: job.dump.clone(), ..Exec::default() }));
    session.send(&open).await.map_err(interrupted)?;
    let (mut bytes, mut errors) = (0, Vec::new());
    loop {
        progress.send_replace(step("saving the dump", bytes, 0));
        let received = tokio::select! {
            biased;
            received = timeout(SILENCE_MAX, session.receive()) => received,
            error = upload.failure() => return Err(error.into()),
        };
        let frame = received.map_err(|_| broken("was silent for an hour".into()))?;
        match frame.map_err(interrupted)? {
            Frame::Output(output) => {
                bytes += output.len() as u64;
                upload.write(output).await?;
            }
            Frame::ErrorOutput(more) => {
                errors.extend(more);
                errors.drain(..errors.len().saturating_sub(ERROR_BYTES_MAX));
            }
            Frame::Ended(code) => return Ok(Ended { code, bytes, errors }),
            _ => {}
        }
    }
}
