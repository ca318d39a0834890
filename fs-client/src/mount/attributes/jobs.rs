//! The virtual extended attributes about jobs. Every user can read them.
//!
//! | attribute | value |
//! |---|---|
//! | `user.brickyard.job` | the job that has created the file, as `JOB.TASK` |
//! | `system.brickyard.files.JOB`, and with `.TASK` | the number of files that it has created below the directory, a space, and their bytes |
//! | `system.brickyard.unchanged`, and with `.INODE` for each exception | the name of the caller's [snapshot that can be shared](Unchanged) |

use bytes::Bytes;
use wire::id::Ino;
use wire::meta::volume::{Unchanged, VolumeReply, VolumeRequest};
use wire::meta::{JOB_XATTR, JobFilesRequest};
use wire::status::FsError;
use wire::version::Added;

use crate::client::Client;
use crate::error::Error;

/// What an attribute asks for.
pub(in crate::mount) enum Question {
    Creator,
    Files { job: u64, task: Option<u64> },
    Unchanged { except: Vec<Ino> },
}

impl Question {
    /// `None` for any other attribute.
    pub(in crate::mount) fn of(attribute: &[u8]) -> Option<Question> {
        if attribute == JOB_XATTR {
            return Some(Question::Creator);
        }
        let mut words = str::from_utf8(attribute.strip_prefix(b"system.brickyard.")?).ok()?.split('.');
        let name = words.next()?;
        let numbers: Vec<u64> = words.map(|word| word.parse().ok()).collect::<Option<_>>()?;
        match (name, &numbers[..]) {
            ("files", [job]) => Some(Question::Files { job: *job, task: None }),
            ("files", [job, task]) => Some(Question::Files { job: *job, task: Some(*task) }),
            ("unchanged", _) => Some(Question::Unchanged { except: numbers.into_iter().map(Ino).collect() }),
            _ => None,
        }
    }

    /// The attribute's value for a user.
    pub(in crate::mount) async fn answer(self, client: &Client, ino: Ino, uid: u32) -> Result<Bytes, Error> {
        match self {
            Question::Creator => client.creator_of(ino).await,
            Question::Files { job, task } => totals(client, ino, job, task).await,
            Question::Unchanged { except } => {
                let request = VolumeRequest::Unchanged(Added(Unchanged { uid, dir: ino, except }));
                match client.volume_request(request).await? {
                    VolumeReply::Snapshot(info) => Ok(Bytes::copy_from_slice(info.name.as_bytes())),
                    _ => Err(FsError::NoAttribute.into()),
                }
            }
        }
    }
}

async fn totals(client: &Client, top: Ino, job: u64, task: Option<u64>) -> Result<Bytes, Error> {
    let mut count = 0_u64;
    let mut bytes = 0_u64;
    let mut next = Some(Ino(0));
    while let Some(after) = next {
        let page = client.job_files(JobFilesRequest { job, top, after }).await?;
        for file in page.files.iter().filter(|file| task.is_none_or(|task| task == file.task)) {
            count += 1;
            bytes = bytes.saturating_add(file.size);
        }
        next = page.next;
    }
    Ok(format!("{count} {bytes}").into())
}
