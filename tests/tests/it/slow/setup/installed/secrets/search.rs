//! Everything that Bob can read: files, command lines, listings and pages.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use brickyard_tests::fresh::Fresh;

use super::Words;

/// All that is a host's own. `/srv/upper` has its changes to `/etc` and `/usr`.
const LOCAL: &str = "/dev/shm /home /root /run /srv /tmp /usr/local/bin /var/lib /var/log /var/tmp";
/// No listing shows `.snapshots`.
const SHARED: &str = "/mnt/brickyard /mnt/brickyard/home/.snapshots /mnt/brickyard/home/.snapshots/.raw";
const AS_BOB: &str = "setpriv --reuid bob --regid $(id -g bob) --init-groups";
const DASHBOARD: &str = "http://127.0.0.1:7080";

/// These have to work for Bob.
const SCHEDULER_LISTINGS: &[&str] = &[
    "qstat -u '*'",
    "qstat -u '*' -f -r -ext",
    "qstat -u '*' -xml -r",
    "qstat -j '*'",
    "qstat -j '*' -xml",
    "qacct -j",
    "qhost -j -F",
    "squeue -o %all",
    "squeue --steps",
    "sacct -a -P -o ALL",
    "scontrol show job",
    "scontrol show node",
    "sinfo",
];
/// These too, as text and with `--json`.
const LISTINGS: &[&str] = &[
    "service list",
    "service show PUBLIC-service",
    "vm list",
    "vm show PUBLIC-vm",
    "image list",
    "job list",
    "top",
    "master status",
    "metric list",
    "snapshot list /mnt/brickyard/home",
    "trash list /mnt/brickyard/shared",
];
/// These may refuse him, also as text and with `--json`. Their errors are searched too.
const GUARDED_LISTINGS: &[&str] = &[
    "alert list",
    "credential list",
    "health",
    "image show laptop-1",
    "image show private-1",
    "io list",
    "node list",
    "quota list /mnt/brickyard",
    "restore /var/tmp/backup --list",
    "session list",
    "snapshot diff /mnt/brickyard/home first",
    "status",
    "stuck",
    "token list",
    "trash list /mnt/brickyard/home",
    "user list",
    "vm logs PUBLIC-vm",
    "vm snapshots PUBLIC-vm",
    "volume list /mnt/brickyard",
];
/// These may refuse him as well.
const OTHER_COMMANDS: &[&str] = &[
    "for job in $(squeue -h -o %i); do scontrol write batch_script $job - || sstat -a -j $job || :; done",
    "for job in $(seq 30); do brickyard job diff $job 1 || :; brickyard job files $job || :; done",
    "timeout 2 brickyard watch --since 1 /mnt/brickyard",
];

/// A kind of place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    Content,
    Name,
    Attribute,
    CommandLine,
    Listing,
    Page,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Find {
    pub word: String,
    pub place: Place,
    /// The file, command or page.
    pub source: String,
}

fn scan(text: &str, place: Place, source: &str, words: &Words, finds: &mut BTreeSet<Find>) {
    let mut found =
        Vec::from_iter(words.tokens.iter().map(String::as_str).filter(|token| text.contains(token)));
    for prefix in [&words.secret, &words.public] {
        for (at, _) in text.match_indices(prefix.as_str()) {
            let kind = text[at + prefix.len()..]
                .bytes()
                .take_while(|byte| byte.is_ascii_lowercase() || *byte == b'-');
            found.push(&text[at..at + prefix.len() + kind.count()]);
        }
    }
    finds.extend(found.into_iter().map(|word| Find {
        word: word.to_owned(),
        place,
        source: source.to_owned(),
    }));
}

/// Root names all files, because Bob could guess a name in a directory that he cannot list.
pub fn host(hosts: &mut Fresh, name: &str, words: &Words, finds: &mut BTreeSet<Find>) -> Result<()> {
    let grep = format!("grep -saoHZE '{}'", words.pattern());
    let contents = format!("find {LOCAL} {SHARED} -type f -print0 | {AS_BOB} xargs -0 {grep} | uniq");
    for line in hosts.sh(name, &contents)?.lines() {
        let (path, text) = line.split_once('\0').context("grep names no file")?;
        scan(text, Place::Content, &format!("{name}:{path}"), words, finds);
    }
    for (place, command) in [
        (Place::Name, format!("find {LOCAL} {SHARED} -printf '%p %l\\n'")),
        (Place::Attribute, format!("getfattr -R -P -d -m - {LOCAL} {SHARED} | grep -v '^# file'")),
        (Place::CommandLine, "ps -eww -o args e".to_owned()),
    ] {
        for line in hosts.run_as(name, "bob", &command)?.text().lines() {
            scan(line, place, &format!("{place:?} on {name}: {line:.200}"), words, finds);
        }
    }
    Ok(())
}

pub fn listings(hosts: &mut Fresh, words: &Words, finds: &mut BTreeSet<Find>) -> Result<()> {
    let both_forms = |commands: &[&str]| {
        let forms = |command| ["", " --json"].map(|form| format!("brickyard {command}{form}"));
        Vec::from_iter(commands.iter().flat_map(forms))
    };
    let owned = |commands: &[&str]| Vec::from_iter(commands.iter().map(|command| (*command).to_owned()));
    let mut failures = Vec::new();
    for (commands, has_to_work) in [
        (owned(SCHEDULER_LISTINGS), true),
        (both_forms(LISTINGS), true),
        (both_forms(GUARDED_LISTINGS), false),
        (owned(OTHER_COMMANDS), false),
    ] {
        for command in commands {
            let done = hosts.run_as("server1", "bob", &words.fill_in(&command))?;
            let text = format!("{}\n{}", done.text(), done.error_text());
            scan(&text, Place::Listing, &format!("`{command}`"), words, finds);
            if has_to_work && !done.status.success() {
                failures.push(format!("{command}: {}", done.error_text()));
            }
        }
    }
    anyhow::ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Follows all links. Of those that differ only in their query, it takes the first.
pub fn dashboard(hosts: &mut Fresh, words: &Words, finds: &mut BTreeSet<Find>) -> Result<()> {
    let get = |path: &str| format!("curl -sS --noproxy '*' '{DASHBOARD}{path}'");
    for (path, kind) in [("/jobs", "running"), ("/services", "service"), ("/vms", "vm")] {
        hosts.until("server1", &get(path), &format!("{}-{kind}", words.public))?;
    }
    let jobs = hosts.sh("server1", "sacct -a -X -n -o JobID")?;
    let mut waiting = Vec::from_iter(jobs.split_whitespace().map(|job| format!("/jobs/{job}")));
    waiting.extend(["/metrics", "/series", "/volumes", "/images", "/usage", "/"].map(str::to_owned));
    let mut seen = BTreeSet::new();
    while let Some(path) = waiting.pop() {
        if !seen.insert(path.split_inclusive('?').next().unwrap_or_default().to_owned()) {
            continue;
        }
        let page = hosts.sh_as("server1", "bob", &get(&path))?;
        scan(&page, Place::Page, &format!("the page {path}"), words, finds);
        let links = page.split("href=\"").skip(1).filter_map(|rest| rest.split('"').next());
        let up = |link: &str| format!("/{}", link.trim_start_matches(['.', '/']).replace("&amp;", "&"));
        waiting.extend(links.filter(|link| !link.contains(':')).map(up));
    }
    eprintln!("pages: {seen:?}");
    Ok(())
}
