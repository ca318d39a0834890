//! `brickyard quota`: the usage and limits of directories and users. It uses the mount's extended attributes, as any
//! program can (`docs/user/quotas.md`).

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::{ArgGroup, Args, Subcommand};
use files::units;
use rustix::fs::{XattrFlags, getxattr, setxattr};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_json::json;
use wire::meta::MAX_XATTR_VALUE_BYTES;

use crate::term::show::{self, Table};

/// The subcommands of `brickyard quota`.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Show the usage and limits of a directory tree, and your own
    Show(ShowOptions),
    /// Set the limits of a directory tree or a user (root only)
    ///
    /// Existing data stays. A write beyond a limit fails with "Disk quota exceeded" (EDQUOT), at the latest a second
    /// after the limit is reached. A directory's limit applies to all users, including root, and `df DIR` shows it. A
    /// user's limit applies to all files that the user owns. Root has no user limit.
    Set(SetOptions),
    /// List all directories with limits, and the usage of every user (root only)
    List(ListOptions),
}

/// Options of `brickyard quota show`.
#[derive(Debug, Clone, Args)]
pub struct ShowOptions {
    /// A directory on a mount
    #[arg(value_name = "DIR", default_value = ".")]
    pub dir: PathBuf,
    /// Show this user's usage (root only)
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Print one JSON object instead of text
    #[arg(long)]
    pub json: bool,
}

/// Options of `brickyard quota list`.
#[derive(Debug, Clone, Args)]
pub struct ListOptions {
    /// A directory on a mount
    #[arg(value_name = "DIR", default_value = ".")]
    pub dir: PathBuf,
    /// Print one JSON object instead of text
    #[arg(long)]
    pub json: bool,
}

/// Options of `brickyard quota set`.
#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("what").required(true).multiple(true).args(["size", "files"])))]
pub struct SetOptions {
    /// The directory, on a mount; with --user or --each-user, any directory on the mount
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// Limit on the bytes of one replica, such as 500M, 1.5G or 2T (units of 1024), or none
    #[arg(long, value_name = "SIZE", value_parser = size_limit, allow_hyphen_values = true)]
    pub size: Option<Limit>,
    /// Limit on the number of files and directories, or none
    #[arg(long, value_name = "N", value_parser = number_limit)]
    pub files: Option<Limit>,
    /// Set the limits of this user, by name or number
    #[arg(long, value_name = "NAME", conflicts_with = "each_user")]
    pub user: Option<String>,
    /// Set the default limits for users who have none of their own
    #[arg(long)]
    pub each_user: bool,
}

/// A limit, or none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit(pub(crate) Option<u64>);

/// Parses a size or `none`.
pub fn size_limit(text: &str) -> Result<Limit, String> {
    if text == "none" { Ok(Limit(None)) } else { units::parse_size(text).map(|bytes| Limit(Some(bytes))) }
}

fn number_limit(text: &str) -> Result<Limit, String> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    match text {
        "none" => Ok(Limit(None)),
        _ => match text.parse().ok().filter(|_| digits) {
            Some(number) => Ok(Limit(Some(number))),
            None => Err(format!("{text:?} is not a number of files: give one such as 100000, or none")),
        },
    }
}

/// A quota as the mount reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Quota {
    #[serde(skip_serializing_if = "Option::is_none")]
    path: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    uid: Option<u32>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    each_user: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    bytes: u64,
    files: u64,
    directories: u64,
    #[serde(default)]
    most_bytes: Option<u64>,
    #[serde(default)]
    most_files: Option<u64>,
}

/// Limits as the mount reports them.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
struct Limits {
    bytes: Option<u64>,
    files: Option<u64>,
}

/// The last line of a page that is followed by more entries.
#[derive(Deserialize)]
struct More {
    more: u64,
}

/// Runs a subcommand.
///
/// # Errors
/// The directory is not on a Brickyard mount, or the request is rejected.
pub fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Show(options) => show(&options)?,
        Command::Set(options) => set(&options)?,
        Command::List(options) => list(&options)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// The value of an attribute that every directory of a mount has.
fn ask(dir: &Path, name: &str) -> Result<String> {
    let shown = dir.display();
    let mut value = vec![0; MAX_XATTR_VALUE_BYTES];
    let length = match getxattr(dir, format!("user.brickyard.{name}"), &mut value[..]) {
        Ok(length) => length,
        Err(Errno::PERM) => bail!("only root may read that"),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => {
            ensure!(
                dir.metadata().with_context(|| format!("{shown}"))?.is_dir(),
                "{shown} is not a directory: give its parent"
            );
            bail!("{shown} is not on a Brickyard mount, or on one of an older version")
        }
        Err(error) => return Err(error).with_context(|| format!("{shown}")),
    };
    value.truncate(length);
    String::from_utf8(value).context("the mount's reply is not UTF-8")
}

fn read<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T> {
    serde_json::from_str(text).context("unexpected reply from the mount")
}

fn show(options: &ShowOptions) -> Result<()> {
    let dir = &options.dir;
    let user = match &options.user {
        Some(name) => ask(dir, &format!("quota.user.{}", number_of(name)?))?,
        None => ask(dir, "quota.user")?,
    };
    let mut user: Quota = read(&user)?;
    user.user = Some(options.user.clone().unwrap_or_else(|| "you".to_owned()));
    let mut tree: Quota = read(&ask(dir, "usage")?)?;
    let limits: Limits = read(&ask(dir, "quota")?)?;
    (tree.most_bytes, tree.most_files) = (limits.bytes, limits.files);
    tree.path = Some(dir.display().to_string());
    if options.json {
        println!("{}", json!({ "directory": tree, "user": user }));
    } else {
        print!("{}", table(&[tree, user]));
    }
    Ok(())
}

fn list(options: &ListOptions) -> Result<()> {
    let mut quotas: Vec<Quota> = Vec::new();
    loop {
        let text = ask(&options.dir, &format!("quota.list.{}", quotas.len()))?;
        let mut has_more = false;
        for line in text.lines() {
            has_more = serde_json::from_str::<More>(line).is_ok_and(|last| last.more > 0);
            if !has_more {
                quotas.push(read(line)?);
            }
        }
        if !has_more {
            break;
        }
    }
    for quota in &mut quotas {
        quota.user = quota.uid.and_then(files::users::name_of);
    }
    if options.json {
        println!("{}", json!({ "quotas": quotas }));
    } else {
        print!("{}", table(&quotas));
    }
    Ok(())
}

fn set(options: &SetOptions) -> Result<()> {
    let dir = &options.dir;
    let name = match &options.user {
        Some(name) => format!("quota.user.{}", number_of(name)?),
        None if options.each_user => "quota.user.each".to_owned(),
        None => "quota".to_owned(),
    };
    // A limit that is not given stays unchanged.
    let known = ask(dir, &name)?;
    let before = match name.as_str() {
        "quota" => read::<Limits>(&known)?,
        _ => {
            let known: Quota = read(&known)?;
            Limits { bytes: known.most_bytes, files: known.most_files }
        }
    };
    let bytes = options.size.map_or(before.bytes, |limit| limit.0);
    let files = options.files.map_or(before.files, |limit| limit.0);
    let text = |limit: Option<u64>| limit.map_or("none".to_owned(), |limit| limit.to_string());
    let value = format!("bytes={} files={}", text(bytes), text(files));
    match setxattr(dir, format!("user.brickyard.{name}"), value.as_bytes(), XattrFlags::empty()) {
        Ok(()) => Ok(()),
        Err(Errno::PERM) => bail!("only root may set limits"),
        Err(Errno::INVAL) => bail!("root cannot have limits, because it must be able to free space"),
        Err(error) => Err(error).with_context(|| format!("{}", dir.display())),
    }
}

fn table(quotas: &[Quota]) -> Table {
    let mut table = Table::new(&["of", ">used", ">of", ">files and directories", ">of"]);
    for quota in quotas {
        let whose = match (&quota.path, &quota.user, quota.uid) {
            (Some(path), ..) => show::path(path.as_bytes()),
            (None, Some(user), _) => user.clone(),
            (None, None, Some(uid)) => format!("user {uid}"),
            (None, None, None) if quota.each_user => "each user".to_owned(),
            (None, None, None) => "a directory".to_owned(),
        };
        let limit = |limit: Option<u64>, show: fn(u64) -> String| limit.map_or("-".to_owned(), show);
        table.row([
            whose,
            units::size(quota.bytes),
            limit(quota.most_bytes, units::size),
            (quota.files + quota.directories).to_string(),
            limit(quota.most_files, |files| files.to_string()),
        ]);
    }
    table
}

/// The UID for a local user name or a number.
fn number_of(name: &str) -> Result<u32> {
    let number = name.parse().ok().or_else(|| files::users::number_of(name));
    number.with_context(|| format!("there is no user {name} on this host"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_names_the_owner_of_each_quota() {
        let quotas: Vec<Quota> = [
            r#"{"directory":7,"path":"/home","bytes":1536,"files":3,"directories":1,"most_bytes":2048,"most_files":null}"#,
            r#"{"uid":1000,"bytes":0,"files":3,"directories":0,"most_bytes":null,"most_files":9}"#,
            r#"{"each_user":true,"bytes":0,"files":0,"directories":0,"most_bytes":null,"most_files":null}"#,
        ]
        .iter()
        .filter_map(|line| read(line).ok())
        .collect();
        let expected = "of            used       of  files and directories  of\n\
                        /home      1.5 KiB  2.0 KiB                      4   -\n\
                        user 1000      0 B        -                      3   9\n\
                        each user      0 B        -                      0   -\n";
        assert_eq!(table(&quotas).to_string(), expected);
    }

    #[test]
    fn limits_are_checked() {
        assert_eq!((size_limit("2K"), size_limit("none")), (Ok(Limit(Some(2048))), Ok(Limit(None))));
        assert_eq!((number_limit("7"), number_limit("none")), (Ok(Limit(Some(7))), Ok(Limit(None))));
        for wrong in ["", "x", "-1", "+1", "1K"] {
            assert!(number_limit(wrong).is_err_and(|error| error.contains("such as")), "{wrong}");
        }
    }
}
