//! The CDs that a user gives to a new VM.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use files::layout::Layout;
use files::names::plain_name;
use files::staging::Staging;
use files::{At, Error, Result, refuse};

use super::recognize::{Content, recognize};
use super::unpack::Unpacker;
use super::{DISK, Firmware, Image, Import, Progress, boot};
use crate::paths::VmPaths;

const NO_ISO: &str = "it is not an ISO image";

/// An ISO in the control directory, of which each VM gets a clone.
#[derive(Debug)]
pub struct Cd {
    file: File,
    /// Holds the copy of a user's file.
    _staging: Option<Staging>,
}

impl Cd {
    /// Copies and unpacks the file `given`. If there is none, it opens the image of that name.
    ///
    /// # Errors
    /// It is no ISO, it cannot be read, or `progress` interrupts.
    pub fn load(root: &Path, given: &Path, progress: &mut Progress<'_>) -> Result<Cd> {
        if let Some(name) = given.to_str().filter(|name| plain_name(name) && !given.is_file()) {
            let image = Image::find(root, name)
                .map_err(|error| Error::Refused(format!("there is no file {name}, and {error}")))?;
            return match image.file(DISK)? {
                Some(file) if image.description.iso => Ok(Cd { file, _staging: None }),
                _ => refuse(format!("the image {} is a disk, and not an ISO", image.name)),
            };
        }
        let (staging, import) =
            (Staging::new(&Layout::new(root).images())?, Import { disk: given.into(), ..Import::default() });
        let unpacked = Unpacker::new(&staging, &import, progress).unpack()?;
        if !unpacked.is_iso {
            return Err(Error::Format { path: given.into(), reason: NO_ISO.into() });
        }
        Ok(Cd { file: unpacked.layer.file, _staging: Some(staging) })
    }

    /// A path that leads to it while `self` lives.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
    }

    /// Checks that a file is an ISO, and returns the firmware that it needs.
    pub(crate) fn examine(path: &Path) -> Result<Firmware> {
        let file = File::open(path).at("open", path)?;
        match recognize(&file).at("read", path)? {
            Content::Iso => boot::of_cd(&file).at("read", path),
            _ => Err(Error::Format { path: path.into(), reason: NO_ISO.into() }),
        }
    }
}
