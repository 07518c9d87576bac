//! The directory in which a job's task leaves its results. The task's machine keeps it for `rialto job fetch`.

use super::container::{Container, path_fault};

impl Container {
    /// The absolute path of the output directory, if there is one. A relative one is in the working directory, which is
    /// `of_image` unless the container sets its own.
    #[doc(hidden)]
    pub fn output_path(&self, of_image: &str) -> Option<String> {
        let dir = self.options().output_dir.as_deref()?;
        let base = if dir.starts_with('/') { "" } else { self.working_dir.as_deref().unwrap_or(of_image) };
        let parts: Vec<&str> = names(base).chain(names(dir)).collect();
        Some(format!("/{}", parts.join("/")))
    }

    /// Returns an error message if the output directory is invalid.
    #[doc(hidden)]
    pub fn output_fault(&self) -> Option<String> {
        let dir = self.options().output_dir.as_deref()?;
        let path = self.output_path("")?;
        if names(dir).next().is_none() || path_fault(&path).is_some() {
            return Some("the output directory must be a path such as out or /results, without '..'".into());
        }

        // Only the task's machine knows the working directory of the image.
        let is_exact = dir.starts_with('/') || self.working_dir.is_some();
        (is_exact && self.mounts_at(&path))
            .then(|| format!("the output directory cannot be {path}, because something else is mounted there"))
    }
}

fn names(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|name| !matches!(*name, "" | "."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::container::Tmpfs;
    use crate::model::options::TaskOptions;

    fn with_output(dir: &str) -> Container {
        let mut container = Container::default();
        container.tmpfs.push(Tmpfs { path: "/tmp".into(), ..Default::default() });
        container.set_options(TaskOptions { output_dir: Some(dir.into()), ..TaskOptions::default() });
        container
    }

    #[test]
    fn a_relative_output_directory_is_in_the_working_directory() {
        let mut container = with_output("./out/");
        assert_eq!(container.output_path("").unwrap(), "/out");
        assert_eq!(container.output_path("/app").unwrap(), "/app/out");

        container.working_dir = Some("/srv/".into());
        assert_eq!(container.output_path("/app").unwrap(), "/srv/out");
        assert_eq!(with_output("/results").output_path("/app").unwrap(), "/results");
    }

    #[test]
    fn an_output_directory_needs_a_path_of_its_own() {
        for dir in ["", ".", "/", "../out", "/tmp/", "a\0"] {
            assert!(with_output(dir).fault().is_some(), "{dir:?}");
        }
        for dir in ["out", "tmp", "/tmp/out"] {
            assert_eq!(with_output(dir).fault(), None, "{dir}");
        }
    }
}
