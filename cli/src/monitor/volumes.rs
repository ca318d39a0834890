//! Quotas, volumes and snapshots as the dashboard takes them.

use std::cmp::Reverse;

use anyhow::{Result, bail};
use dashboard::volumes::{Inventory, Quota, ROWS_MAX, ReadVolumes, Snapshot, Volume, VolumeSnapshots};
use files::users;
use tokio::runtime::Handle;
use wire::id::Ino;
use wire::meta::volume::{SnapshotInfo, VolumeInfo, VolumeRejection, VolumeReply, VolumeRequest};
use wire::meta::{self, FsReply, FsRequest, Limits, QuotaOf};
use wire::version::Added;

use crate::connect::connection::Admin;
use crate::term::errors::one_line;
use crate::term::show;
use crate::user::snapshot;

/// Asks the namespace from threads outside `runtime`.
pub(super) struct Reader {
    pub admin: Admin,
    pub runtime: Handle,
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reader").finish_non_exhaustive()
    }
}

/// The used part of the nearest limit, in thousandths.
fn fullness(quota: &meta::Quota) -> Option<u128> {
    let part = |used: u64, limit: Option<u64>| {
        limit.map(|limit| (u128::from(used) * 1000).checked_div(limit.into()).unwrap_or(1000))
    };
    part(quota.usage.bytes, quota.limits.bytes).max(part(quota.usage.inodes(), quota.limits.files))
}

/// The fullest quotas, and then the largest. Only these cost a lookup of a user's name.
fn fullest(mut quotas: Vec<meta::Quota>) -> Vec<Quota> {
    quotas.sort_by_key(|quota| Reverse((fullness(quota), quota.usage.bytes)));
    let shown = |quota: meta::Quota| Quota {
        subject: match quota.of {
            QuotaOf::User(uid) => users::label(uid),
            _ => quota.path.as_deref().map_or_else(|| "a directory".to_owned(), show::path),
        },
        bytes: quota.usage.bytes,
        bytes_max: quota.limits.bytes,
        files: quota.usage.inodes(),
        files_max: quota.limits.files,
    };
    quotas.into_iter().take(ROWS_MAX).map(shown).collect()
}

fn volume(info: &VolumeInfo) -> Volume {
    Volume {
        root: info.root.0,
        path: show::path(&info.path),
        is_ready: info.is_ready,
        schedule: info.schedule.to_string(),
        snapshots: info.snapshots,
    }
}

impl Reader {
    fn quotas(&self, request: FsRequest) -> Result<Vec<meta::Quota>> {
        match self.runtime.block_on(self.admin.fs(request))? {
            FsReply::Quotas(quotas) => Ok(quotas),
            other => bail!("unexpected reply from the namespace: {other:?}"),
        }
    }

    fn ask(&self, request: VolumeRequest) -> Result<VolumeReply> {
        match self.runtime.block_on(self.admin.fs(FsRequest::Volume(Added(Box::new(request)))))? {
            FsReply::Volume(Added(reply)) => Ok(*reply),
            other => bail!("unexpected reply from the namespace: {other:?}"),
        }
    }

    fn volumes(&self) -> Result<Vec<Volume>> {
        let mut all: Vec<VolumeInfo> = Vec::new();
        loop {
            match self.ask(VolumeRequest::List { after: all.last().map_or(Ino(0), |last| last.root) })? {
                VolumeReply::Volumes(page) if page.is_empty() => break,
                VolumeReply::Volumes(page) => all.extend(page),
                other => bail!("unexpected reply from the namespace: {other:?}"),
            }
        }
        all.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(all.iter().take(ROWS_MAX).map(volume).collect())
    }

    fn read_inventory(&self) -> Result<Inventory> {
        let default = self.quotas(FsRequest::GetQuota(QuotaOf::EachUser))?.pop();
        let default = default.map_or(Limits::NONE, |quota| quota.limits);
        let mut directories = Vec::new();
        let mut owners = Vec::new();
        for quota in self.quotas(FsRequest::ListQuotas)? {
            match quota.of {
                QuotaOf::Dir(_) => directories.push(quota),
                // The list has only a user's own limits.
                QuotaOf::User(uid) if uid != 0 && quota.limits == Limits::NONE => {
                    owners.push(meta::Quota { limits: default, ..quota });
                }
                QuotaOf::User(_) => owners.push(quota),
                QuotaOf::EachUser | QuotaOf::Separate(_) => {}
            }
        }
        Ok(Inventory { directories: fullest(directories), users: fullest(owners), volumes: self.volumes()? })
    }

    fn read_snapshots(&self, root: Ino) -> Result<Option<VolumeSnapshots>> {
        let all = match self.ask(VolumeRequest::Snapshots { volume: root })? {
            VolumeReply::Snapshots(all) => all,
            VolumeReply::Rejected(VolumeRejection::NotVolume) => return Ok(None),
            other => bail!("unexpected reply from the namespace: {other:?}"),
        };
        let VolumeReply::Volume(info) = self.ask(VolumeRequest::Find { ino: root })? else { return Ok(None) };
        let shown = |info: &SnapshotInfo| Snapshot {
            name: show::path(info.name.as_bytes()),
            taken_s: info.at.secs.unsigned_abs(),
            user: users::label(info.uid),
            kind: snapshot::kind(info),
            changed_bytes: info.changed_bytes,
            holds: snapshot::holds(info),
        };
        Ok(Some(VolumeSnapshots { volume: volume(&info), snapshots: all.iter().rev().map(shown).collect() }))
    }
}

impl ReadVolumes for Reader {
    fn inventory(&self) -> Result<Inventory, String> {
        self.read_inventory().map_err(|error| one_line(&error))
    }

    fn snapshots(&self, root: u64) -> Result<Option<VolumeSnapshots>, String> {
        self.read_snapshots(Ino(root)).map_err(|error| one_line(&error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fullest_of_many_quotas_are_kept() {
        let quota = |bytes: u64| meta::Quota {
            of: QuotaOf::Dir(Ino(bytes)),
            path: Some(format!("/{bytes}").into()),
            usage: meta::Usage { bytes, files: 1, dirs: 0 },
            limits: Limits { bytes: Some(20_000), files: (bytes == 7).then_some(1) },
        };
        let shown = fullest((0..10_000).map(quota).collect());
        assert_eq!(shown.len(), ROWS_MAX);
        assert_eq!([&shown[0].subject, &shown[1].subject], ["/7", "/9999"]);
    }
}
