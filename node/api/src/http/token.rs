//! The bearer token that authenticates API requests over TCP.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rialto_node_base::identity::random;
use rialto_storage::state_file;

/// The name of the token file in the data directory.
pub const TOKEN_FILE: &str = "api-token";
/// The name of the file that holds the hash of the token file.
const HASH_FILE: &str = "api-token.hash";
/// The length of a generated token.
const GENERATED_BYTES: usize = 43;

/// The API token, stored as a hash.
#[derive(Clone)]
pub struct Token(blake3::Hash);

impl Token {
    /// Returns `None` if the text is empty or has characters that an HTTP header cannot carry.
    pub fn of(text: &str) -> Option<Self> {
        let text = text.trim();
        let sound = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic());
        sound.then(|| Self(blake3::hash(text.as_bytes())))
    }

    /// Compares a presented token with this one in constant time.
    pub fn is(&self, shown: &str) -> bool {
        self.0 == blake3::hash(shown.as_bytes())
    }

    /// Uses `given` (from `RIALTO_API_TOKEN`), or else the token file in the data directory. A missing file is created
    /// with a random token and mode 0600.
    pub fn load(data: &Path, given: Option<&str>) -> io::Result<Self> {
        let unsound = |whence: String| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{whence} does not contain a valid token; use printable ASCII without spaces"),
            )
        };
        if let Some(given) = given {
            return Self::of(given).ok_or_else(|| unsound("RIALTO_API_TOKEN".into()));
        }
        let path = data.join(TOKEN_FILE);
        let text = match fs::read(&path) {
            Ok(text) => {
                fs::set_permissions(&path, Permissions::from_mode(0o600))?;
                corrected(data, text)?
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let text = generated(random::<32>()?).into_bytes();
                state_file::write_plain(&path, &text)?;
                text
            }
            Err(error) => return Err(error),
        };
        let token = str::from_utf8(&text).ok().and_then(Self::of);
        let remedy =
            |error: io::Error| io::Error::new(error.kind(), format!("{error}, or delete the file to get a new token"));
        let token = token.ok_or_else(|| remedy(unsound(path.display().to_string())))?;
        record_hash(data, &text);
        Ok(token)
    }
}

/// Makes a token from random bytes. It starts with a letter, because a command would take a hyphen for an option.
fn generated(mut bytes: [u8; 32]) -> String {
    bytes[0] &= 0x7f;
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Compares the token file with its recorded hash, and corrects one flipped bit. Operators may replace the file, so
/// other differences are only logged.
fn corrected(data: &Path, text: Vec<u8>) -> io::Result<Vec<u8>> {
    let Ok(hash) = state_file::read(&data.join(HASH_FILE)) else { return Ok(text) };
    let (path, is_original) = (data.join(TOKEN_FILE), |text: &[u8]| blake3::hash(text).as_bytes()[..] == hash);
    if is_original(&text) {
        return Ok(text);
    }
    match (text.len() == GENERATED_BYTES).then(|| state_file::correct_one_bit(&text, is_original)).flatten() {
        Some(original) => {
            state_file::write_plain(&path, &original)?;
            tracing::warn!("{} was damaged; one flipped bit was corrected", path.display());
            Ok(original)
        }
        None => {
            tracing::warn!("{} has changed since the last start; delete it if you did not change it", path.display());
            Ok(text)
        }
    }
}

/// Records the hash of the token file. The token itself has no checksum, because clients read the file as it is.
fn record_hash(data: &Path, text: &[u8]) {
    let (path, hash) = (data.join(HASH_FILE), blake3::hash(text));
    if state_file::read(&path).ok().as_deref() != Some(hash.as_bytes())
        && let Err(error) = state_file::write(&path, hash.as_bytes())
    {
        tracing::warn!(path = %path.display(), %error, "cannot record the hash of the API token");
    }
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_created_once_with_mode_0600() {
        let data = tempfile::tempdir().unwrap();
        let made = Token::load(data.path(), None).unwrap();
        let path = data.path().join(TOKEN_FILE);
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(made.is(&text) && text.len() == 43);
        assert!(Token::load(data.path(), None).unwrap().is(&text));
        assert!(Token::load(data.path(), Some("other")).unwrap().is("other"));
    }

    #[test]
    fn a_flipped_bit_is_corrected_and_a_replaced_token_is_accepted() {
        let data = tempfile::tempdir().unwrap();
        let path = data.path().join(TOKEN_FILE);
        Token::load(data.path(), None).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        for bit in 0..8 {
            let mut damaged = text.clone().into_bytes();
            damaged[bit * 5] ^= 1 << bit;
            fs::write(&path, damaged).unwrap();
            assert!(Token::load(data.path(), None).unwrap().is(&text));
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
        for own in ["token2", "token3"] {
            fs::write(&path, own).unwrap();
            assert!(Token::load(data.path(), None).unwrap().is(own));
        }
    }

    #[test]
    fn a_generated_token_never_looks_like_an_option() {
        for byte in 0..=u8::MAX {
            assert!(generated([byte; 32]).starts_with(|first: char| first.is_ascii_alphabetic()), "{byte}");
        }
    }

    #[test]
    fn invalid_token_is_rejected() {
        let data = tempfile::tempdir().unwrap();
        for bad in ["", "  ", "two words", "naïve"] {
            assert!(Token::load(data.path(), Some(bad)).is_err(), "{bad:?}");
        }
        fs::write(data.path().join(TOKEN_FILE), "\n").unwrap();
        assert!(Token::load(data.path(), None).is_err());
    }
}
