//! The options with which a restore or a promotion applies the quotas, trash rules and classes that its copy carries.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Args;
use trees::Node;
use wire::meta::PoolChange;

use super::classes::tree;
use super::pools;
use crate::connect::connection::{self, Admin, ClusterOptions};

/// The options that apply the settings of directories.
#[derive(Debug, Clone, Default, Args)]
pub struct SettingsOptions {
    /// Give the directories the quotas, trash rules and storage classes that they had in the source
    #[arg(long)]
    pub settings: bool,
    /// The administrator's credential for the target's cluster, which classes need [default: admin.cred in /etc/brickyard
    /// or /srv/brickyard/namespace]
    #[arg(long, value_name = "FILE", requires = "settings")]
    cred: Option<PathBuf>,
    /// Data directory of `brickyard up`, in place of a credential
    #[arg(long, value_name = "DIR", requires = "settings", conflicts_with = "cred")]
    data: Option<PathBuf>,
}

impl SettingsOptions {
    /// Gives a directory on a mount a storage class.
    pub(super) fn set_class(&self, directory: &Node, class: &str) -> Result<()> {
        // The working directory must not select the cluster.
        let cred = self.cred.clone().or_else(connection::default_credential).filter(|_| self.data.is_none());
        ensure!(
            cred.is_some() || self.data.is_some(),
            "give the administrator's credential with --cred FILE"
        );
        let cluster = ClusterOptions { data: self.data.clone(), cred, join: None, json: false };
        connection::runtime()?.block_on(async {
            let admin = Admin::of(&cluster)?;
            let dir = tree::inode(&admin, &directory.handle().canonicalize()?).await?;
            ensure!(dir.0 == directory.meta.ino(), "another process has moved the directory");
            pools::change(&admin, PoolChange::SetClass { dir, class: Some(class.to_owned()) }).await
        })
    }
}
