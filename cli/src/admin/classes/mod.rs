//! `brickyard class`: storage classes, and the directories that have them.
//!
//! A path must be on a mount of the credential's cluster, because its inode number would name another file elsewhere.

pub(crate) mod tree;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{ArgGroup, Args, Subcommand};
use files::units;
use health::protection::pool_name;
use serde_json::{Value, json};
use wire::map::ClusterMap;
use wire::meta::{Class, ClassSetting, PoolChange, PoolRejection, PoolReply, PoolRequest};
use wire::version::Since;

use super::bricks::print_result;
use super::pools::{ask, change};
use crate::connect::connection::{self, Admin, ClusterOptions};
use crate::term::show::{self, Table};
use crate::user::volume::shown;

/// The subcommands of `brickyard class`.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Create a class, which names a pool for new data, and optionally one for cold data
    Create(CreateOptions),
    /// Show the classes and their directories
    List(ClusterOptions),
    /// Change the pools, the age or the size of a class; its files are converted in the background
    Change(ChangeOptions),
    /// Remove a class that no directory has
    Remove {
        /// The class
        name: String,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Give a directory and everything below it a class; its files are converted in the background
    Set {
        /// The class
        name: String,
        /// A directory on a mount
        dir: PathBuf,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Give a directory the class of its parent again
    Unset {
        /// A directory on a mount
        dir: PathBuf,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Show the class of a file or tree, the pools that hold it, and what waits for a conversion
    ///
    /// It needs the administrator's credential, as all commands of `class` do.
    Status {
        /// A file or directory on a mount
        #[arg(default_value = ".")]
        path: PathBuf,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
    /// Convert a file or tree to its class now, and wait for that
    ///
    /// The files stay readable and writable. Conversions that have started go on if the command is interrupted. Exit code
    /// 0: every file is where its class wants it; 1: the listed files are not.
    Apply {
        /// A file or directory on a mount
        path: PathBuf,
        /// Treat every file as cold, whatever its age
        #[arg(long)]
        cold: bool,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
}

/// Options of `brickyard class create`.
#[derive(Debug, Clone, Args)]
pub struct CreateOptions {
    /// The name of the new class
    name: String,
    /// The pool for new data, which must have copies
    #[arg(long, value_name = "POOL")]
    pool: String,
    /// The pool for cold data
    #[arg(long, value_name = "POOL", requires = "after")]
    cold: Option<String>,
    /// A file is cold when it has not changed for this long, such as 12h or 30d
    #[arg(long, value_name = "TIME", requires = "cold", value_parser = units::parse_nonzero_seconds)]
    after: Option<Duration>,
    /// Keep files below this size, such as 1M, in the pool for new data at any age
    #[arg(long, value_name = "SIZE", requires = "cold", value_parser = units::parse_size)]
    keep_below: Option<u64>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Options of `brickyard class change`.
#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true).args(["pool", "cold", "after", "keep_below", "no_cold"])))]
pub struct ChangeOptions {
    /// The class
    name: String,
    /// The pool for new data, which must have copies
    #[arg(long, value_name = "POOL")]
    pool: Option<String>,
    /// The pool for cold data
    #[arg(long, value_name = "POOL")]
    cold: Option<String>,
    /// A file is cold when it has not changed for this long, such as 12h or 30d
    #[arg(long, value_name = "TIME", value_parser = units::parse_nonzero_seconds)]
    after: Option<Duration>,
    /// Keep files below this size, such as 1M, in the pool for new data at any age; 0 removes the rule
    #[arg(long, value_name = "SIZE", value_parser = units::parse_size)]
    keep_below: Option<u64>,
    /// Keep cold data in the pool for new data
    #[arg(long, conflicts_with_all = ["cold", "after", "keep_below"])]
    no_cold: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Runs a subcommand.
///
/// # Errors
/// The request is rejected, or the cluster does not answer.
pub fn run(command: Command) -> Result<ExitCode> {
    connection::runtime()?.block_on(async {
        match command {
            Command::Create(CreateOptions { name, pool, cold, after, keep_below, cluster }) => {
                let (admin, cold) = (Admin::of(&cluster)?, cold.zip(after.map(|age| age.as_secs())));
                let keep_below = Since(keep_below.unwrap_or(0));
                change(
                    &admin,
                    PoolChange::PutClass { name: name.clone(), pool, cold, exists: false, keep_below },
                )
                .await?;
                let text =
                    format!("the class {name} is created; `brickyard class set {name} DIR` puts it to use");
                print_result(&cluster, json!({ "created": name }), &text)
            }
            Command::List(cluster) => list(&cluster).await,
            Command::Change(options) => change_class(options).await,
            Command::Remove { name, cluster } => {
                change(&Admin::of(&cluster)?, PoolChange::RemoveClass(name.clone())).await?;
                print_result(&cluster, json!({ "removed": name }), &format!("the class {name} is removed"))
            }
            Command::Set { name, dir, cluster } => set(&cluster, &dir, Some(name)).await,
            Command::Unset { dir, cluster } => set(&cluster, &dir, None).await,
            Command::Status { path, cluster } => tree::status(&cluster, &path).await,
            Command::Apply { path, cold, cluster } => tree::apply(&cluster, &path, cold).await,
        }
    })
}

async fn classes(admin: &Admin) -> Result<(Vec<Class>, Vec<ClassSetting>)> {
    match ask(admin, PoolRequest::Classes).await? {
        PoolReply::Classes { classes, settings } => Ok((classes, settings)),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

/// The size below which a class keeps files in its pool for new data, if it has that rule.
fn kept_size(class: &Class) -> Option<u64> {
    Some(*class.keep_below).filter(|bytes| *bytes > 0)
}

fn as_json(map: &ClusterMap, class: &Class) -> Value {
    json!({
        "name": class.name,
        "pool": pool_name(map, class.pool),
        "cold": class.cold.map(|cold| pool_name(map, cold.pool)),
        "after_s": class.cold.map(|cold| cold.after_s),
        "keep_below_bytes": kept_size(class),
    })
}

async fn list(cluster: &ClusterOptions) -> Result<ExitCode> {
    let admin = Admin::of(cluster)?;
    let ((classes, settings), map) = (classes(&admin).await?, admin.map().await?);
    let shows_sizes = classes.iter().any(|class| kept_size(class).is_some());
    let mut header = vec!["class", "pool", "cold", "after"];
    header.extend(shows_sizes.then_some("keep below"));
    header.push("directories");
    let mut table = Table::new(&header);
    let mut values = Vec::new();
    for class in &classes {
        let own = settings.iter().filter(|setting| setting.class == class.name);
        let mut dirs = Vec::from_iter(own.map(|setting| absolute(show::path(&setting.path))));
        dirs.sort();
        let (cold, after) = class.cold.map_or(("-".to_owned(), "-".to_owned()), |cold| {
            (pool_name(&map, cold.pool), units::duration(cold.after_s))
        });
        let mut row = vec![class.name.clone(), pool_name(&map, class.pool), cold, after];
        row.extend(shows_sizes.then(|| kept_size(class).map_or("-".to_owned(), units::size)));
        row.push(dirs.join(", "));
        table.row(row);
        let mut value = as_json(&map, class);
        value["directories"] = json!(dirs);
        values.push(value);
    }
    print_result(cluster, json!({ "classes": values }), table.to_string().trim_end())
}

/// The namespace gives the root an empty path.
fn absolute(path: String) -> String {
    if path.is_empty() { "/".to_owned() } else { path }
}

async fn change_class(
    ChangeOptions { name, pool, cold, after, keep_below, no_cold, cluster }: ChangeOptions,
) -> Result<ExitCode> {
    let admin = Admin::of(&cluster)?;
    let ((classes, _), map) = (classes(&admin).await?, admin.map().await?);
    let old = classes.iter().find(|class| class.name == name);
    let old = old.ok_or_else(|| PoolRejection::UnknownClass(name.clone()))?;
    let old_cold = old.cold.filter(|_| !no_cold);
    let cold = cold.or(old_cold.map(|cold| pool_name(&map, cold.pool)));
    let after_s = after.map(|age| age.as_secs()).or(old_cold.map(|cold| cold.after_s));
    ensure!(
        cold.is_some() == after_s.is_some(),
        "the class {name} has no pool for cold data yet: give both --cold and --after"
    );
    let keep_below = keep_below.or(old_cold.map(|_| *old.keep_below)).unwrap_or(0);
    ensure!(
        keep_below == 0 || cold.is_some(),
        "the class {name} has no pool for cold data, so it keeps files of all sizes: give --cold and --after too"
    );
    let keep_below = Since(keep_below);
    let cold = cold.zip(after_s);
    let pool = pool.unwrap_or_else(|| pool_name(&map, old.pool));
    change(&admin, PoolChange::PutClass { name: name.clone(), pool, cold, exists: true, keep_below }).await?;
    let text = format!("the class {name} is changed; its files are converted in the background");
    print_result(&cluster, json!({ "changed": name }), &text)
}

async fn set(cluster: &ClusterOptions, dir: &Path, class: Option<String>) -> Result<ExitCode> {
    let admin = Admin::of(cluster)?;
    let ino = tree::inode(&admin, dir).await?;
    ensure!(dir.is_dir(), "{} is not a directory: a file has the class of its directory", shown(dir));
    let changed = change(&admin, PoolChange::SetClass { dir: ino, class }).await;
    changed.with_context(|| format!("cannot set the class of {}", shown(dir)))?;
    let name = tree::class_of(&admin, ino).await?.0.name;
    let text = format!(
        "{} has the class {name}; its files are converted in the background, and `brickyard class apply` waits for that",
        shown(dir)
    );
    print_result(cluster, json!({ "path": shown(dir), "class": name }), &text)
}
