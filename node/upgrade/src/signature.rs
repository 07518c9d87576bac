//! Checks a package's OpenSSH signature against the keys in a file of this machine.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use ed25519_dalek::Verifier;
use ssh_key::{Algorithm, HashAlg, PublicKey, SshSig};

/// It keeps a signature for another purpose, such as a Git commit, from counting.
const NAMESPACE: &str = "rialto-package";
const KEYS_BYTES_MAX: u64 = 1 << 20;

/// Checks that a key in the file `keys` has signed the content with this SHA-512, in hexadecimal.
pub fn verify(keys: &Path, digest: &str, signature: &str) -> Result<(), String> {
    let trusted = read_keys(keys)?;
    let signature = SshSig::from_pem(signature).map_err(|error| format!("cannot parse the signature: {error}"))?;
    let key = signature.public_key();
    if !matches!(key.algorithm(), Algorithm::Ed25519 | Algorithm::SkEd25519) || signature.hash_alg() != HashAlg::Sha512
    {
        return Err("the signature must use an Ed25519 key, and SHA-512 as by default".into());
    }
    if !trusted.iter().any(|trusted| trusted.key_data() == key) {
        let fingerprint = key.fingerprint(HashAlg::Sha256);
        return Err(format!("the package is signed by the key {fingerprint}, which is not in {}", keys.display()));
    }
    if signature.namespace() != NAMESPACE {
        return Err(format!("the signature is for another purpose; sign with `ssh-keygen -Y sign -n {NAMESPACE}`"));
    }
    let byte = |at: usize| u8::from_str_radix(digest.get(at..at + 2)?, 16).ok();
    let hash: Vec<u8> = (0..digest.len()).step_by(2).map(byte).collect::<Option<_>>().unwrap_or_default();
    // The library would need the whole package in memory. OpenSSH's PROTOCOL.sshsig defines these fields.
    let mut signed = b"SSHSIG".to_vec();
    for field in [NAMESPACE.as_bytes(), signature.reserved(), b"sha512", &hash] {
        signed.extend((field.len() as u32).to_be_bytes());
        signed.extend(field);
    }
    key.verify(&signed, signature.signature()).map_err(|_| "the signature does not match the package".into())
}

/// Reads one public key per line. Any other line is ignored.
fn read_keys(path: &Path) -> Result<Vec<PublicKey>, String> {
    let read = || {
        let (file, mut text) = (File::open(path)?, String::new());
        if file.metadata()?.permissions().mode() & 0o022 != 0 {
            return Err(io::Error::other("other users may write to it"));
        }
        file.take(KEYS_BYTES_MAX).read_to_string(&mut text).map(|_| text)
    };
    match read() {
        Ok(text) => Ok(text.lines().filter_map(|line| PublicKey::from_openssh(line.trim()).ok()).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(format!("it trusts no key for packages; put the public key into {} there", path.display()))
        }
        Err(error) => Err(format!("cannot use {}: {error}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::process::Command;

    use sha2::{Digest, Sha512};

    use super::*;

    #[test]
    fn only_a_listed_key_can_sign_a_package() {
        if !rialto_test_support::require_program("ssh-keygen") {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let shell = |script: &str| {
            let output = Command::new("sh").current_dir(&dir).args(["-ec", script]).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        let sign = |options: &str| shell(&format!("printf package | ssh-keygen -Y sign {options}"));
        let keys = dir.path().join("keys");
        let check =
            |content: &str, signature: &str| verify(&keys, &format!("{:x}", Sha512::digest(content)), signature);
        shell("for key in ours theirs; do ssh-keygen -q -t ed25519 -N '' -f $key; done");
        let good = sign("-f ours -n rialto-package");
        assert!(check("package", &good).unwrap_err().contains("trusts no key"));

        shell("umask 022; { echo \"# $(cat theirs.pub)\"; echo; cat ours.pub; } >keys");
        assert_eq!(check("package", &good), Ok(()));
        for (content, signature, part) in [
            ("changed", good.clone(), "does not match"),
            ("package", sign("-f theirs -n rialto-package"), "is not in"),
            ("package", sign("-f ours -n git"), "another purpose"),
            ("package", sign("-f ours -n rialto-package -O hashalg=sha256"), "SHA-512"),
            ("package", good[..100].into(), "cannot parse"),
        ] {
            let error = check(content, &signature).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
        fs::set_permissions(&keys, Permissions::from_mode(0o666)).unwrap();
        assert!(check("package", &good).unwrap_err().contains("other users"));
    }
}
