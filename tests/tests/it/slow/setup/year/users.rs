//! The users' work, and the record of what the cluster has acknowledged.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use brickyard_tests::fresh::Fresh;

/// Each with the host on which they work.
pub const USERS: [(&str, &str); 2] = [("ann", "node1"), ("bob", "server2")];
const SHARED: &str = "/mnt/brickyard/shared";

/// `round N` writes a file, adds a numbered line to a shared file under a lock, has a job copy the file, and reads the copy.
/// It prints what was acknowledged. Most files are small enough for the namespace.
const ROUND: &str = r#"
content() { seq $1 $(($1 + ($1 % 3 ? 200 : 20000))); }
round() {
  content $1 >file$1 && sync file$1 . && echo "wrote $USER/file$1" || return
  ( flock -w 20 9 && line=$(wc -l <$SHARED/ledger) && echo "$line $1" >>$SHARED/ledger && sync $SHARED/ledger ) 9>>$SHARED/lock &&
    echo "locked $1" || return
  timeout 20 brickyard qsub -sync y -cwd -j y -o /dev/null -b y cp file$1 copy$1 >&2 && echo "wrote $USER/copy$1" || return
  copy=$(cat copy$1) || return
  [ "$copy" = "$(content $1)" ] || echo "misread $1"
}
"#;

/// The work of all users.
#[derive(Debug, Default)]
pub struct Work {
    /// They are on the test's disk, so they outlast their hosts.
    journals: BTreeSet<PathBuf>,
    /// Each run of rounds has its own range of numbers.
    runs: u64,
}

fn content(number: u64) -> String {
    let last = number + if number.is_multiple_of(3) { 20_000 } else { 200 };
    (number..=last).fold(String::new(), |mut text, line| {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{line}");
        text
    })
}

impl Work {
    pub fn new(hosts: &mut Fresh) -> Result<Work> {
        USERS.iter().try_for_each(|(user, _)| hosts.add_user(user))?;
        hosts.sh(
            "server1",
            &format!("mkdir {SHARED}; cd {SHARED}; touch lock ledger; chmod 666 lock ledger; sync ."),
        )?;
        Ok(Work::default())
    }

    /// The command with which root runs `script` as a user. `$n` is the number of its first round.
    fn command(&mut self, hosts: &mut Fresh, (user, host): (&str, &str), script: &str) -> Result<String> {
        hosts.until(host, &format!("id -un {user}"), user)?;
        self.runs += 1;
        let dir = hosts.machine(host)?.dir();
        let journal = dir.join("journal");
        let program = dir.join(format!("work{}", self.runs));
        std::fs::write(&program, format!("SHARED={SHARED} n={}{ROUND}{script}", self.runs * 100_000))?;
        let command = format!(
            "HOME=/mnt/brickyard/home/{user} USER={user} setpriv --reuid {user} --regid $(id -g {user}) --init-groups bash -c \"$(cat {})\" \
             </dev/null >>{} 2>>/var/log/work",
            program.display(),
            journal.display()
        );
        self.journals.insert(journal);
        Ok(command)
    }

    /// Starts each user whose work has ended with their host.
    pub fn resume(&mut self, hosts: &mut Fresh) -> Result<()> {
        for (user, host) in USERS {
            let rounds =
                self.command(hosts, (user, host), "while sleep 2; do n=$((n + 1)); cd && round $n; done")?;
            hosts.sh(host, &format!("( flock -n 8 && {rounds} ) 8>/run/work.lock >/dev/null 2>&1 &"))?;
        }
        Ok(())
    }

    /// Waits until a whole round succeeds on a host.
    pub fn goes_on(&mut self, hosts: &mut Fresh, host: &str) -> Result<()> {
        let round =
            self.command(hosts, ("ann", host), "until cd && round $n; do n=$((n + 1)); sleep 1; done")?;
        let ended = hosts.sh(host, &round).map(drop);
        ended.or_else(|error| {
            Err(error.context(format!("no work goes on:\n{}", hosts.sh(host, "tail /var/log/work")?)))
        })
    }

    /// Reads all acknowledged work through a host's mount.
    pub fn verify(&self, hosts: &Fresh, host: &str) -> Result<()> {
        let journals = self.journals.iter().map(std::fs::read_to_string).collect::<Result<String, _>>()?;
        let read = |path: &str| -> Result<String> {
            let file = std::fs::File::open(hosts.machine(host)?.path(path))
                .with_context(|| format!("{path} on {host}"))?;
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
            std::io::read_to_string(file).with_context(|| format!("{path} on {host}"))
        };
        let ledger = read(&format!("{SHARED}/ledger"))?;
        let mut locked = BTreeSet::new();
        for (place, line) in ledger.lines().enumerate() {
            let round = line.strip_prefix(&format!("{place} "));
            locked.insert(round.with_context(|| {
                format!("the lock had two holders: line {place} of the ledger is {line:?}")
            })?);
        }
        for line in journals.lines() {
            let is_true = match line.split_once(' ') {
                Some(("locked", round)) => locked.contains(round),
                Some(("wrote", path)) => {
                    let number = path.trim_start_matches(|letter: char| !letter.is_ascii_digit()).parse()?;
                    read(&format!("/mnt/brickyard/home/{path}"))? == content(number)
                }
                _ => false,
            };
            ensure!(is_true, "`{line}` is in a user's journal, and {host} reads something else");
        }
        Ok(())
    }
}
