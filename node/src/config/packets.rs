//! The settings `--mtu` and `--offload`.

use std::ops::RangeInclusive;

use rialto_node_network::PacketSettings;
use serde::Deserialize;

/// The smallest value leaves tasks the 576 bytes that IPv4 requires, also inside VXLAN.
const MTUS: RangeInclusive<u32> = 640..=9_216;

/// The flags, variables and keys from one source.
#[derive(Debug, Default, clap::Args, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub(super) struct PacketFlags {
    /// Size of the largest packet that this machine sends to other machines, with all headers [default: measured for
    /// tasks, and 1280 between peers]
    #[arg(long, value_name = "BYTES")]
    mtu: Option<u32>,
    /// Whether the tunnel and VXLAN leave checksums and segmentation to the kernel and the network card [default: auto]
    #[arg(long, value_name = "MODE")]
    offload: Option<Offload>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Offload {
    /// Wherever the kernel offers it
    Auto,
    /// Not at all, for a kernel or a driver that damages such packets
    Off,
}

impl PacketFlags {
    pub(super) fn or(self, lower: Self) -> Self {
        Self { mtu: self.mtu.or(lower.mtu), offload: self.offload.or(lower.offload) }
    }

    pub(super) fn resolve(self) -> Result<PacketSettings, String> {
        if let Some(mtu) = self.mtu.filter(|mtu| !MTUS.contains(mtu)) {
            return Err(format!("mtu: {mtu} is not between {} and {}", MTUS.start(), MTUS.end()));
        }
        let mut settings = PacketSettings::default();
        settings.mtu = self.mtu;
        settings.no_offload = self.offload == Some(Offload::Off);
        Ok(settings)
    }
}

#[cfg(test)]
mod tests {
    use crate::config::{Environment, Settings};

    fn read(flags: &str, text: &str) -> Result<(Option<u32>, bool), String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        let line = format!("rialtod --config {} {flags}", file.path().display());
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let environment = Environment { variable: &|_| None, is_root: true, host_name: "host".into() };
        let packets = Settings::read(&args, &environment).map_err(|error| error.to_string())?.packets;
        Ok((packets.mtu, packets.no_offload))
    }

    #[test]
    fn the_settings_are_read_and_checked() {
        let file = "mtu = 1400\noffload = 'off'";
        assert_eq!(read("", ""), Ok((None, false)));
        assert_eq!(read("", file), Ok((Some(1_400), true)));
        assert_eq!(read("--mtu 640 --offload auto", file), Ok((Some(640), false)));
        for (flags, text, part) in [("--mtu 639", "", "640"), ("", "mtu = 65536", "9216"), ("--offload no", "", "off")]
        {
            let error = read(flags, text).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
        let error = read("", "mtu = 1400\n\noffload = false").unwrap_err();
        assert!(error.contains("line 3"), "{error}");
    }
}
