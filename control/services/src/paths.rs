//! The path of the services below the control directory.

use std::borrow::Borrow;
use std::path::PathBuf;

use files::Result;
use files::disk::Disk;
use files::layout::{Layout, OURS, make};

/// The paths of services.
pub trait ServicePaths: Borrow<Layout> {
    /// The service files and their state.
    fn services(&self) -> PathBuf {
        self.borrow().root().join("services")
    }
}

impl ServicePaths for Layout {}

/// Creates the directory of the services.
pub fn create(disk: &Disk, layout: &Layout) -> Result<()> {
    make(disk, &layout.services(), OURS, false)?;
    files::saved::announce_writers(&layout.services());
    Ok(())
}
