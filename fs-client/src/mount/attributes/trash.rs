//! The attributes for the rules of the trash.
//!
//! | attribute of a directory | |
//! |---|---|
//! | `user.brickyard.trash` | the rule for files that lose their last link in or below it: `30d`, `30d min-age 5m`, `30d free-early`, `off`. Without one it inherits the parent's. Root sets it. |
//! | `user.brickyard.trash.all` | for root: all directories that have a rule, one JSON object a line |

use bytes::Bytes;
use wire::id::Ino;
use wire::meta::{TrashRule, TrashSetting};
use wire::status::FsError;

use crate::client::Client;
use crate::error::Error;
use crate::mount::json::{Object, fitting};

const RULE: &[u8] = b"user.brickyard.trash";
const ALL: &[u8] = b"user.brickyard.trash.all";

/// Whether an attribute is one of this module's.
pub(in crate::mount) fn is_own(attribute: &[u8]) -> bool {
    attribute == RULE || attribute == ALL
}

/// Reads an attribute on behalf of a user.
pub(in crate::mount) async fn get(
    client: &Client,
    ino: Ino,
    attribute: &[u8],
    uid: u32,
) -> Result<Bytes, Error> {
    if attribute == ALL {
        // The paths reveal names that other users may not read.
        return if uid == 0 {
            Ok(lines(&client.trashes(None).await?).into())
        } else {
            Err(FsError::NotPermitted.into())
        };
    }
    let said = client.trashes(Some(ino)).await?;
    let said = said.first().ok_or(FsError::NoAttribute)?;
    Ok(said.rule.to_string().into())
}

/// Sets an attribute on behalf of a user. `None` removes it.
pub(in crate::mount) async fn set(
    client: &Client,
    ino: Ino,
    attribute: &[u8],
    value: Option<&[u8]>,
    uid: u32,
) -> Result<(), Error> {
    if attribute != RULE || uid != 0 {
        return Err(FsError::NotPermitted.into());
    }
    let rule = match value {
        None => TrashRule::AsAbove,
        Some(value) => rule(value).ok_or(FsError::Invalid)?,
    };
    client.set_trash(ino, rule).await
}

fn rule(value: &[u8]) -> Option<TrashRule> {
    std::str::from_utf8(value).ok()?.trim_end_matches(['\n', '\0']).parse().ok()
}

/// One line per directory, as many as fit into an attribute.
fn lines(trashes: &[TrashSetting]) -> String {
    fitting(trashes.iter().map(|TrashSetting { dir, path, rule }| {
        let path: &[u8] = if path.is_empty() { b"/" } else { path };
        Object::default().with("inode", dir.0).with_name("path", path).with("trash", rule.to_string())
    }))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::meta::MAX_XATTR_VALUE_BYTES;

    use super::*;

    /// The format that programs parse.
    #[test]
    fn lines_are_golden() {
        let setting = |dir, path: &'static str, rule: &str| TrashSetting {
            dir: Ino(dir),
            path: path.into(),
            rule: rule.parse().unwrap(),
        };
        let told = [setting(1, "", "30d"), setting(77, "/a\"b", "off")];
        let expected = r#"{"inode":1,"path":"/","trash":"30d"}
{"inode":77,"path":"/a\"b","trash":"off"}
"#;
        assert_eq!(lines(&told), expected);
        let many: Vec<_> = (0..4000).map(|n| setting(n, "/a/directory", "30d")).collect();
        let text = lines(&many);
        assert!(text.len() <= MAX_XATTR_VALUE_BYTES);
        assert_eq!(text.lines().last(), Some(&*format!("{{\"more\":{}}}", 4001 - text.lines().count())));
    }

    /// A trailing line feed does not change a value's meaning.
    #[test]
    fn values_are_rules() {
        assert_eq!((rule(b"off"), rule(b"0\n")), (Some(TrashRule::Free), Some(TrashRule::Free)));
        assert_eq!(
            rule(b"30d\0"),
            Some(TrashRule::Keep { for_s: 30 * 86_400, min_age_s: 60, frees_early: false.into() })
        );
        assert_eq!((rule(b"\xff"), rule(b"soon")), (None, None));
    }
}
