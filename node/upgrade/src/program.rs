//! The files of the installed program and of its successor.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

/// The program of this process, even if its file has been replaced.
pub const RUNNING: &str = "/proc/self/exe";
/// The maximum number of characters that a message quotes from another program.
const QUOTED_CHARS_MAX: usize = 300;

/// The path of a file that will replace `path`. It is in the same directory, which allows programs and a rename.
pub fn successor(path: &Path) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(path.file_name().unwrap_or_default());
    name.push(".next");
    path.with_file_name(name)
}

/// Makes a durable copy of `source` the successor of `program`.
pub fn stage(source: &Path, program: &Path) -> io::Result<()> {
    let staged = successor(program);
    // A process of an earlier trial may still run the file.
    let _ = fs::remove_file(&staged);
    let mut file = File::create_new(&staged)?;
    io::copy(&mut File::open(source)?, &mut file)?;
    file.set_permissions(Permissions::from_mode(0o755))?;
    file.sync_all()
}

/// Replaces `program` with its successor, and also the CLI beside it if that is a hard link to it.
pub fn replace(program: &Path) -> io::Result<()> {
    let (staged, cli) = (successor(program), program.with_file_name("rialto"));
    let identity = |path: &Path| fs::symlink_metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let link = (identity(&cli) == identity(program)).then(|| successor(&cli));
    if let Some(link) = &link {
        let _ = fs::remove_file(link);
        fs::hard_link(&staged, link)?;
    }
    fs::rename(staged, program)?;
    // The new version is installed now, whatever else fails.
    let _ = link.map(|link| fs::rename(link, cli));
    let _ = program.parent().map(|dir| File::open(dir)?.sync_all());
    Ok(())
}

pub fn have_same_content(one: &Path, other: &Path) -> io::Result<bool> {
    let (one, mut other) = (File::open(one)?, File::open(other)?);
    if one.metadata()?.len() != other.metadata()?.len() {
        return Ok(false);
    }
    let (mut one, mut theirs) = (BufReader::with_capacity(1 << 16, one), vec![0; 1 << 16]);
    loop {
        let ours = one.fill_buf()?;
        let length = ours.len();
        other.read_exact(&mut theirs[..length])?;
        if length == 0 || *ours != theirs[..length] {
            return Ok(length == 0);
        }
        one.consume(length);
    }
}

/// Runs a command and returns its output. An error says how it failed.
pub async fn output(command: &mut Command, limit: Duration) -> Result<String, String> {
    let ended = timeout(limit, command.stdin(Stdio::null()).kill_on_drop(true).output()).await;
    let ended = ended.map_err(|_| format!("it did not end within {} s", limit.as_secs()))?;
    let Output { status, stdout, stderr } = ended.map_err(|error| error.to_string())?;
    let quoted = |line: Option<&str>| line.unwrap_or_default().chars().take(QUOTED_CHARS_MAX).collect::<String>();
    if status.success() {
        return Ok(quoted(String::from_utf8_lossy(&stdout).lines().next()));
    }
    let last = quoted(String::from_utf8_lossy(&stderr).trim().lines().last());
    Err(if last.is_empty() { status.to_string() } else { last })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cli_is_replaced_only_if_it_is_the_same_file() {
        for is_linked in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let [program, cli, new] = ["rialtod", "rialto", "new"].map(|name| dir.path().join(name));
            fs::write(&program, "old").unwrap();
            fs::write(&new, "new").unwrap();
            if is_linked { fs::hard_link(&program, &cli) } else { fs::write(&cli, "old") }.unwrap();
            stage(&new, &program).unwrap();
            assert!(!have_same_content(&program, &new).unwrap(), "staging installs nothing");
            replace(&program).unwrap();
            assert!(have_same_content(&program, &new).unwrap());
            assert_eq!(have_same_content(&cli, &new).unwrap(), is_linked);
            assert_eq!(fs::read_dir(&dir).unwrap().count(), 3);
        }
    }
}
