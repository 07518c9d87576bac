//! Health checks and the health status of running tasks.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The health status of a running task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Health {
    /// The task has no health check.
    #[default]
    None,
    /// No check has succeeded yet, and the task is still within its allowed start time.
    Starting,
    Healthy,
    /// The configured number of consecutive checks have failed.
    Unhealthy,
}

impl Health {
    /// Whether the task is known to be fit to receive traffic.
    pub fn serves(self) -> bool {
        matches!(self, Health::None | Health::Healthy)
    }

    /// The status as shown to users. `None` if there is no check.
    pub fn word(self) -> Option<&'static str> {
        match self {
            Health::None => None,
            Health::Starting => Some("starting"),
            Health::Healthy => Some("healthy"),
            Health::Unhealthy => Some("unhealthy"),
        }
    }
}

/// `x-rialto.on_unhealthy`: the policy for a running task that has become unhealthy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum OnUnhealthy {
    /// The task keeps running, and gets no traffic while the service has healthy tasks.
    #[default]
    Keep,
    /// The task is stopped and placed again.
    Replace,
}

/// A health check. A field that is `None` takes its value from the image, or else the Compose default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HealthCheck {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub test: Option<HealthTest>,
    /// The time between the end of one check and the start of the next. Default: 30 s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
    /// The time after which a check fails. Default: 30 s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    /// The number of consecutive failures that make the task unhealthy. Default: 3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
    /// The time after the start during which failures are ignored, until a check succeeds. Default: 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_period_ms: Option<u64>,
    /// The time between checks during the start period. Default: 5 s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_interval_ms: Option<u64>,
}

/// The probe that a health check runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum HealthTest {
    /// Disables the check, including one defined by the image.
    Nothing,
    /// Runs a program in the container and expects exit code 0.
    Command(Vec<String>),
    /// Runs a command line with the container's `/bin/sh` and expects exit code 0.
    Shell(String),
    /// Sends `GET` to this port and path of the task and expects a status from 200 to 399.
    Http { port: u16, path: String },
    /// Opens a connection to this port of the task.
    Tcp { port: u16 },
    /// Like `http`, but over TLS. The certificate is not verified.
    Https { port: u16, path: String },
}

impl HealthCheck {
    /// The maximum for each duration of a check: one day, in ms.
    #[doc(hidden)]
    pub const TIME_MS_MAX: u64 = 86_400_000;
    /// The maximum for `retries`.
    #[doc(hidden)]
    pub const RETRIES_MAX: u32 = 1_000;

    /// Returns an error message if the check is invalid.
    pub fn fault(&self) -> Option<String> {
        let times = [self.interval_ms, self.timeout_ms, self.start_period_ms, self.start_interval_ms];
        if times.into_iter().flatten().any(|ms| ms > Self::TIME_MS_MAX) {
            return Some("a health check duration cannot exceed one day".into());
        }
        if self.retries.is_some_and(|retries| retries == 0 || retries > Self::RETRIES_MAX) {
            return Some(format!("retries must be between 1 and {}", Self::RETRIES_MAX));
        }
        match &self.test {
            Some(HealthTest::Command(words)) if words.first().is_none_or(String::is_empty) => {
                Some("the health check command is empty".into())
            }
            Some(HealthTest::Command(words)) if words.iter().any(|word| word.contains('\0')) => {
                Some("a command argument cannot contain a NUL byte".into())
            }
            Some(HealthTest::Shell(line)) if line.contains('\0') => Some("a command cannot contain a NUL byte".into()),
            Some(
                HealthTest::Http { port: 0, .. } | HealthTest::Https { port: 0, .. } | HealthTest::Tcp { port: 0 },
            ) => Some("the health check port cannot be 0".into()),
            Some(HealthTest::Http { path, .. } | HealthTest::Https { path, .. })
                if !path.starts_with('/') || path.contains(|c: char| c.is_control() || c == ' ') =>
            {
                Some("the health check path must start with '/' and contain no spaces".into())
            }
            _ => None,
        }
    }

    /// Parses `http://:PORT/PATH`, `https://:PORT/PATH` or `tcp://:PORT`.
    ///
    /// # Errors
    ///
    /// Returns a message that shows the expected forms.
    pub fn address(text: &str) -> Result<HealthTest, String> {
        let forms = "http://:8080/healthz, https://:8443/healthz or tcp://:5432";
        let wrong = || format!("invalid health check address '{text}': use the form {forms}");
        let port = |text: &str| text.parse::<u16>().ok().filter(|port| *port > 0).ok_or_else(wrong);
        if let Some(port_text) = text.strip_prefix("tcp://:") {
            return Ok(HealthTest::Tcp { port: port(port_text)? });
        }
        let over_tls = text.strip_prefix("https://:");
        let rest = over_tls.or(text.strip_prefix("http://:")).ok_or_else(wrong)?;
        let split = rest.find('/').unwrap_or(rest.len());
        let path = if split == rest.len() { "/" } else { &rest[split..] };
        let (port, path) = (port(&rest[..split])?, path.to_owned());
        Ok(if over_tls.is_some() { HealthTest::Https { port, path } } else { HealthTest::Http { port, path } })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_name_a_port_of_the_task() {
        let http = |port, path: &str| Ok(HealthTest::Http { port, path: path.into() });
        assert_eq!(HealthCheck::address("http://:80"), http(80, "/"));
        assert_eq!(HealthCheck::address("http://:8080/a?b=c"), http(8080, "/a?b=c"));
        assert_eq!(HealthCheck::address("https://:443/a"), Ok(HealthTest::Https { port: 443, path: "/a".into() }));
        assert_eq!(HealthCheck::address("tcp://:5432"), Ok(HealthTest::Tcp { port: 5432 }));
        for wrong in ["", "http://", "http://host/", "tcp://:0", "tcp://:70000", "udp://:1", "http://:x/"] {
            assert!(HealthCheck::address(wrong).is_err(), "{wrong}");
        }
    }
}
