//! Quotas as extended attributes. They are never listed, so that no tool copies them.
//!
//! | attribute | of | |
//! |---|---|---|
//! | `user.brickyard.usage` | a directory | the usage of its whole tree: one JSON object |
//! | `user.brickyard.quota` | a directory | its limits; root sets them |
//! | `user.brickyard.quota.user` | anything | the calling user's usage and limits |
//! | `user.brickyard.quota.user.UID` | anything | the same for another user; root reads and sets it |
//! | `user.brickyard.quota.user.each` | anything | the default for users without limits of their own; root sets it |
//! | `user.brickyard.quota.separate.N` | a directory | puts it into the [`SeparateQuota`] N, with these limits for each user; root sets it |
//! | `user.brickyard.quota.list`, `.list.N` | anything | for root: all quotas, one a line, from the Nth on |
//!
//! Limits are set in the format in which they are read, or as `bytes=N files=N`. An omitted resource is unlimited, and
//! `none` removes all limits.

use bytes::Bytes;
use wire::id::Ino;
use wire::meta::{Limits, Quota, QuotaOf, SeparateQuota};
use wire::status::FsError;
use wire::version::Added;

use crate::client::Client;
use crate::error::Error;
use crate::mount::json::{Object, fitting};

const USAGE: &[u8] = b"user.brickyard.usage";
const QUOTA: &[u8] = b"user.brickyard.quota";
const USER: &[u8] = b"user.brickyard.quota.user";
const SEPARATE: &[u8] = b"user.brickyard.quota.separate.";
const LIST: &[u8] = b"user.brickyard.quota.list";

/// Whether an attribute is one of this module's.
pub(in crate::mount) fn is_one(attribute: &[u8]) -> bool {
    attribute == USAGE || attribute.starts_with(QUOTA)
}

/// The quota attribute that a request names.
#[derive(Debug, PartialEq, Eq)]
enum QuotaAttribute {
    Usage,
    Limits,
    User(QuotaOf),
    Separate(u8),
    List(usize),
}

fn asked(attribute: &[u8], uid: u32) -> Option<QuotaAttribute> {
    let number = |rest: &[u8]| {
        let digits = !rest.is_empty() && rest.iter().all(u8::is_ascii_digit);
        std::str::from_utf8(rest).ok().filter(|_| digits)?.parse::<u32>().ok()
    };
    if let Some(rest) = attribute.strip_prefix(USER) {
        return match rest {
            b"" => Some(QuotaAttribute::User(QuotaOf::User(uid))),
            b".each" => Some(QuotaAttribute::User(QuotaOf::EachUser)),
            _ => Some(QuotaAttribute::User(QuotaOf::User(number(rest.strip_prefix(b".")?)?))),
        };
    }
    if let Some(rest) = attribute.strip_prefix(SEPARATE) {
        return number(rest)?.try_into().ok().map(QuotaAttribute::Separate);
    }
    if let Some(rest) = attribute.strip_prefix(LIST) {
        return Some(QuotaAttribute::List(if rest.is_empty() {
            0
        } else {
            number(rest.strip_prefix(b".")?)? as usize
        }));
    }
    match attribute {
        USAGE => Some(QuotaAttribute::Usage),
        QUOTA => Some(QuotaAttribute::Limits),
        _ => None,
    }
}

/// Reads an attribute on behalf of a user.
pub(in crate::mount) async fn get(
    client: &Client,
    ino: Ino,
    attribute: &[u8],
    uid: u32,
) -> Result<Bytes, Error> {
    let text = match asked(attribute, uid).ok_or(FsError::NoAttribute)? {
        QuotaAttribute::Usage => {
            line(&Quota { limits: Limits::NONE, ..of_dir(client, ino).await? }, Shown::Usage)
        }
        QuotaAttribute::Limits => line(&of_dir(client, ino).await?, Shown::Limits),
        QuotaAttribute::User(of) if uid == 0 || of == QuotaOf::User(uid) || of == QuotaOf::EachUser => {
            line(&client.quota(of).await?, Shown::Both)
        }
        QuotaAttribute::List(after) if uid == 0 => lines(&client.quotas().await?, after),
        QuotaAttribute::User(_) | QuotaAttribute::List(_) => return Err(FsError::NotPermitted.into()),
        QuotaAttribute::Separate(_) => return Err(FsError::NoAttribute.into()),
    };
    Ok(text.into())
}

/// The quota of a directory. A file has no such attribute.
async fn of_dir(client: &Client, ino: Ino) -> Result<Quota, Error> {
    match client.quota(QuotaOf::Dir(ino)).await {
        Err(Error::Fs(FsError::NotDirectory | FsError::NotFound)) => Err(FsError::NoAttribute.into()),
        quota => quota,
    }
}

/// Sets an attribute on behalf of a user.
pub(in crate::mount) async fn set(
    client: &Client,
    ino: Ino,
    attribute: &[u8],
    value: &[u8],
    uid: u32,
) -> Result<(), Error> {
    let of = match asked(attribute, uid).ok_or(FsError::NotPermitted)? {
        QuotaAttribute::Limits => QuotaOf::Dir(ino),
        QuotaAttribute::User(of) => of,
        QuotaAttribute::Separate(number) => QuotaOf::Separate(Added(SeparateQuota { dir: ino, number })),
        QuotaAttribute::Usage | QuotaAttribute::List(_) => return Err(FsError::NotPermitted.into()),
    };
    if uid != 0 {
        return Err(FsError::NotPermitted.into());
    }
    client.set_quota(of, limits(value).ok_or(FsError::Invalid)?).await
}

/// `bytes=N files=N` or `none`.
fn limits(value: &[u8]) -> Option<Limits> {
    let text = std::str::from_utf8(value).ok()?.trim_end_matches(['\n', '\0']);
    let mut limits = Limits::NONE;
    if text == "none" {
        return Some(limits);
    }
    let mut named = 0;
    for part in text.split_ascii_whitespace() {
        let (name, number) = part.split_once('=')?;
        let digits = !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit());
        let number = match number {
            "none" => None,
            _ => Some(number.parse().ok().filter(|_| digits)?),
        };
        match name {
            "bytes" => limits.bytes = number,
            "files" => limits.files = number,
            _ => return None,
        }
        named += 1;
    }
    (named > 0).then_some(limits)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Shown {
    Usage,
    Limits,
    Both,
}

fn with_figures(object: Object, quota: &Quota, shown: Shown) -> Object {
    let Quota { usage, limits, .. } = quota;
    let with_usage = |object: Object| {
        object.with("bytes", usage.bytes).with("files", usage.files).with("directories", usage.dirs)
    };
    match shown {
        Shown::Usage => with_usage(object),
        Shown::Limits => object.with("bytes", limits.bytes).with("files", limits.files),
        Shown::Both => with_usage(object).with("most_bytes", limits.bytes).with("most_files", limits.files),
    }
}

fn line(quota: &Quota, shown: Shown) -> String {
    with_figures(Object::default(), quota, shown).line()
}

/// One line per quota, as many as fit into an attribute.
fn lines(quotas: &[Quota], after: usize) -> String {
    fitting(quotas.iter().skip(after).map(|quota| {
        let mut owner = match quota.of {
            QuotaOf::Dir(ino) => Object::default().with("directory", ino.0),
            QuotaOf::User(uid) => Object::default().with("uid", uid),
            QuotaOf::EachUser => Object::default().with("each_user", true),
            QuotaOf::Separate(quota) => Object::default().with("separate", quota.0.number),
        };
        if let Some(path) = &quota.path {
            owner = owner.with_name("path", if path.is_empty() { b"/" } else { path });
        }
        with_figures(owner, quota, Shown::Both)
    }))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::meta::{MAX_XATTR_VALUE_BYTES, Usage};

    use super::*;

    const GIB: u64 = 1 << 30;

    /// The formats that programs read and write.
    #[test]
    fn values_are_golden() {
        let usage = Usage { bytes: 4096, files: 3, dirs: 1 };
        let limits = Limits { bytes: Some(GIB), files: None };
        let dir = Quota { of: QuotaOf::Dir(Ino(7)), path: Some("/a\"b".into()), usage, limits };
        let user = Quota { of: QuotaOf::User(1000), path: None, limits: Limits::NONE, ..dir.clone() };
        let each = Quota { of: QuotaOf::EachUser, usage: Usage::default(), ..user.clone() };
        assert_eq!(line(&dir, Shown::Usage), "{\"bytes\":4096,\"files\":3,\"directories\":1}\n");
        assert_eq!(line(&dir, Shown::Limits), "{\"bytes\":1073741824,\"files\":null}\n");
        let expected = r#"{"directory":7,"path":"/a\"b","bytes":4096,"files":3,"directories":1,"most_bytes":1073741824,"most_files":null}
{"uid":1000,"bytes":4096,"files":3,"directories":1,"most_bytes":null,"most_files":null}
{"each_user":true,"bytes":0,"files":0,"directories":0,"most_bytes":null,"most_files":null}
"#;
        assert_eq!(lines(&[dir, user, each], 0), expected);
    }

    /// A list of any length can be read in pages.
    #[test]
    fn long_lists_go_on() {
        let quota =
            |n| Quota { of: QuotaOf::User(n), path: None, usage: Usage::default(), limits: Limits::NONE };
        let quotas: Vec<_> = (0..3000).map(quota).collect();
        let (mut told, mut parts) = (0, 0);
        loop {
            let text = lines(&quotas, told);
            assert!(text.len() <= MAX_XATTR_VALUE_BYTES);
            parts += 1;
            let last = text.lines().last().unwrap();
            if !last.contains("more") {
                told += text.lines().count();
                break;
            }
            told += text.lines().count() - 1;
            assert_eq!(last, format!("{{\"more\":{}}}", quotas.len() - told));
        }
        assert_eq!((told, parts > 2), (3000, true));
    }

    /// Limits are parsed strictly.
    #[test]
    fn limits_are_understood() {
        let some = |bytes, files| Some(Limits { bytes, files });
        assert_eq!(limits(b"bytes=5 files=7\n"), some(Some(5), Some(7)));
        assert_eq!(limits(b"files=7"), some(None, Some(7)));
        assert_eq!(limits(b"bytes=none files=7"), some(None, Some(7)));
        assert_eq!(limits(b"none"), some(None, None));
        for nonsense in [
            &b""[..],
            b" ",
            b"5",
            b"bytes",
            b"bytes=",
            b"bytes=-1",
            b"bytes=+1",
            b"bytes=5G",
            b"x=1",
            b"\xff",
        ] {
            assert_eq!(limits(nonsense), None, "{nonsense:?}");
        }
    }

    /// Names of attributes, for user 5.
    #[test]
    fn names_are_understood() {
        let of = |name: &str| asked(format!("user.brickyard.{name}").as_bytes(), 5);
        assert_eq!(of("usage"), Some(QuotaAttribute::Usage));
        assert_eq!(of("quota"), Some(QuotaAttribute::Limits));
        assert_eq!(of("quota.user"), Some(QuotaAttribute::User(QuotaOf::User(5))));
        assert_eq!(of("quota.user.7"), Some(QuotaAttribute::User(QuotaOf::User(7))));
        assert_eq!(of("quota.user.each"), Some(QuotaAttribute::User(QuotaOf::EachUser)));
        assert_eq!(of("quota.list.9"), Some(QuotaAttribute::List(9)));
        for none in ["quotas", "quota.user.", "quota.user.x", "quota.user7", "quota.list.-1", "usages"] {
            assert_eq!(of(none), None, "{none}");
        }
    }
}
