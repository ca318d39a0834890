//! The commands `dashboard`, `health`, `accept`, `alert` and `metric`.

pub(crate) mod accept;
pub(crate) mod alert;
pub(crate) mod health;
mod load;
pub(crate) mod metric;
pub mod serve;
mod volumes;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use clap::Args;
use dashboard::observation::{ReadLoad, ReadStorage};
use dashboard::volumes::ReadVolumes;
use tokio::runtime::{Handle, Runtime};

use crate::connect::connection::{self, Admin, ClusterOptions};
use crate::connect::own_cluster;
use crate::verdict;

/// How to reach the namespace, if at all.
#[derive(Debug, Clone, Args)]
pub struct StorageOptions {
    /// Any credential of the cluster, for the state of bricks and namespace servers
    #[arg(long, value_name = "FILE")]
    cred: Option<PathBuf>,
    /// In place of --cred: the data directory of `brickyard up`, or the directory of a namespace server
    #[arg(long, value_name = "DIR", conflicts_with = "cred")]
    data: Option<PathBuf>,
    /// Addresses of the namespace servers [default: those in the credential]
    #[arg(long, value_name = "ADDR:PORT,...", conflicts_with = "data")]
    join: Option<String>,
}

impl StorageOptions {
    fn is_given(&self) -> bool {
        self.cred.is_some() || self.data.is_some()
    }

    /// Falls back to the default administrator's credential, if no other is given and this user can read it.
    ///
    /// # Errors
    /// There is no credential of the cluster that is meant.
    fn or_default(mut self) -> Result<Self> {
        if !self.is_given() {
            let default = own_cluster::credential(None, self.join.as_deref())?;
            let readable = default.filter(|path| std::fs::File::open(path).is_ok());
            self.cred =
                Some(readable.context("this check needs a credential: give --cred FILE or --data DIR")?);
        }
        Ok(self)
    }

    /// `None` without a credential.
    fn cluster(self) -> Option<ClusterOptions> {
        self.is_given().then_some(ClusterOptions {
            data: self.data,
            cred: self.cred,
            join: self.join,
            json: false,
        })
    }

    /// `None` without a credential. The reader uses the current runtime.
    ///
    /// # Errors
    /// The credential cannot be used.
    fn volume_reader(self) -> Result<Option<Arc<dyn ReadVolumes>>> {
        let Some(options) = self.cluster() else { return Ok(None) };
        let reader = volumes::Reader { admin: Admin::of(&options)?, runtime: Handle::current() };
        Ok(Some(Arc::new(reader)))
    }

    /// `None` without a credential.
    ///
    /// # Errors
    /// The credential cannot be used.
    fn connect(self) -> Result<Option<(Runtime, Admin)>> {
        let Some(options) = self.cluster() else { return Ok(None) };
        let runtime = connection::runtime()?;
        let admin = runtime.block_on(async { Admin::of(&options) })?;
        Ok(Some((runtime, admin)))
    }

    /// `None` without a credential. The function must not run on an asynchronous thread.
    fn reader(self) -> Result<Option<ReadStorage>> {
        let Some((runtime, admin)) = self.connect()? else { return Ok(None) };
        Ok(Some(Box::new(move || runtime.block_on(verdict::read_storage(&admin)))))
    }

    /// Like [`Self::reader`], for the load.
    fn load_reader(self) -> Result<Option<ReadLoad>> {
        Ok(self.connect()?.map(|(runtime, admin)| load::reader(runtime, admin)))
    }
}
