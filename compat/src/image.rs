//! A container image of a few kilobytes. Its only program is assembled here, so the fixtures contain no third-party binary.

use serde_json::{Value, json};

use crate::sha256;

/// The line that the image's program prints before it sleeps forever.
pub const GREETING: &str = "hello from the tiny image\n";

/// Returns whether this machine can run the image's program, which is x86-64 code.
pub fn runs_here() -> bool {
    cfg!(target_arch = "x86_64")
}

/// The blobs of the image.
#[non_exhaustive]
pub struct Image {
    pub manifest: Vec<u8>,
    pub config: Vec<u8>,
    pub layer: Vec<u8>,
}

impl Image {
    /// Builds the image with a program that prints `greeting`. The same greeting gives the same bytes.
    pub fn new(greeting: &str) -> Self {
        let layer = archive(&[("greet", &program(greeting))]);
        let config = json!({
            "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
            "os": "linux",
            "config": {
                "Entrypoint": ["/greet"], "Cmd": ["unused"], "Env": ["LEVEL=1"], "WorkingDir": "/", "User": "0",
                "StopSignal": "SIGKILL", "ExposedPorts": {"80/tcp": {}}, "Volumes": {"/cache": {}},
                "Labels": {"purpose": "compatibility"},
            },
            "rootfs": {"type": "layers", "diff_ids": [digest(&layer)]},
        });
        let config = config.to_string().into_bytes();
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": media_type("manifest.v1+json"),
            "config": descriptor("config.v1+json", &config),
            "layers": [descriptor("layer.v1.tar", &layer)],
        });
        Self { manifest: manifest.to_string().into_bytes(), config, layer }
    }

    /// Returns the image as a tar archive of an OCI image layout.
    pub fn to_archive(&self) -> Vec<u8> {
        let index = json!({"schemaVersion": 2, "manifests": [descriptor("manifest.v1+json", &self.manifest)]});
        let path = |blob: &[u8]| format!("blobs/sha256/{}", sha256(blob));
        archive(&[
            ("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#),
            ("index.json", index.to_string().as_bytes()),
            (&path(&self.manifest), &self.manifest),
            (&path(&self.config), &self.config),
            (&path(&self.layer), &self.layer),
        ])
    }
}

/// Returns the OCI digest of a blob.
pub fn digest(blob: &[u8]) -> String {
    format!("sha256:{}", sha256(blob))
}

/// Returns the OCI media type that ends with `kind`.
pub(crate) fn media_type(kind: &str) -> String {
    format!("application/vnd.oci.image.{kind}")
}

fn descriptor(kind: &str, blob: &[u8]) -> Value {
    json!({"mediaType": media_type(kind), "digest": digest(blob), "size": blob.len()})
}

pub(crate) fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_ustar();
        header.set_size(content.len() as u64);
        header.set_mode(0o755);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        builder.append_data(&mut header, path, *content).expect("a vector accepts every write");
    }
    builder.into_inner().expect("a vector accepts every write")
}

/// Returns a static x86-64 ELF executable that prints `greeting` and then sleeps forever.
pub(crate) fn program(greeting: &str) -> Vec<u8> {
    const BASE: u64 = 0x40_0000;
    const HEADERS: u64 = 64 + 56;
    let length = u8::try_from(greeting.len()).expect("a short greeting");
    let code: &[&[u8]] = &[
        &[0xb8, 1, 0, 0, 0],              // mov eax, 1 (write)
        &[0xbf, 1, 0, 0, 0],              // mov edi, 1 (standard output)
        &[0x48, 0x8d, 0x35, 16, 0, 0, 0], // lea rsi, [rip + 16] (the greeting)
        &[0xba, length, 0, 0, 0],         // mov edx, length
        &[0x0f, 0x05],                    // syscall
        &[0xb8, 34, 0, 0, 0],             // mov eax, 34 (pause)
        &[0x0f, 0x05],                    // syscall
        &[0xeb, 0xf7],                    // jmp back to the pause
        greeting.as_bytes(),
    ];
    let code = code.concat();
    let size = HEADERS + code.len() as u64;
    let mut elf = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".to_vec();
    // The file header: an executable for x86-64, version 1, with one program header and no sections.
    elf.extend([2_u16, 62, 1, 0].map(u16::to_le_bytes).concat());
    elf.extend([BASE + HEADERS, 64, 0].map(u64::to_le_bytes).concat());
    elf.extend([0_u16, 0, 64, 56, 1, 0, 0, 0].map(u16::to_le_bytes).concat());
    // The program header: load the whole file, readable and executable.
    elf.extend([1_u32, 5].map(u32::to_le_bytes).concat());
    elf.extend([0, BASE, BASE, size, size, 0x1000].map(u64::to_le_bytes).concat());
    elf.extend(code);
    elf
}
