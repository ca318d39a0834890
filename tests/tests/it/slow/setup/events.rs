//! The page on the life of a host, as it is written, while a user writes files and runs jobs.

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::fresh::{DESPITE_KILLS, Fresh};
use brickyard_tests::page::{Step, steps};

/// Each round writes a file, and has a job copy it. `/tmp/done` has the rounds that were acknowledged.
const WORK: &str = r#"
: >/tmp/done; : >/tmp/failed
round() { seq $1 $(($1 + 20000)) >file$1 && sync file$1 && qsub -sync y -cwd -q all.q@node1 -j y -o /dev/null -b y cp file$1 copy$1; }
( n=0; until [ -e /tmp/stop ]; do n=$((n + 1)); round $n >/dev/null 2>>/tmp/failed && echo $n >>/tmp/done || echo $n >>/tmp/failed; sleep 1; done
  touch /tmp/stopped ) >/dev/null 2>&1 </dev/null &
"#;
const VERIFY: &str =
    "for n in $ROUNDS; do for name in file copy; do seq $n $((n + 20000)) | cmp - ~ann/$name$n; done; done";
const SUMMARY: &str = "brickyard brick list | awk 'NR > 1 { print $1, $2, $3 }'; brickyard node export | cut -d, -f1,3 | tail -n +2
    brickyard namespace list | grep -o '10[.][0-9.]*:7000' | sort -u; qconf -sel";
const EXPECTED: &str = "0 server1 alive\n2 server2 alive\nnode1,10.88.0.4\nnode2,10.88.0.5\nserver1,10.88.0.1\nserver2,10.88.0.22
10.88.0.1:7000\n10.88.0.22:7000\nnode1\nnode2\nserver1\nserver2";
/// What the restore has to bring back, besides the files.
const MADE: &str = "id ann; brickyard quota show ~ann | head -2 | awk '{ print $1 }'; qconf -sul; brickyard image list | cut -d' ' -f1
    brickyard vm list | awk 'NR == 2 { print $1 }'; qacct -j 1 | grep ^owner";

struct Site {
    hosts: Fresh,
    kills: bool,
    token: String,
    transcript: String,
    /// The rounds of the user's work, and the output of [`MADE`], once the work has ended.
    before_loss: Option<(String, String)>,
    /// Whether the last event has made the cluster unavailable.
    was_unavailable: bool,
}

impl Site {
    fn run(&mut self, names: &[&str], line: &str) -> Result<()> {
        let mut script = format!("echo {} | {line}", self.token);
        if self.kills && line.starts_with("brickyard ") {
            names.iter().try_for_each(|name| self.hosts.arm_killer(name))?;
            script = format!("{DESPITE_KILLS}{script} >/dev/null; cat said");
        }
        if self.kills && line.contains(" restore ") {
            // The kernel kills it at the first large file.
            self.hosts.sh(
                names[0],
                &format!(
                    "! prlimit --fsize=50000 --core=0 {line}; test -e /mnt/brickyard/.cluster/restoring"
                ),
            )?;
        }
        for done in self.hosts.run_at_once(names, &script)? {
            let text = done.success()?.text();
            eprintln!("{names:?}# {line}\n{text}");
            self.token = text
                .split_whitespace()
                .find(|word| word.starts_with("byh1-"))
                .unwrap_or(&self.token)
                .to_owned();
            self.transcript += &text;
        }
        Ok(())
    }

    /// Waits until the cluster is healthy and the work has made progress.
    fn settle(&mut self) -> Result<()> {
        self.hosts.until_healthy("server1")?;
        self.hosts.sh(
            "node1",
            "n=$(wc -l </tmp/done); until [ $(wc -l </tmp/done) -gt $((n + 1)) ]; do sleep 0.2; done",
        )?;
        let failed = self.hosts.sh("node1", "cat /tmp/failed; truncate -s 0 /tmp/failed")?;
        ensure!(failed.is_empty() || self.was_unavailable, "the work has failed:\n{failed}");
        self.was_unavailable = false;
        Ok(())
    }

    fn event(&mut self, words: &[&str]) -> Result<()> {
        if self.before_loss.is_none() {
            self.settle()?;
        }
        eprintln!("-- {words:?}");
        let hosts = &mut self.hosts;
        match *words {
            ["reboot", name] => {
                hosts.crash(name)?;
                hosts.boot(name)?;
                hosts.until(
                    "server1",
                    "qstat -f | grep all.q@server2 | awk '{ print \"state\", $NF, \".\" }'",
                    "state d .",
                )
            }
            ["swap-disk", name] => {
                hosts.crash(name)?;
                hosts.attach_new_disk(name, "sdb")?;
                hosts.boot(name)
            }
            ["address", name, address] => {
                hosts.crash(name)?;
                hosts.renumber(name, &format!("{address}/24"))?;
                hosts.boot(name)
            }
            // The servers are moved, and the compute host keeps running.
            ["subnet", net] => {
                self.was_unavailable = true;
                ["server1", "server2", "server3"].iter().try_for_each(|name| hosts.crash(name))?;
                for (name, number) in [("server1", 1), ("server2", 22), ("server3", 3), ("node1", 4)] {
                    hosts.renumber(name, &format!("{net}.{number}/24"))?;
                }
                ["server1", "server2", "server3"].iter().try_for_each(|name| hosts.boot(name))
            }
            ["reinstall", name] => hosts.power_off(name).and_then(|()| hosts.install_system(name)),
            ["clone", original, name, address] => {
                hosts.renumber(name, &format!("{address}/24"))?;
                hosts.clone_system(original, name)
            }
            ["add-disk", name] => hosts.attach_new_disk(name, "sdc"),
            ["power-off", name] => {
                let refusal = hosts.refusal("server1", "brickyard host remove store3")?;
                ensure!(refusal.contains("still runs"), "{refusal}");
                hosts.power_off(name)?;
                hosts.until("server1", "brickyard host remove store3 --dry-run", "node remove store3")
            }
            ["end-work"] => self.end_work(),
            ["lose-all"] => {
                let backup = hosts.machine("server1")?.dir().with_file_name("all.tar");
                let saved = hosts
                    .machine("server1")?
                    .run("tar")
                    .args(["-C", "/mnt/backup", "--xattrs", "-c", "all"])
                    .ok()?;
                std::fs::write(&backup, saved.stdout)?;
                ["node1", "node2", "server2", "server1"].iter().try_for_each(|name| hosts.power_off(name))?;
                hosts.install_system("server1")?;
                hosts.attach_new_disk("server1", "sdb")?;
                std::fs::copy(backup, hosts.machine("server1")?.path("/srv/all.tar"))?;
                hosts.sh("server1", "mkdir /mnt/backup; tar -C /mnt/backup --xattrs -xf all.tar").map(drop)
            }
            _ => bail!("an unknown event"),
        }
    }

    /// Checks what all events have left, and makes things for the backup.
    fn end_work(&mut self) -> Result<()> {
        let hosts = &mut self.hosts;
        let rounds = hosts.sh(
            "node1",
            "touch /tmp/stop; until [ -e /tmp/stopped ]; do sleep 0.2; done; xargs </tmp/done",
        )?;
        for name in ["server1", "server2", "node2"] {
            hosts.sh(name, &format!("ROUNDS='{rounds}'; {VERIFY}"))?;
            hosts.sh(name, "qsub -sync y -q all.q@$(hostname) -j y -o /dev/null -wd /tmp -b y true")?;
        }
        let summary = hosts.sh("server2", SUMMARY)?;
        ensure!(summary == EXPECTED, "{summary}");
        let valid = hosts.sh("server2", "brickyard credential list | grep -w valid | grep -v namespace")?;
        ensure!(
            valid.contains("node2") && !valid.contains("store3") && valid.matches(" brick ").count() == 2,
            "{valid}"
        );
        hosts.sh("server2", "mountpoint /srv/brickyard/namespace; test $(grep -c ext4 /etc/fstab) = 2")?;
        hosts.sh("server1", "mkdir /mnt/backup; qconf -au ann team; truncate -s 1M empty; brickyard image import empty --raw --name empty")?;
        hosts.sh_as(
            "server1",
            "ann",
            "brickyard vm run empty --name db --memory 64M --network none; brickyard vm stop --force db",
        )?;
        self.before_loss = Some((rounds, hosts.sh("server1", MADE)?));
        Ok(())
    }
}

/// With `kills`, each command is killed at each of its steps, and run again.
pub fn follow_the_page(kills: bool) -> Result<()> {
    let mut hosts = Fresh::bare(3, 2)?;
    hosts.set_up()?;
    ["server3", "server2", "node1"].iter().try_for_each(|name| hosts.join(name))?;
    hosts.add_user("ann")?;
    hosts.sh_as("node1", "ann", WORK)?;
    let mut site = Site {
        hosts,
        kills,
        token: String::new(),
        transcript: String::new(),
        before_loss: None,
        was_unavailable: false,
    };
    let all = steps("admin/hosts.md")?;
    let is_same_command = |one: &Step, other: &Step| matches!((one, other), (Step::Run(_, one), Step::Run(_, other)) if one == other);
    for group in all.chunk_by(is_same_command) {
        let names = Vec::from_iter(
            group.iter().filter_map(|step| if let Step::Run(name, _) = step { Some(&**name) } else { None }),
        );
        match &group[0] {
            Step::Run(_, line) if line.starts_with("hostnamectl") => {
                site.settle().and_then(|()| site.run(&names, line))?
            }
            Step::Run(_, line) => site.run(&names, line)?,
            Step::Output(text) => {
                ensure!(
                    text.lines().all(|line| site.transcript.contains(line)),
                    "{text:?} is not in:\n{}",
                    site.transcript
                )
            }
            Step::Event(words) => site
                .event(&Vec::from_iter(words.iter().map(String::as_str)))
                .with_context(|| format!("{words:?}"))?,
            other => bail!("not expected on this page: {other:?}"),
        }
    }
    let (rounds, made) = site.before_loss.context("the page has no backup")?;
    site.hosts.until("server1", MADE, &made)?;
    site.hosts.sh("server1", &format!("ROUNDS='{rounds}'; {VERIFY}"))?;
    site.hosts.sh_as(
        "server1",
        "ann",
        "qsub -sync y -b y true; brickyard vm list >&2; brickyard vm start db",
    )?;
    let again = site.hosts.refusal("server1", "brickyard restore /mnt/backup/all /mnt/brickyard")?;
    ensure!(again.contains("this cluster is in use"), "{again}");
    Ok(())
}

#[test]
fn the_page_on_hosts_is_true() -> Result<()> {
    follow_the_page(false)
}
