//! Generates the message types of the `raft` crate without `protoc`.
//!
//! The build script of `raft-proto` calls `prost-build` 0.11, which runs `protoc` to parse the `.proto` file. This crate
//! provides the three functions that the script calls. It parses the file in Rust and passes the result to the current
//! `prost-build`. The release fixtures in `compat/` pin the encoding of the generated types.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use generator::Module;
use prost::Message as _;
use prost_types::FileDescriptorSet;
use protobuf::Message as _;

/// The settings of one run of the generator.
#[derive(Default)]
pub struct Config {
    out_dir: PathBuf,
}

impl Config {
    /// Returns the default settings.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the directory of the generated files.
    pub fn out_dir(&mut self, path: impl Into<PathBuf>) -> &mut Self {
        self.out_dir = path.into();
        self
    }

    /// Writes one Rust file for each package in `protos`.
    pub fn compile_protos(
        &mut self,
        protos: &[impl AsRef<Path>],
        includes: &[impl AsRef<Path>],
    ) -> Result<(), Box<dyn Error>> {
        let parsed = protobuf_parse::Parser::new().pure().includes(includes).inputs(protos).file_descriptor_set()?;
        // Each library has its own descriptor types, with the same encoding.
        let files = FileDescriptorSet::decode(parsed.write_to_bytes()?.as_slice())?.file;
        let requests = files.into_iter().map(|file| (Module::from_protobuf_package_name(file.package()), file));
        for (module, code) in generator::Config::new().generate(requests.collect())? {
            // Version 0.11 never derives `Copy` for a message. Code that uses the types must compile with both versions,
            // because `[patch]` does not apply when another workspace depends on this one.
            let code = code.replace("Clone, Copy, PartialEq,", "Clone, PartialEq,");
            fs::write(self.out_dir.join(module.to_file_name_or("_")), code)?;
        }
        Ok(())
    }
}
