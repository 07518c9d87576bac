//! The value types of individual settings, and their parsers.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use rialto_node_task::userns::Remap;
use rialto_primitives::parse_duration_ms;
use rialto_protocol::model::Range;
use rialto_protocol::model::network::OverflowRange;
use serde::{Deserialize, Deserializer};

/// The executor that runs tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ExecutorKind {
    Container,
    Null,
}

/// The format of the daemon's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum LogFormat {
    #[default]
    Text,
    Json,
}

/// A listen address, or `none`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Address(pub Option<SocketAddr>);

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "none" {
            return Ok(Self(None));
        }
        let hint = if text.contains("://") { "; URLs are only for the `rialto` client" } else { "" };
        let wrong = |_| format!("{text:?} is not a valid address; use IP:PORT or `none`{hint}");
        text.parse().map(|address| Self(Some(address))).map_err(wrong)
    }
}

/// An address range for tasks and services, or `none`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskRange(pub Option<Range>);

impl FromStr for TaskRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "none" {
            return Ok(Self(None));
        }
        text.parse().map(|range| Self(Some(range)))
    }
}

/// An overflow range, or `none`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OptionalOverflow(pub Option<OverflowRange>);

impl FromStr for OptionalOverflow {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        (text != "none").then(|| text.parse()).transpose().map(Self)
    }
}

/// The host ids that task users map to, or `none` for no user namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UsernsRemap(pub Option<Remap>);

impl FromStr for UsernsRemap {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "none" {
            return Ok(Self(None));
        }
        text.parse().map(|remap| Self(Some(remap)))
    }
}

/// An advertised address. Without a port, the port of `listen` is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Advertise {
    pub ip: IpAddr,
    pub port: Option<u16>,
}

impl FromStr for Advertise {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let whole = text.parse::<SocketAddr>().map(|a| Self { ip: a.ip(), port: Some(a.port()) });
        match whole.or_else(|_| text.parse::<IpAddr>().map(|ip| Self { ip, port: None })) {
            Ok(address) if address.ip.is_unspecified() => {
                Err(format!("{text:?} is a wildcard address, which other peers cannot connect to"))
            }
            Ok(address) => Ok(address),
            Err(_) => Err(format!("{text:?} is not a valid address; use IP or IP:PORT")),
        }
    }
}

/// A number of CPU cores, in thousandths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cpus(pub u64);

impl FromStr for Cpus {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let cores = text.parse::<f64>().ok().filter(|cores| (0.001..=1e6).contains(cores));
        let cores =
            cores.ok_or_else(|| format!("{text:?} is not a valid number of cores; use a number such as 4 or 1.5"))?;
        Ok(Self((cores * 1000.0).round() as u64))
    }
}

/// A duration in milliseconds, or `None` for `forever`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeLimit(pub Option<u64>);

impl FromStr for TimeLimit {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "forever" {
            return Ok(Self(None));
        }
        let wrong =
            || format!("{text:?} is not a valid duration; use a value such as 500ms, 60s, 5m, 1h, 7d or `forever`");
        parse_duration_ms(text).map(|ms| Self(Some(ms))).ok_or_else(wrong)
    }
}

macro_rules! read_as_text {
    ($($name:ident),*) => {$(
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
            }
        }
    )*};
}
read_as_text!(Address, Advertise, TimeLimit, TaskRange, OptionalOverflow, UsernsRemap);

impl<'de> Deserialize<'de> for Cpus {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "a number of cores, such as 4 or 1.5")]
        enum Written {
            Whole(i64),
            Part(f64),
            Text(String),
        }
        let text = match Written::deserialize(deserializer)? {
            Written::Whole(cores) => cores.to_string(),
            Written::Part(cores) => cores.to_string(),
            Written::Text(text) => text,
        };
        text.parse().map_err(serde::de::Error::custom)
    }
}
