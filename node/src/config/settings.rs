//! All settings of a peer. [`Config`] and [`Layer`] are released and cannot gain fields, so new settings go here.
//!
//! A new setting needs a field in `Added`, a row in its `VARIABLES` and `KEYS`, and a field in [`Settings`].

use clap::Parser;
use serde::Deserialize;

use super::layer::{Addition, Layers, Variable};
use super::{Config, ConfigError, Environment, Flags, default_config};

/// The released configuration of a peer, and the settings that it has no field for.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    pub config: Config,
    /// The log filter from `RIALTO_LOG`.
    pub(crate) log_filter: Option<String>,
}

impl Settings {
    /// Reads the flags, the variables and the file. `args` starts with the program name.
    pub fn read(args: &[String], environment: &Environment<'_>) -> Result<Self, ConfigError> {
        let (config, Added {}) = read(args, environment)?;
        Ok(Self { config, log_filter: (environment.variable)(crate::logging::FILTER_VARIABLE) })
    }
}

/// Gives every other setting its default.
impl From<Config> for Settings {
    fn from(config: Config) -> Self {
        Self { config, log_filter: None }
    }
}

/// The flags, variables and keys from one source that are newer than protocol 3.
#[derive(Debug, Default, clap::Args, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub(super) struct Added {}

impl Addition for Added {
    const VARIABLES: &[Variable] = &[];
    const KEYS: &[&str] = &[];

    fn or(self, _lower: Self) -> Self {
        Self {}
    }
}

fn read<A: Addition>(args: &[String], environment: &Environment<'_>) -> Result<(Config, A), ConfigError> {
    let flags = Flags::<A>::try_parse_from(args)?.layers;
    let stop_other = flags.released.stop_tasks.is_some();
    let early = flags.or(Layers::of_variables(environment.variable)?);
    let file = match &early.released.config {
        Some(path) => Layers::of_file(path, true)?,
        None => Layers::of_file(&default_config(environment), false)?,
    };
    let Layers { released, added } = early.or(file);
    Ok((Config { stop_other, ..released.resolve(environment)? }, added))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, clap::Args, Deserialize)]
    #[serde(rename_all = "kebab-case", default)]
    struct Example {
        #[arg(long)]
        relay_count: Option<u32>,
    }

    impl Addition for Example {
        const VARIABLES: &[Variable] = &[("RELAY_COUNT", "relay-count", false)];
        const KEYS: &[&str] = &["relay-count"];

        fn or(self, lower: Self) -> Self {
            Self { relay_count: self.relay_count.or(lower.relay_count) }
        }
    }

    fn read_example(flags: &str, variable: Option<&str>, text: &str) -> Result<(String, Option<u32>), String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        let line = format!("rialtod --config {} {flags}", file.path().display());
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let variable = |name: &str| variable.filter(|_| name == "RIALTO_RELAY_COUNT").map(str::to_owned);
        let environment = Environment { variable: &variable, is_root: true, host_name: "host".into() };
        let (config, added) = read::<Example>(&args, &environment).map_err(|error| error.to_string())?;
        Ok((config.name, added.relay_count))
    }

    #[test]
    fn an_added_setting_has_the_precedence_of_a_released_one() {
        let file = "name = 'a'\nrelay-count = 1";
        assert_eq!(read_example("", None, ""), Ok(("host".into(), None)));
        assert_eq!(read_example("", None, file), Ok(("a".into(), Some(1))));
        assert_eq!(read_example("", Some("2"), file), Ok(("a".into(), Some(2))));
        assert_eq!(read_example("--relay-count 3 --name b", Some("2"), file), Ok(("b".into(), Some(3))));
    }

    #[test]
    fn an_error_in_either_layer_names_its_source() {
        for (variable, file, expected) in [
            (Some("many"), "", "RIALTO_RELAY_COUNT: "),
            (None, "name = 'a'\nrelay-count = 'many'", "line 2"),
            (None, "relay-count = 1\n\nname = 4", "line 3"),
            (None, "relay-count = 1\nrelays = 1", "unknown field `relays`"),
        ] {
            let error = read_example("", variable, file).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
