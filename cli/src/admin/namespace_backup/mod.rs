//! `brickyard namespace backup|verify|restore`. The namespace crate owns the format of the file.
//!
//! [`destination`] owns the directory of backups, and [`restore`] the directory that a backup turns into.

mod destination;
pub mod restore;

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::Args;
use files::units;
use namespace::backup::file::{self, Contents, Header, Writer};
use serde_json::{Value, json};
use wire::meta::{AuthorityText, BackupReply, BackupRequest, ClusterReply, ClusterRequest};
use wire::net::{Authority, CallError};
use wire::status::Status;
use wire::version::Added;

use crate::connect::connection::{Admin, ClusterOptions};
use crate::term::progress::ProgressLine;
use crate::term::show::counted;
use destination::Destination;

/// How often a backup begins before it fails. It begins again when its server stops.
const ATTEMPTS: u32 = 3;

/// Options of `brickyard namespace backup`.
#[derive(Debug, Clone, Args)]
pub struct BackupOptions {
    /// Directory for the backups; it is created if it is missing
    #[arg(value_name = "DEST")]
    dest: PathBuf,
    /// After a successful backup, keep only the newest N backups of this cluster in DEST [default: keep all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Options of `brickyard namespace verify`.
#[derive(Debug, Clone, Args)]
pub struct VerifyOptions {
    /// A backup, or a directory of backups for the newest one
    #[arg(value_name = "BACKUP")]
    backup: PathBuf,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

/// A backup that was read and found intact.
struct Verified {
    path: PathBuf,
    bytes: u64,
    contents: Contents,
    authority: Authority,
}

impl Verified {
    fn read(path: &Path) -> Result<Self> {
        let read = || {
            let line = ProgressLine::new("verifying");
            let contents = file::verify(path, &mut |bytes| line.show(bytes))?;
            let authority = Authority::from_pem(&contents.header.authority)?;
            if authority.cluster() != contents.map.cluster {
                bail!("its certificate authority belongs to cluster {}", authority.cluster());
            }
            Ok(Self { path: path.to_owned(), bytes: path.metadata()?.len(), contents, authority })
        };
        read().with_context(|| format!("cannot use the backup {}", path.display()))
    }

    fn created(&self) -> String {
        let seconds = self.contents.header.created_s;
        jiff::Timestamp::from_second(seconds).map_or(seconds.to_string(), |time| time.to_string())
    }

    fn as_text(&self) -> String {
        let Contents { map, inodes, .. } = &self.contents;
        let (inodes, size) = (counted(*inodes, "inode", "inodes"), units::size(self.bytes));
        format!("cluster {} as of {}, {inodes}, {size}", map.cluster, self.created())
    }

    fn as_json(&self) -> Value {
        let Contents { map, inodes, .. } = &self.contents;
        json!({
            "backup": self.path.to_string_lossy(),
            "bytes": self.bytes,
            "cluster": map.cluster.to_string(),
            "cluster_version": map.version(),
            "created": self.created(),
            "inodes": inodes,
            "map_epoch": map.epoch.0,
        })
    }
}

/// Checks a backup.
pub fn verify(options: &VerifyOptions) -> Result<()> {
    let verified = Verified::read(&destination::select(&options.backup)?)?;
    if options.json {
        println!("{}", verified.as_json());
    } else {
        println!("{} is intact: {}", verified.path.display(), verified.as_text());
    }
    Ok(())
}

/// Makes a backup, and then removes old ones.
pub async fn back_up(options: &BackupOptions) -> Result<()> {
    let admin = Admin::of(&options.cluster)?;
    let destination = Destination::lock(&options.dest, admin.net().identity().cluster)?;
    let mut attempt = 1;
    let (draft, began) = loop {
        let ((draft, file), began) = (destination.draft()?, jiff::Timestamp::now());
        if copy(&admin, options, file, began).await? {
            break (draft, began);
        }
        if attempt == ATTEMPTS {
            bail!(
                "the backup was interrupted {ATTEMPTS} times, by servers that stopped or by other backups: try again"
            );
        }
        attempt += 1;
    };
    let verified = Verified::read(draft.path())?;
    let verified = Verified { path: destination.publish(draft, began)?, ..verified };
    let removed = match options.keep {
        Some(keep) => destination
            .prune(&verified.path, keep)
            .with_context(|| format!("{} is complete, but older backups remain", verified.path.display()))?,
        None => Vec::new(),
    };
    if options.cluster.json {
        let mut value = verified.as_json();
        value["removed"] = removed.iter().map(|path| path.to_string_lossy()).collect();
        println!("{value}");
    } else {
        println!("{}: {}", verified.path.display(), verified.as_text());
        removed.iter().for_each(|path| println!("removed {}", path.display()));
    }
    Ok(())
}

/// Copies one snapshot to a file. Returns `false` if the server has lost the snapshot.
async fn copy(admin: &Admin, options: &BackupOptions, file: File, began: jiff::Timestamp) -> Result<bool> {
    let BackupReply::Begun { snapshot, authority, mut servers } =
        request(admin, BackupRequest::Begin).await?
    else {
        bail!("unexpected reply from the namespace");
    };
    let (authority, up_identity) = match authority {
        Some(AuthorityText(authority)) => (authority, None),
        None => {
            let data = options.cluster.data.as_ref().context(
                "this cluster belongs to `brickyard up`, and its backup needs files of the data directory: run the \
                 command on that machine, with --data DIR",
            )?;
            let read = |name| {
                let path = data.join(name);
                std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
            };
            (read("ca.pem")?, Some(read("cluster.json")?))
        }
    };
    servers.sort_by_key(|server| !server.leads);
    let servers = servers.iter().map(|server| server.endpoint.to_string()).collect();
    let header = Header { created_s: began.as_second(), authority, servers, up_identity };
    let failed =
        || format!("cannot write the backup to {}; the earlier ones are unchanged", options.dest.display());
    let mut writer = Writer::new(file, &header).with_context(failed)?;
    let (line, mut copied) = (ProgressLine::new("copying"), 0);
    for page in 0.. {
        match request(admin, BackupRequest::Read { snapshot, page }).await? {
            BackupReply::Page(bytes) if bytes.is_empty() => break,
            BackupReply::Page(bytes) => {
                writer.append(&bytes).with_context(failed)?;
                copied += bytes.len() as u64;
                line.show(copied);
            }
            BackupReply::Expired => return Ok(false),
            BackupReply::Begun { .. } => bail!("unexpected reply from the namespace"),
        }
    }
    writer.finish().with_context(failed)?;
    Ok(true)
}

async fn request(admin: &Admin, request: BackupRequest) -> Result<BackupReply> {
    match admin.cluster(ClusterRequest::Backup(Added(request))).await {
        Ok(ClusterReply::Backup(Added(reply))) => Ok(reply),
        Ok(_) => bail!("unexpected reply from the namespace"),
        Err(error) => match error.downcast_ref().and_then(CallError::status) {
            Some(Status::NamespaceBehind) => {
                bail!(
                    "the namespace was rolled back, and makes no backup until it has resumed: see `brickyard status`"
                )
            }
            _ => Err(error),
        },
    }
}
