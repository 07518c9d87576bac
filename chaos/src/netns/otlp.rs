//! A receiver of logs that decodes them with OpenTelemetry's own message types.

use std::path::PathBuf;
use std::process::Child;

use super::{Lab, LabError, Machine, Result};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/clients/otlp_receiver.py");
const PORT: u16 = 4318;

/// A receiver at a machine's address. It is down until it is started, and ends when it is dropped.
pub struct OtlpReceiver {
    python: PathBuf,
    rows: PathBuf,
    process: Option<Child>,
}

impl OtlpReceiver {
    /// Returns `None` if `scripts/setup` has not installed its packages.
    pub fn new(lab: &Lab) -> Option<Self> {
        let me = std::env::current_exe().ok()?;
        let tools = me.ancestors().map(|up| up.join("python/otlp")).find(|tools| tools.join("ready").exists())?;
        Some(Self { python: tools.join("bin/python"), rows: lab.folder().join("otlp-rows"), process: None })
    }

    /// The URL of a receiver on this machine.
    pub fn url(machine: &Machine) -> String {
        format!("http://{}:{PORT}", machine.address())
    }

    pub fn start(&mut self, machine: &Machine) -> Result<()> {
        let mut command = machine.inside(&self.python);
        command.arg(SCRIPT).arg(machine.address().to_string()).arg(PORT.to_string()).arg(&self.rows);
        self.process = Some(command.spawn().map_err(LabError::io("starting the log receiver"))?);
        Ok(())
    }

    /// One row per record: the header `X-Key`, the namespace, the task, the machine, the stream and the text.
    pub fn rows(&self) -> String {
        std::fs::read_to_string(&self.rows).unwrap_or_default()
    }
}

impl Drop for OtlpReceiver {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
