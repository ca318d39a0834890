//! The format versions of a VM's files. Version 1 is that of release 0.2.0, which refuses an unknown key of a [`Spec`].
//!
//! | file | has version 2 |
//! |---|---|
//! | `vm.toml`, `roles.toml`, an assignment | if its `Spec` has a key that version 1 lacks |
//! | `machines/overlays`, an assignment | if one of its networks has NAT or DHCP |
//! | `machines/state`, a report | from cluster version [`VMS`] on |
//!
//! A new key is left out while it has its default, which is the behaviour of release 0.2.0. No file is ever converted.
//!
//! 1. A `vm.toml` of version 1 is written back with the same keys (`a_released_spec_keeps_its_keys_and_version`).
//! 2. No new key is accepted before the cluster has the version [`VMS`] (`a_new_key_needs_the_cluster_version`).
//! 3. A supervisor of release 0.2.0 can outlive the upgrade. Its assignment keeps version 1, because a VM's `Spec`
//!    does not change during a run.

use std::path::Path;

use files::sealed::Kind;
use files::version::{self, VMS};
use files::{Result, text_file};

use crate::messages::{ASSIGNMENT, Assignment};
use crate::spec::{self, Spec};

const RELEASED: u32 = 1;
/// The keys of `vm.toml` in version 1.
const RELEASED_KEYS: [&str; 17] = [
    "version",
    "image",
    "image_identity",
    "format",
    "append",
    "hostname",
    "cpus",
    "memory",
    "disk",
    "hours",
    "networks",
    "host",
    "requires",
    "placement",
    "ha",
    "lab",
    "cluster",
];

impl Spec {
    /// A key that it has and version 1 lacks.
    fn new_key(&self) -> Option<String> {
        let value = serde_json::to_value(self).ok()?;
        value.as_object()?.keys().find(|key| !RELEASED_KEYS.contains(&key.as_str())).cloned()
    }

    /// The lowest format version that holds it.
    pub(crate) fn lowest_version(&self) -> u32 {
        if self.new_key().is_some() { spec::VERSION } else { RELEASED }
    }

    /// The text of its `vm.toml`, in the lowest version.
    pub fn to_toml(&self) -> Result<String> {
        text_file::to_toml(&Spec { version: self.lowest_version(), ..self.clone() })
    }

    /// Refuses a key that some programs of the cluster at `root` cannot read.
    pub fn check_cluster(&self, root: &Path) -> Result<()> {
        self.new_key()
            .map_or(Ok(()), |key| version::require(root, VMS, &format!("a VM with the setting {key}")))
    }
}

impl Assignment {
    /// The lowest format that holds it.
    #[must_use]
    pub fn kind(&self) -> Kind {
        match self.cards.iter().all(|card| card.network.is_released()) {
            true => Kind { version: self.spec.lowest_version(), ..ASSIGNMENT },
            false => ASSIGNMENT,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use files::disk::Disk;
    use queue::paths::QueuePaths;

    use super::*;
    use crate::messages::{Report, RunFiles};
    use crate::paths::VmPaths;
    use crate::spec::tests::spec;
    use crate::state::Machines;
    use crate::testing::cluster;

    #[test]
    fn a_released_spec_keeps_its_keys_and_version() {
        let text = "version = 1\nimage = \"small-1\"\nimage_identity = \"0:1f\"\nformat = \"raw\"\n\
                    append = \"quiet\"\nhostname = \"a\"\ncpus = 1\nmemory = \"512M\"\ndisk = \"2G\"\nhours = 1.5\n\
                    networks = [\"n\"]\nhost = \"h\"\nrequires = []\nplacement = \"pack\"\nha = true\nlab = \"l\"\n\
                    cluster = \"c\"\n";
        let old: Spec = text_file::parse(text, Path::new(spec::FILE)).unwrap();
        assert_eq!(old.to_toml().unwrap(), text);
        assert!(Spec { display: true, ..old }.to_toml().unwrap().starts_with("version = 2\n"));
    }

    #[test]
    fn a_new_key_needs_the_cluster_version() {
        let ((dir, layout), new) = (cluster(), Spec { display: true, ..spec() });
        for (cluster, format) in [(3, 1), (4, 2)] {
            version::simulate(dir.path(), cluster).unwrap();
            spec().check_cluster(dir.path()).unwrap();
            assert_eq!(new.check_cluster(dir.path()).is_ok(), cluster == 4);
            Machines::default().write(&Disk::default(), &layout).unwrap();
            RunFiles { layout: &layout, number: 1 }.send(&Report::default()).unwrap();
            for path in [layout.machines().join(queue::tenants::FILE), layout.vm_reports().join("1")] {
                let text = std::fs::read_to_string(path).unwrap();
                assert_eq!(text.split(' ').nth(2).unwrap(), format.to_string());
            }
        }
    }
}
