//! The files of the DRMAA library. It is built apart from the program, so an installation may lack it.
//!
//! The library is off the linker's path, because Grid Engine and Slurm have one of the same name.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::Content;

const NAME: &str = "libdrmaa.so";
/// Its directory below the prefix.
const DIR: &str = "lib/brickyard";
/// The names that programs which were linked with another scheduler's library ask for.
const OTHER_NAMES: [&str; 2] = ["libdrmaa.so.1", "libdrmaa.so.1.0"];
pub const HEADER_DIR: &str = "include/brickyard";
const HEADER: &str = include_str!("../../../control/drmaa/drmaa.h");

/// Reads the library that belongs to a program: the one beside it in a build, or that of its installation.
pub fn of_program(program: &Path) -> Result<Option<Vec<u8>>> {
    let installed = program.ancestors().nth(2).map(|prefix| prefix.join(DIR).join(NAME));
    let found = [program.with_file_name(NAME)].into_iter().chain(installed).find(|path| path.is_file());
    found
        .map(|path| std::fs::read(&path).with_context(|| format!("cannot read {}", path.display())))
        .transpose()
}

pub(super) fn files(prefix: &Path, library: Vec<u8>) -> Vec<(PathBuf, Content)> {
    let dir = prefix.join(DIR);
    let mut files = vec![(dir.join(NAME), Content::Bytes(library))];
    files.extend(OTHER_NAMES.map(|name| (dir.join(name), Content::LinkTo(NAME))));
    files.push((prefix.join(HEADER_DIR).join("drmaa.h"), Content::Bytes(HEADER.into())));
    files
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::Options;
    use super::*;

    #[test]
    fn the_library_comes_from_a_build_or_from_an_installation() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let (built, prefix) = (dir.path().join("release/brickyard"), dir.path().join("local"));
        assert_eq!(of_program(&built)?, None);
        fs::create_dir(dir.path().join("release"))?;
        fs::write(built.with_file_name(NAME), "code")?;
        let options = Options { prefix, destdir: None, commands_only: false, slurm: false, remove: false };
        for (path, content) in files(&options.prefix, of_program(&built)?.context("no library")?) {
            options.put(&path, &content)?;
        }
        assert_eq!(fs::read(options.prefix.join("lib/brickyard/libdrmaa.so.1.0"))?, b"code");
        assert_eq!(of_program(&options.program())?, Some(b"code".into()));
        Ok(())
    }
}
