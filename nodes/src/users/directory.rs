//! Whether a machine gets its users from a directory service.
//!
//! Packages add their source to `nsswitch.conf` when they are installed. So a source counts only if its own
//! configuration names a directory. `a_source_counts_only_if_it_is_configured`

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::records;

/// The sources in `nsswitch.conf` that can mean a directory service.
const SOURCES: [&str; 4] = ["sss", "ldap", "winbind", "nis"];
/// The files of `nslcd`, and those of the older `nss_ldap`.
const LDAP_FILES: [&str; 4] = ["nslcd.conf", "libnss-ldap.conf", "nss_ldap.conf", "ldap.conf"];

/// Whether a file has a wanted line `KEY = VALUE`, or `KEY VALUE` with a blank as the separator. `is_wanted` gets both
/// in lower case and without blanks. A file that only root may read counts as having one.
fn has_setting(paths: &[PathBuf], separator: char, is_wanted: fn(&str, &str) -> bool) -> Result<bool> {
    let squeezed = |text: &str| text.split_whitespace().collect::<String>();
    for path in paths {
        let bytes = match records::optional(std::fs::read(path)) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(true),
            other => other.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let text = String::from_utf8_lossy(&bytes.unwrap_or_default()).to_lowercase().replace('\t', " ");
        // The key of a comment begins with `#` or `;`, so it is never wanted.
        let mut settings = text.lines().filter_map(|line| line.trim().split_once(separator));
        if settings.any(|(key, value)| is_wanted(&squeezed(key), &squeezed(value))) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn sssd_files(etc: &Path) -> Result<Vec<PathBuf>> {
    let dir = etc.join("sssd/conf.d");
    let names = if dir.is_dir() { records::names(&dir)? } else { Vec::new() };
    let snippets = names.iter().filter(|name| name.ends_with(".conf")).map(|name| dir.join(name));
    Ok(snippets.chain([etc.join("sssd/sssd.conf")]).collect())
}

fn is_configured(source: &str, etc: &Path) -> Result<bool> {
    match source {
        "sss" => has_setting(&sssd_files(etc)?, '=', |key, value| key == "id_provider" && value != "files"),
        "ldap" => {
            has_setting(&LDAP_FILES.map(|name| etc.join(name)), ' ', |key, _| matches!(key, "uri" | "host"))
        }
        "winbind" => has_setting(&[etc.join("samba/smb.conf")], '=', |key, value| match key {
            "security" => matches!(value, "ads" | "domain"),
            "serverrole" => value != "auto" && !value.starts_with("standalone"),
            // The settings are elsewhere.
            _ => matches!(key, "include" | "configbackend"),
        }),
        // NIS can find its server by broadcast, without a file.
        _ => Ok(true),
    }
}

/// The directory service that a machine gets its users from.
pub(crate) fn service(sysroot: &Path) -> Result<Option<&'static str>> {
    let etc = sysroot.join("etc");
    let text = records::text(&etc.join("nsswitch.conf"))?;
    let line = text.lines().find_map(|line| line.trim_start().strip_prefix("passwd:")).unwrap_or_default();
    let listed: Vec<_> = line.split('#').next().unwrap_or_default().split_whitespace().collect();
    for source in SOURCES.into_iter().filter(|source| listed.contains(source)) {
        if is_configured(source, &etc)? {
            return Ok(Some(source));
        }
    }
    Ok(None)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_source_counts_only_if_it_is_configured() {
        for (sources, file, text, expected) in [
            ("files sss ldap winbind", "hosts", "", None),
            ("files # sss", "sssd/sssd.conf", "[domain/a]\nid_provider = ldap", None),
            ("files sss", "sssd/sssd.conf", "[domain/a]\nid_provider = ldap", Some("sss")),
            ("sss files", "sssd/conf.d/a.conf", "[domain/a]\r\nid_provider=ad\r\n", Some("sss")),
            ("sss files", "sssd/sssd.conf", "[domain/a]\n; id_provider = ad\nid_provider = files", None),
            ("files sss ldap", "nslcd.conf", "uid nslcd\nuri\tldap://a/?x=y", Some("ldap")),
            ("files ldap", "nslcd.conf", "#uri ldap://a/", None),
            (
                "files winbind",
                "samba/smb.conf",
                "[global]\n   server role = standalone server\n;   include = x",
                None,
            ),
            ("files winbind", "samba/smb.conf", "[global]\n   security = ADS", Some("winbind")),
            ("files nis", "hosts", "", Some("nis")),
        ] {
            let root = tempfile::tempdir().unwrap();
            let etc = root.path().join("etc");
            std::fs::create_dir_all(etc.join(file).parent().unwrap()).unwrap();
            std::fs::write(etc.join(file), text).unwrap();
            std::fs::write(etc.join("nsswitch.conf"), format!("#passwd: nis\npasswd:\t{sources}\n")).unwrap();
            assert_eq!(service(root.path()).unwrap(), expected, "{sources}: {text}");
        }
    }
}
