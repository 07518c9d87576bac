//! The program `rialto` without the daemon, for a computer that runs no peer.

fn main() -> std::process::ExitCode {
    rialto_cli::main(rialto_version::version!())
}
