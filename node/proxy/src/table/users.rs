//! Reads the users of basic authentication from a secret.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest, Sha256};

use super::Auth;

/// The starts of the hashes that `htpasswd` and similar programs write.
const HASHES: [&str; 12] =
    ["$1$", "$apr1$", "$2$", "$2a$", "$2b$", "$2y$", "$5$", "$6$", "$y$", "$argon2", "{SHA}", "{SSHA}"];

impl Auth {
    /// Reads the lines `user:password` of a secret. It skips comments, and lines without a user or a password. It also
    /// skips the lines of `htpasswd`, whose hashes would otherwise become passwords.
    ///
    /// Spaces around a line are rarely meant, so such a line counts with and without them.
    pub fn from_secret(secret: &[u8]) -> Self {
        let text = decoded(secret);
        let mut digests = Vec::new();
        for line in lines(&text).filter(|line| !has_hash(line)) {
            let trimmed = Some(line.trim_ascii()).filter(|trimmed| *trimmed != line);
            let readings = [Some(line), trimmed].into_iter().flatten().filter(|line| password_of(line).is_some());
            digests.extend(readings.map(|line| STANDARD.encode(Sha256::digest(line))));
        }
        Self { digests, shared: None }
    }

    /// Says why a secret admits nobody, if that is so. The message quotes nothing of it.
    pub fn fault_of_secret(secret: &[u8]) -> Option<&'static str> {
        if !Self::from_secret(secret).digests.is_empty() {
            return None;
        }
        Some(match lines(&decoded(secret)).any(has_hash) {
            true => {
                "it has the hashes of htpasswd; write one line USER:PASSWORD for each user, with the password itself"
            }
            false => "it has no line USER:PASSWORD",
        })
    }

    /// A name for exactly these users.
    pub fn key(&self) -> String {
        STANDARD.encode(Sha256::digest(self.digests.concat()))
    }
}

/// The text without a byte order mark. PowerShell and Notepad can also save UTF-16, which becomes UTF-8.
fn decoded(secret: &[u8]) -> Vec<u8> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.chunks_exact(2).map(|pair| unit([pair[0], pair[1]])).collect();
        String::from_utf16_lossy(&units).into_bytes()
    };
    match secret {
        [0xEF, 0xBB, 0xBF, rest @ ..] => rest.to_vec(),
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => secret.to_vec(),
    }
}

fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|byte| matches!(byte, b'\n' | b'\r')).filter(|line| !line.trim_ascii().starts_with(b"#"))
}

fn password_of(line: &[u8]) -> Option<&[u8]> {
    let colon = line.iter().position(|&byte| byte == b':').filter(|colon| *colon > 0)?;
    Some(&line[colon + 1..]).filter(|password| !password.trim_ascii().is_empty())
}

/// A hash that was copied from a Compose file has each `$` twice.
fn has_hash(line: &[u8]) -> bool {
    let password = password_of(line).unwrap_or_default().trim_ascii();
    let password = String::from_utf8_lossy(password).replace("$$", "$");
    HASHES.iter().any(|start| password.starts_with(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_as_editors_save_it() {
        let expected = Auth::from_secret("ada:s\u{e9}same\nbob:x".as_bytes()).digests;
        let utf16: Vec<u8> = "\u{feff}ada:s\u{e9}same\r\nbob:x\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        let texts =
            ["\u{feff}ada:s\u{e9}same\r\nbob:x", "ada:s\u{e9}same\rbob:x\r", " # staff\n ada:s\u{e9}same \nbob:x\t"];
        for secret in texts.map(str::as_bytes).into_iter().chain([&utf16[..]]) {
            let digests = Auth::from_secret(secret).digests;
            assert!(expected.len() == 2 && expected.iter().all(|one| digests.contains(one)), "{secret:?}");
            assert_eq!(Auth::fault_of_secret(secret), None);
        }
    }

    #[test]
    fn a_file_without_users_gets_its_cause() {
        for secret in ["ada:$apr1$a$b\n", "ada:$$2y$$05$$x", "ada: {SHA}x"] {
            assert!(Auth::fault_of_secret(secret.as_bytes()).unwrap().contains("htpasswd"), "{secret}");
        }
        for secret in ["sesame", "ada sesame", "ada: \n", ":x", "#ada:x"] {
            assert_eq!(Auth::fault_of_secret(secret.as_bytes()), Some("it has no line USER:PASSWORD"), "{secret}");
        }
    }
}
