//! The settings `--site`, `--encrypt` and `--relay`.

use rialto_node_base::labels::check_label;
use rialto_protocol::model::Machine;
use rialto_protocol::model::place::PlaceSettings;
use serde::Deserialize;

/// The flags, variables and keys from one source.
#[derive(Debug, Default, clap::Args, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub(super) struct PlaceFlags {
    /// Site of this machine, unless it has the label `site`; machines that name the same site exchange plain traffic
    /// over a private network
    /// [default: the site of a member on the same network segment, or else a new site]
    #[arg(long, value_name = "NAME")]
    site: Option<String>,
    /// When to encrypt task traffic [default: auto]
    #[arg(long, value_name = "MODE")]
    encrypt: Option<Encrypt>,
    /// Whether to forward encrypted traffic between other members [default: auto]
    #[arg(long, value_name = "MODE")]
    relay: Option<Relay>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Encrypt {
    /// Except on a shared private network segment, and on a private network within a named site
    Auto,
    /// With every machine
    Always,
    /// Never within a named site, not even between public addresses, if both machines say so
    BetweenSites,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Relay {
    /// If other sites can reach this machine
    Auto,
    /// Not at all
    Never,
}

impl PlaceFlags {
    pub(super) fn or(self, lower: Self) -> Self {
        Self {
            site: self.site.or(lower.site),
            encrypt: self.encrypt.or(lower.encrypt),
            relay: self.relay.or(lower.relay),
        }
    }

    pub(super) fn resolve(self) -> Result<PlaceSettings, String> {
        if let Some(site) = &self.site {
            if site.trim().is_empty() {
                return Err("site: the name is empty; omit the setting to derive the site".into());
            }
            check_label(Machine::SITE_LABEL, site).map_err(|error| format!("site: {error}"))?;
        }
        let mut settings = PlaceSettings::default();
        settings.site = self.site;
        settings.encrypts_always = self.encrypt == Some(Encrypt::Always);
        settings.trusts_site = self.encrypt == Some(Encrypt::BetweenSites);
        settings.never_relays = self.relay == Some(Relay::Never);
        Ok(settings)
    }
}

#[cfg(test)]
mod tests {
    use crate::config::{Environment, Settings};

    fn read(flags: &str, variable: Option<&str>, text: &str) -> Result<(Option<String>, bool, bool), String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        let line = format!("rialtod --config {} {flags}", file.path().display());
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let variable = |name: &str| variable.filter(|_| name == "RIALTO_ENCRYPT").map(str::to_owned);
        let environment = Environment { variable: &variable, is_root: true, host_name: "host".into() };
        let place = Settings::read(&args, &environment).map_err(|error| error.to_string())?.place;
        Ok((place.site, place.encrypts_always, place.never_relays))
    }

    #[test]
    fn the_settings_come_from_every_source_and_are_checked() {
        let file = "site = 'office'\nencrypt = 'always'\nrelay = 'never'";
        assert_eq!(read("", None, ""), Ok((None, false, false)));
        assert_eq!(read("", None, file), Ok((Some("office".into()), true, true)));
        assert_eq!(read("--site home --relay auto", Some("auto"), file), Ok((Some("home".into()), false, false)));
        for (flags, text, part) in [
            ("--encrypt never", "", "always"),
            ("--site a|b", "", "site: "),
            ("", "site = ''", "empty"),
            ("", "relay = 'yes'", "never"),
        ] {
            let error = read(flags, None, text).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
    }
}
