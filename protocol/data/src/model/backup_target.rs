//! The places that store backups, and the layout of the restic repositories below one.
//!
//! | Path below the target | Repository of |
//! |---|---|
//! | `NAMESPACE/APP/NAME` | An app's own volume |
//! | `NAMESPACE/_shared/NAME` | A volume that apps share |
//! | `_cluster` | The cluster backups |
//!
//! No name of a namespace or an app starts with an underscore, so no repository lies inside another. The paths contain
//! no ID and no machine, so a restored cluster finds them again. They are data and never change.

use std::fmt;

use super::namespace::unqualify;

/// The maximum length of a target, in bytes.
const TARGET_BYTES_MAX: usize = 512;
const SYNTAX: &str = "use s3:https://HOST/BUCKET[/PATH], sftp:USER@HOST:PATH or an absolute path";

/// A validated location in restic's syntax: a bucket, a directory on an SFTP server, or a directory of a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target(String);

/// The login of an SFTP target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SshLogin<'a> {
    pub user: &'a str,
    pub host: &'a str,
    pub port: u16,
}

impl Target {
    /// Validates a target. restic's other back ends are refused, because some of them run programs.
    ///
    /// # Errors
    ///
    /// Returns a message that does not quote the text, which may contain a password.
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim_end_matches('/');
        let fault = match text.split_once(':') {
            _ if text.len() > TARGET_BYTES_MAX => Some("it is too long"),
            _ if text.starts_with('/') => path_fault(&text.replace(' ', "_")),
            Some(("s3", address)) => bucket_fault(address),
            Some(("sftp", address)) => sftp(address).err(),
            _ => Some(SYNTAX),
        };
        fault.map_or_else(|| Ok(Self(text.into())), |fault| Err(format!("invalid backup target: {fault}")))
    }

    /// The repository of the volume with this stored name.
    pub fn of_volume(&self, stored: &str) -> Self {
        let (namespace, name) = unqualify(stored);
        let (app, name) = name.split_once('/').unwrap_or(("_shared", name));
        Self(format!("{self}/{namespace}/{app}/{name}"))
    }

    /// The repository of the cluster backups.
    pub fn of_cluster(&self) -> Self {
        Self(format!("{self}/_cluster"))
    }

    /// The path, if this is a directory of a machine.
    pub fn directory(&self) -> Option<&str> {
        self.0.starts_with('/').then_some(&self.0)
    }

    /// The login, if this is on an SFTP server.
    pub fn ssh_login(&self) -> Option<SshLogin<'_>> {
        sftp(self.0.strip_prefix("sftp:")?).ok()
    }

    /// Whether this is in an S3 bucket.
    pub fn is_s3(&self) -> bool {
        self.0.starts_with("s3:")
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn bucket_fault(address: &str) -> Option<&'static str> {
    if address.contains('@') {
        return Some("the access keys belong in the secret");
    }
    let rest = address.strip_prefix("https://").or_else(|| address.strip_prefix("http://")).unwrap_or(address);
    match rest.split_once('/').filter(|(server, _)| host_and_port(server).is_some()) {
        Some((_, path)) => path_fault(path),
        None => Some("name the server and the bucket, as in s3:https://HOST/BUCKET"),
    }
}

/// Parses `USER@HOST:PATH` or `//USER@HOST[:PORT]/PATH`.
fn sftp(address: &str) -> Result<SshLogin<'_>, &'static str> {
    const FORMS: &str = "use sftp:USER@HOST:PATH, or sftp://USER@HOST:PORT//PATH for another port";
    let (login, path) = match address.strip_prefix("//") {
        Some(url) => url.split_once('/'),
        None => address.split_once(':'),
    }
    .ok_or(FORMS)?;
    let (user, server) = login.split_once('@').filter(|(user, _)| is_word(user)).ok_or(FORMS)?;
    let (host, port) = host_and_port(server).ok_or(FORMS)?;
    path_fault(path).map_or(Ok(SshLogin { user, host, port: port.unwrap_or(22) }), Err)
}

fn host_and_port(server: &str) -> Option<(&str, Option<u16>)> {
    let (host, port) = match server.split_once(':') {
        Some((host, port)) => (host, Some(port.parse().ok().filter(|port| *port > 0)?)),
        None => (server, None),
    };
    is_word(host).then_some((host, port))
}

/// Whether a user or a host is one argument of ssh, and no option.
fn is_word(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    !text.is_empty() && !text.starts_with('-') && text.chars().all(is_plain)
}

fn path_fault(path: &str) -> Option<&'static str> {
    if !path.chars().all(|c| c.is_alphanumeric() || "/._-+=".contains(c)) {
        return Some("a path can contain letters, digits and the characters / . _ - + =");
    }
    let mut parts = path.strip_prefix('/').unwrap_or(path).split('/');
    parts.any(|part| matches!(part, "" | "." | "..")).then_some("a part of the path is empty, '.' or '..'")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::namespace::qualify;

    #[test]
    fn only_buckets_sftp_servers_and_directories_are_targets() {
        for valid in [
            "/srv/my backups/",
            "s3:s3.example.com/bucket",
            "s3:http://10.0.0.9:3900/bucket/prefix",
            "sftp:u@nas.example.com:/srv/backups",
            "sftp:u@nas:backups",
            "sftp://u@nas:2222//srv/backups",
        ] {
            assert!(Target::parse(valid).is_ok(), "{valid}");
        }
        for invalid in [
            "",
            "/",
            "backups",
            "/srv/../etc",
            "/srv//a",
            "/srv/a:ro",
            "/srv/*",
            "/srv/a\nb",
            "rclone:remote:path",
            "rest:http://example.com/",
            "local:/srv",
            "s3://bucket/path",
            "s3:https://example.com",
            "s3:https://key:hunter2@example.com/bucket",
            "s3:ftp://example.com/bucket",
            "sftp:nas:/srv",
            "sftp:u@-oOption=x:/srv",
            "sftp:-v@nas:/srv",
            "sftp:u@nas -v:/srv",
            "sftp://u:hunter2@nas/srv",
            "sftp://u@nas:0/srv",
            "sftp:u@nas:",
        ] {
            assert!(!Target::parse(invalid).expect_err(invalid).contains("hunter2"));
        }
    }

    #[test]
    fn each_volume_has_a_repository_of_its_own() {
        let target = Target::parse("sftp://u@nas:2222//b/").unwrap();
        let of = |namespace, name| target.of_volume(&qualify(namespace, name)).to_string();
        assert_eq!(of("default", "shop/data"), "sftp://u@nas:2222//b/default/shop/data");
        assert_eq!(of("default", "shop"), "sftp://u@nas:2222//b/default/_shared/shop");
        assert_eq!(of("team", "shop/data"), "sftp://u@nas:2222//b/team/shop/data");
        assert_eq!(target.of_cluster().to_string(), "sftp://u@nas:2222//b/_cluster");
        assert_eq!(target.of_cluster().ssh_login(), Some(SshLogin { user: "u", host: "nas", port: 2222 }));
    }
}
