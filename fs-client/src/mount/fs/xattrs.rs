//! Requests about extended attributes: stored ones, and the virtual ones for locks, quotas and the trash.

use std::sync::LazyLock;

use bytes::Bytes;
use rustix::fs::XattrFlags;
use rustix::io::Errno;
use wire::id::Ino;
use wire::meta::load::JOB_TOTALS_XATTR;
use wire::meta::{ACL_ACCESS, ACL_DEFAULT, XattrMode};
use wire::status::FsError;

use super::Adapter;
use super::snapshots::hides_privileges;
use crate::client::CAPABILITIES;
use crate::error::Error;
use crate::mount::attributes::{jobs, locks, quotas, rollbacks, settings, trash, version};
use crate::mount::convert::answer_xattr;
use crate::mount::kernel::Reply;
use crate::mount::load::task_to_sync;
use crate::mount::lookups::Caller;

/// Reading this attribute flushes the whole mount. It stands in for `syncfs`, which the kernel does not pass on.
pub const SYNC_XATTR: &str = "trusted.brickyard.sync";
/// [`SYNC_XATTR`] for every user.
const USERS_SYNC_XATTR: &[u8] = b"system.brickyard.sync";
/// The ID of the mount's cluster. The kernel checks no permission for `system.*`, so the answer needs no server.
const CLUSTER_XATTR: &[u8] = b"system.brickyard.cluster";

/// Whether a name is a system attribute that Brickyard does not support.
fn is_foreign(name: &[u8]) -> bool {
    name.starts_with(b"system.") && !is_acl(name)
}

fn is_acl(name: &[u8]) -> bool {
    name == ACL_ACCESS || name == ACL_DEFAULT
}

/// Whether an attribute is the label of SELinux, and the kernel runs without SELinux.
fn is_unused_label(name: &[u8]) -> bool {
    static IS_DISABLED: LazyLock<bool> = LazyLock::new(|| {
        std::fs::read_to_string("/proc/filesystems").is_ok_and(|types| !types.contains("selinuxfs"))
    });
    name == b"security.selinux" && *IS_DISABLED
}

/// Whether `setxattr` has both the create flag and the replace flag.
pub(super) fn is_neither(flags: u32) -> bool {
    XattrFlags::from_bits_retain(flags).contains(XattrFlags::CREATE | XattrFlags::REPLACE)
}

impl Adapter {
    pub(super) fn setxattr(
        &self,
        (ino, caller): (Ino, Caller),
        attribute: &[u8],
        value: &[u8],
        (flags, drops_group_id): (u32, bool),
        reply: Reply,
    ) {
        if is_foreign(attribute) {
            return reply.error(Errno::OPNOTSUPP);
        }
        if locks::is_own(attribute) {
            let (attribute, value, uid) = (attribute.to_vec(), value.to_vec(), caller.uid);
            return self.spawn_nothing(reply, |client| async move {
                if quotas::is_one(&attribute) {
                    return quotas::set(&client, ino, &attribute, &value, uid).await;
                }
                locks::set(&client, ino, &attribute, &value, uid).await
            });
        }
        let flags = XattrFlags::from_bits_retain(flags);
        let mode = if flags.contains(XattrFlags::CREATE) {
            XattrMode::Create
        } else if flags.contains(XattrFlags::REPLACE) {
            XattrMode::Replace
        } else {
            XattrMode::Any
        };
        let attribute = Bytes::copy_from_slice(attribute);
        let (value, recheck) = (Bytes::copy_from_slice(value), self.recheck(caller, ino));
        self.spawn_nothing(reply, move |client| async move {
            recheck.change_xattr(&client, &attribute, Some((&value, mode)), drops_group_id).await
        });
    }

    /// Handles `setxattr` with both the create flag and the replace flag. It changes nothing and reports the condition
    /// that failed, as other filesystems do.
    pub(super) fn set_neither(&self, (ino, uid, thread): (Ino, u32, u32), attribute: &[u8], reply: Reply) {
        if is_foreign(attribute) {
            return reply.error(Errno::OPNOTSUPP);
        }
        let attribute = attribute.to_vec();
        self.spawn_nothing(reply, |client| async move {
            let found = if trash::is_own(&attribute) {
                trash::get(&client, ino, &attribute, uid).await
            } else if quotas::is_one(&attribute) {
                quotas::get(&client, ino, &attribute, uid).await
            } else if locks::is_own(&attribute) {
                locks::get(&client, ino, &attribute, thread).await
            } else {
                client.getxattr(ino, Bytes::from(attribute)).await
            };
            found.and(Err(Error::Fs(FsError::Exists)))
        });
    }

    pub(super) fn getxattr(
        &self,
        (ino, uid, thread): (Ino, u32, u32),
        attribute: &[u8],
        size: u32,
        reply: Reply,
    ) {
        if attribute == CLUSTER_XATTR {
            return answer_xattr(reply, size, Ok(self.client.map().cluster.to_string().into()));
        }
        if attribute.starts_with(JOB_TOTALS_XATTR.as_bytes()) {
            return answer_xattr(reply, size, self.load.read_attribute(attribute, uid));
        }
        if attribute == SYNC_XATTR.as_bytes() || attribute == USERS_SYNC_XATTR {
            return self.spawn(reply, |client, reply| async move {
                answer_xattr(reply, size, client.sync_mount(uid).await.map(|()| Bytes::new()));
            });
        }
        if let Some(task) = task_to_sync(attribute) {
            let load = self.load.clone();
            return self.spawn(reply, |client, reply| async move {
                match load.sync(&client, task).await {
                    Err(Error::Deadline { .. }) => reply.error(Errno::AGAIN),
                    outcome => answer_xattr(reply, size, outcome),
                }
            });
        }
        if let Some(question) = jobs::Question::of(attribute) {
            return self.spawn(reply, |client, reply| async move {
                answer_xattr(reply, size, Box::pin(question.answer(&client, ino, uid)).await);
            });
        }
        if is_foreign(attribute) {
            return reply.error(Errno::OPNOTSUPP);
        }
        if attribute == rollbacks::NAME {
            return answer_xattr(reply, size, Ok(rollbacks::get(&self.client)));
        }
        if attribute == version::NAME {
            return answer_xattr(reply, size, Ok(version::get(&self.client)));
        }
        if let Some(number) = attribute.strip_prefix(settings::PREFIX) {
            let number = number.to_vec();
            return self.spawn(reply, |client, reply| async move {
                answer_xattr(reply, size, settings::get(&client, &number, uid).await);
            });
        }
        if locks::is_own(attribute) {
            let attribute = attribute.to_vec();
            return self.spawn(reply, |client, reply| async move {
                let value = match quotas::is_one(&attribute) {
                    true => quotas::get(&client, ino, &attribute, uid).await,
                    false => locks::get(&client, ino, &attribute, thread).await,
                };
                answer_xattr(reply, size, value);
            });
        }
        // The kernel requests this before each write and truncation, so they can wait here for an update of its cache.
        let precedes_change = attribute == CAPABILITIES;
        let cached = precedes_change.then(|| self.pages.get(ino)).flatten();
        let updating = cached.inspect(|file| file.begin_change(thread)).filter(|file| file.is_updating());
        let known = self.client.known_xattr(ino, attribute).or_else(|| {
            let is_absent = (precedes_change || is_acl(attribute)) && self.client.has_no_xattrs(ino);
            is_absent.then(|| Err(FsError::NoAttribute.into()))
        });
        // After this error, `ls -l` stops asking for the label of each file.
        let is_unused = is_unused_label(attribute);
        let answer = move |reply: Reply, value: Result<Bytes, Error>| match value {
            Err(Error::Fs(FsError::NoAttribute)) if is_unused => reply.error(Errno::OPNOTSUPP),
            value => answer_xattr(reply, size, value),
        };
        let known = match known {
            Some(known) if updating.is_none() => return answer(reply, known),
            known => known,
        };
        let attribute = Bytes::copy_from_slice(attribute);
        self.spawn(reply, |client, reply| async move {
            let value = match known {
                Some(known) => known,
                None => client.getxattr(ino, attribute).await,
            };
            if let Some(file) = updating {
                file.until_updated().await;
            }
            answer(reply, value);
        });
    }

    pub(super) fn listxattr(&self, (ino, uid): (Ino, u32), size: u32, reply: Reply) {
        self.spawn(reply, |client, reply| async move {
            let is_hidden = |name: &[u8]| match name {
                CAPABILITIES => hides_privileges(&client, ino),
                // The kernel lets only root read these, but leaves it to the filesystem to hide them from listings.
                name => uid != 0 && name.starts_with(b"trusted."),
            };
            let names = client.listxattr(ino).await.map(|names| {
                let mut list = Vec::new();
                for one in names.into_iter().filter(|name| !is_hidden(name)) {
                    list.extend_from_slice(&one);
                    list.push(0);
                }
                Bytes::from(list)
            });
            answer_xattr(reply, size, names);
        });
    }

    pub(super) fn removexattr(&self, (ino, caller): (Ino, Caller), attribute: &[u8], reply: Reply) {
        if is_foreign(attribute) {
            return reply.error(Errno::OPNOTSUPP);
        }
        let (attribute, recheck) = (Bytes::copy_from_slice(attribute), self.recheck(caller, ino));
        self.spawn_nothing(reply, |client| async move {
            recheck.change_xattr(&client, &attribute, None, false).await
        });
    }

    pub(super) fn set_trash(
        &self,
        (ino, uid): (Ino, u32),
        attribute: &[u8],
        value: Option<&[u8]>,
        reply: Reply,
    ) {
        let (attribute, value) = (attribute.to_vec(), value.map(<[u8]>::to_vec));
        self.spawn_nothing(reply, |client| async move {
            trash::set(&client, ino, &attribute, value.as_deref(), uid).await
        });
    }

    pub(super) fn get_trash(&self, (ino, uid): (Ino, u32), attribute: &[u8], size: u32, reply: Reply) {
        let attribute = attribute.to_vec();
        self.spawn(reply, |client, reply| async move {
            answer_xattr(reply, size, trash::get(&client, ino, &attribute, uid).await);
        });
    }
}
