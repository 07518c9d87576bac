//! Arguments of `rialto image`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use rialto_protocol::compose;

use crate::human;

/// Pull, import, save, list and remove images.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto image pull registry.example/shop/web:1
  rialto image import ./web --name web:1
  docker save web:1 | rialto image import -
  rialto image ls")]
pub enum Image {
    /// Pull an image from its registry.
    #[command(after_help = "\
Examples:
  rialto image pull registry.example/shop/web:1
  rialto image pull 127.0.0.1:5000/web@sha256:...
  rialto image pull redis:7

The connected peer pulls the image, and the other machines fetch it from that peer. An interrupted
pull resumes where it stopped.

Progress is one bar per layer on a terminal, and one line per step otherwise. With `-o json`, only
the final result is printed.")]
    Pull {
        /// Image reference, `HOST[:PORT]/NAME[:TAG][@DIGEST]`.
        ///
        /// A name without a registry refers to the namespace's image of that name, or else to Docker Hub: `redis:7` is
        /// `docker.io/library/redis:7`. The setting `default` in the machine's configuration selects another registry.
        #[arg(value_parser = image)]
        name: String,
    },
    /// Import an OCI image layout or a `docker save` archive.
    #[command(after_help = "\
Examples:
  rialto image import ./web    # named by its index, or else after the directory
  rialto image import web.tar --name web:1
  docker save web:1 | rialto image import -")]
    Import {
        /// Layout directory or tar archive, or `-` for stdin; gzip and zstd are supported.
        #[arg(value_name = "DIR|FILE|-")]
        path: PathBuf,
        /// Name for the image; also selects the image if the archive holds several.
        #[arg(long, value_parser = image)]
        name: Option<String>,
    },
    /// Write an image to an archive that `rialto image import` and `docker load` read.
    #[command(after_help = "\
Examples:
  rialto image save web:1 web.tar
  rialto image save web:1 | docker load
  rialto image save web:1@sha256:... old.tar    # an earlier build of the tag")]
    Save {
        /// Name of the image.
        #[arg(value_parser = image)]
        name: String,
        /// File to write, or `-` for stdout.
        #[arg(value_name = "FILE|-", default_value = "-")]
        file: PathBuf,
    },
    /// List images and the machines that have them.
    #[command(alias = "list", after_help = "Example:\n  rialto image ls -o json")]
    Ls {
        /// Show the images of every namespace that you have access to.
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
    /// Show an image's command, ports, volumes, labels and health check.
    #[command(after_help = "Examples:\n  rialto image inspect web:1\n  rialto image inspect web:1 -o json")]
    Inspect {
        /// Name of the image.
        #[arg(value_parser = image)]
        name: String,
    },
    /// Remove images from all machines; running tasks keep their layers.
    #[command(alias = "remove", after_help = "Example:\n  rialto image rm web:1")]
    Rm {
        /// Names of the images.
        #[arg(value_parser = image, required = true)]
        names: Vec<String>,
        /// Remove an image even if an app uses it.
        #[arg(short, long)]
        force: bool,
        /// Do not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
    /// Delete the earlier builds and the layers that nothing needs, on all machines.
    #[command(
        alias = "prune",
        after_help = "\
Examples:
  rialto image gc
  rialto image gc --unused 7d    # also registry images that no task has used for a week"
    )]
    Gc {
        /// Also delete images that can be pulled again and were unused for this long, such as `7d`.
        #[arg(long, value_name = "TIME", value_parser = human::duration)]
        unused: Option<Duration>,
    },
}

/// Parses an image name.
pub fn image(text: &str) -> Result<String, String> {
    match compose::is_image_name(text) {
        true => Ok(text.into()),
        false => Err("not a valid image name".into()),
    }
}
