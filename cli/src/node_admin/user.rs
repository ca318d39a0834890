//! `brickyard user`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use nodes::users::local::Hosts;
use nodes::users::{self, Account, Request};
use nodes::values::{AccountName, FullName, Shell};
use nodes::{Site, presence};

use super::work::Work;
use super::{own_host, site};
use crate::connect::control_directory::ControlOptions;
use crate::term::show::{Table, plain};
use crate::user::quota::{self, Limit};

const ACCOUNT_WAIT_LIMIT: Duration = Duration::from_secs(10);

/// Options of `brickyard user`.
#[derive(Debug, Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    control: ControlOptions,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Give a user an account on all nodes, a home in MNT/home, and a place in the group's access list
    ///
    /// For a user who exists, it adds the keys and changes what is given. Where LDAP or sssd provides the accounts, it
    /// makes none, and does only the rest.
    Add(AddOptions),
    /// Fail if a local user or group of this host clashes with an account
    Check,
    /// Show the users, and their clashes with the local users of the hosts
    List,
    /// Keep a user from logging in on any node; sessions, jobs and VMs go on
    Lock { name: AccountName },
    /// Let a locked user log in again
    Unlock { name: AccountName },
    /// Remove a user's account from all nodes; the home stays
    ///
    /// It refuses while the user has jobs, running VMs or services, and names them.
    Remove {
        name: AccountName,
        /// Delete the user's jobs, and stop the user's VMs and services; the disks of the VMs stay
        #[arg(long)]
        end_work: bool,
    },
}

#[derive(Debug, Args)]
struct AddOptions {
    name: AccountName,
    /// The numeric user id [default: the user's on this host, or else the next one from 2000 that is free on all hosts]
    #[arg(long, value_name = "N")]
    uid: Option<u32>,
    /// The primary group and the access list; both are created if they are new [default: users]
    #[arg(long)]
    group: Option<AccountName>,
    /// The further groups and access lists, with commas between them; or none. New ones are created
    #[arg(long, value_name = "GROUP,...", value_delimiter = ',')]
    groups: Option<Vec<AccountName>>,
    /// The person's name
    #[arg(long, value_name = "TEXT")]
    full_name: Option<FullName>,
    /// The login shell [default: /bin/bash]
    #[arg(long, value_name = "FILE")]
    shell: Option<Shell>,
    /// Size limit of the home directory, such as 100G; or none
    #[arg(long, value_name = "SIZE", value_parser = quota::size_limit)]
    quota: Option<Limit>,
    /// A file with public keys that may log in; repeat it for several
    #[arg(long, value_name = "FILE")]
    ssh_key: Vec<PathBuf>,
}

fn add(
    site: &Site,
    AddOptions { name, uid, group, groups, full_name, shell, quota, ssh_key }: AddOptions,
) -> Result<Account> {
    let keys = ssh_key.iter().map(|file| users::read_keys(file)).collect::<Result<Vec<_>>>()?.concat();
    let was_removed = Account::load(site, &name)?.is_some_and(|old| old.removed);
    let further_groups = groups.map(|all| all.into_iter().filter(|group| &**group != "none").collect());
    let account = users::add(site, &Request { name, uid, group, further_groups, full_name, shell, keys })?;
    if was_removed {
        eprintln!(
            "brickyard: warning: {} was removed earlier, and has the same uid, files and SSH keys again",
            account.name
        );
    }
    if let Err(error) = crate::user::volume::cover(&account.home(site)) {
        eprintln!(
            "brickyard: warning: the home is no volume, so jobs cannot freeze its directories: {error}"
        );
    }
    if !account.external {
        await_daemon(site, &account)?;
    }
    warn_of_clashes(site, std::slice::from_ref(&account))?;
    if quota.is_some() {
        let limit = quota::SetOptions {
            dir: account.home(site),
            size: quota,
            files: None,
            user: None,
            each_user: false,
        };
        _ = quota::run(quota::Command::Set(limit)).context("the user is added, but the quota is not set")?;
    }
    Ok(account)
}

fn warn_of_clashes(site: &Site, accounts: &[Account]) -> Result<()> {
    let hosts = Hosts::reported(site)?;
    for clash in hosts.clashes(accounts).iter().map(ToString::to_string).chain(hosts.shared_uids()) {
        eprintln!("brickyard: warning: {}", plain(&clash));
    }
    Ok(())
}

/// Refuses this host if its own users or groups clash with the accounts.
pub fn check_this_host(site: &Site) -> Result<()> {
    let accounts = users::list(site)?;
    Hosts::only(&own_host(), Path::new("/"), &accounts)?.admit(&accounts)
}

/// Waits until the user can log in on this host. Warns if no daemon will make the account.
fn await_daemon(site: &Site, account: &Account) -> Result<()> {
    let name = &account.name;
    if presence::is_running(site, &own_host())? {
        if !account.await_on_this_host(ACCOUNT_WAIT_LIMIT)? {
            eprintln!(
                "brickyard: warning: {name} has no account here yet; see `journalctl -u brickyard-node`"
            );
        }
        return Ok(());
    }
    for (host, _) in presence::all(site)? {
        if presence::is_running(site, &host)? {
            return Ok(());
        }
    }
    eprintln!(
        "brickyard: warning: {name} has an account on no host yet, because no node daemon runs: run `systemctl enable \
         --now brickyard-node` on each host"
    );
    Ok(())
}

fn print_table(accounts: &[Account]) {
    let mut table = Table::new(&["user", ">uid", "group", "account", "shell", "name"]);
    for account in accounts {
        let own = if account.locked { "locked" } else { "cluster" };
        let (source, shell) = if account.external { ("directory", "-") } else { (own, &*account.shell) };
        let groups = Vec::from_iter(
            [&account.group].into_iter().chain(account.further_groups.keys()).map(|name| &**name),
        );
        let (uid, name) = (account.uid.to_string(), account.full_name.as_deref().unwrap_or_default());
        table.row([&*account.name, &uid, &groups.join(","), source, shell, name].map(plain));
    }
    print!("{table}");
}

/// # Errors
/// The control directory cannot be used, or the command is rejected.
pub fn run(Options { command, control }: Options) -> Result<ExitCode> {
    let site = site(&control)?;
    match command {
        Command::Add(options) => control.print(&add(&site, options)?, |account| {
            let Account { name, uid, group, .. } = account;
            println!("{name}: uid {uid}, group {group}, home {}", account.home(&site).display());
        })?,
        Command::Check => check_this_host(&site)?,
        Command::List => {
            let all = users::list(&site)?;
            let accounts: Vec<_> = all.iter().filter(|account| !account.removed).cloned().collect();
            control.print(&accounts, |accounts| print_table(accounts))?;
            warn_of_clashes(&site, &all)?;
        }
        Command::Lock { name } => {
            control.print(&users::set_locked(&site, &name, true)?, |_| println!("{name}: locked"))?
        }
        Command::Unlock { name } => {
            control.print(&users::set_locked(&site, &name, false)?, |_| println!("{name}: unlocked"))?
        }
        Command::Remove { name, end_work } => {
            let work = Work::of(site.root(), &users::get(&site, &name)?)?;
            if end_work {
                work.end(site.root())?;
            } else if let Some(active) = work.active() {
                bail!(
                    "{name} still has {}: --end-work ends that, and `brickyard user lock {name}` only keeps the user out",
                    plain(&active)
                );
            }
            control.print(&users::remove(&site, &name)?, |account| {
                println!("{name}: removed; {} stays", account.home(&site).display());
                work.report(&name);
            })?
        }
    }
    Ok(ExitCode::SUCCESS)
}
