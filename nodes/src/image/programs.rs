//! Which release of Brickyard each system image contains.
//!
//! A node that is installed again gets the program of its image, whatever it ran before.
//!
//! 1. No node is given an image whose program the servers would refuse (`an_image_with_a_refused_program_is_not_assigned`).

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use files::version;
use serde::{Deserialize, Serialize};

use crate::Site;
use crate::records::{self, Version};
use crate::values::ImageName;

/// The program in an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// Such as `0.4.0`.
    pub release: String,
    /// Its protocol version.
    pub protocol: u16,
}

impl Program {
    /// The running program.
    #[must_use]
    pub fn this() -> Program {
        Program { release: env!("CARGO_PKG_VERSION").to_owned(), protocol: version::PROGRAM }
    }

    /// The program of an image. `None` for an image that was imported, and not built in this cluster.
    ///
    /// # Errors
    /// The record cannot be read.
    pub fn of(site: &Site, image: &ImageName) -> Result<Option<Program>> {
        if let Some(program) = load(site)?.images.remove(image) {
            return Ok(Some(program));
        }
        // Release 0.2.0 has recorded only the image's version.
        let unstated = || Program { release: "0.2.0".to_owned(), protocol: version::UNSTATED };
        Ok(super::was_built(site, image)?.then(unstated))
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Programs {
    version: Version,
    images: BTreeMap<ImageName, Program>,
}

fn load(site: &Site) -> Result<Programs> {
    Ok(records::load(&site.image_programs())?.unwrap_or_default())
}

/// Records that an image gets the running program. The caller holds the lock for changes.
pub(super) fn record(site: &Site, image: &ImageName) -> Result<()> {
    let mut programs = load(site)?;
    programs.images.insert(image.clone(), Program::this());
    records::store(&site.image_programs(), &programs)
}

/// Refuses an image whose program is older than the cluster version.
pub(crate) fn check_accepted(site: &Site, image: &ImageName) -> Result<()> {
    let Some(Program { release, protocol }) = Program::of(site, image)? else { return Ok(()) };
    let cluster = version::of_cluster(site.root())?;
    ensure!(
        protocol >= cluster,
        "the image {image} has Brickyard {release}, which the servers refuse at cluster version {cluster}; make a new \
         one with `brickyard image build`"
    );
    Ok(())
}
