//! How the members of a cluster learn of each other.
//!
//! 1. The user's command writes `members.sh` into each VM's directory. That script writes the lists in a guest.
//! 2. The VM's runner runs it in the guest after each boot and each change, and then the role's `on_change`.
//! 3. The runner writes the `Outcome`. A member has reported in when that is there for the current script.

use files::Result;
use files::disk::{self, Disk};
use files::sealed::{self, Kind};
use files::shell::quote;
use files::user_dir::UserDir;
use files::watch::POLL;
use ha::stream::Frame;
use serde::{Deserialize, Serialize};

use crate::Status;
use crate::guest::Guest;
use crate::seed::{MEMBERS, ON_CHANGE};

// Names in a VM's directory.
pub(crate) const OUTCOME: &str = "members.applied";
const KIND: Kind = Kind { name: "members-applied", version: 1 };
/// The bytes that are kept of the end of a script's output.
const OUTPUT_MAX: usize = 500;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Outcome {
    /// The BLAKE3 of `members.sh`.
    digest: String,
    /// The exit status and the last output of a script that has failed.
    pub failure: Option<String>,
}

/// The role and the number in a member's host name.
pub(super) fn role_of(hostname: &str) -> (&str, u32) {
    hostname
        .rsplit_once('-')
        .and_then(|(role, number)| Some((role, number.parse().ok()?)))
        .unwrap_or((hostname, 0))
}

/// The script that writes the lists. The first member of each role also has the role's name.
pub(super) fn script(members: &[Status]) -> String {
    let (mut list, mut hosts, mut keys) = (String::new(), String::new(), String::new());
    for (member, address) in
        members.iter().filter_map(|member| Some((member, member.interfaces.first()?.address?)))
    {
        let (name, (role, number)) = (&member.hostname, role_of(&member.hostname));
        let names = if number == 1 { format!("{name} {role}") } else { name.clone() };
        list += &format!("{name} {role} {address}\n");
        hosts += &format!("{address} {names} # brickyard\n");
        keys.extend(
            member
                .host_key
                .iter()
                .map(|key| format!("{},{address} {key} # brickyard\n", names.replace(' ', ","))),
        );
    }
    let replace = |path: &str, lines: &str| {
        format!(
            "{{ grep -sv '# brickyard$' {path} || true; printf %s {}; }} >{path}.new\nmv {path}.new {path}\n",
            quote(lines)
        )
    };
    [
        format!(
            "set -e\numask 022\nmkdir -p /etc/brickyard /etc/ssh\nprintf %s {} >/etc/brickyard/members\n",
            quote(&list)
        ),
        replace("/etc/hosts", &hosts),
        replace("/etc/ssh/ssh_known_hosts", &keys),
    ]
    .concat()
}

fn digest(script: &str) -> String {
    blake3::hash(script.as_bytes()).to_string()
}

/// What has become of this very script in a VM.
pub(super) fn outcome(dir: &UserDir, script: &str) -> Result<Option<Outcome>> {
    Ok(sealed::read_json(KIND, &dir.path().join(OUTCOME))?
        .filter(|outcome: &Outcome| outcome.digest == digest(script)))
}

/// Runs until the process ends.
pub(crate) fn keep_current(dir: &UserDir, guest: &Guest) -> ! {
    loop {
        if let Err(error) = apply(dir, guest) {
            tracing::debug!(%error, "the list of members is applied again");
        }
        std::thread::sleep(POLL);
    }
}

fn apply(dir: &UserDir, guest: &Guest) -> Result<()> {
    if outcome(dir, &dir.text(MEMBERS)?).is_ok_and(|outcome| outcome.is_some()) {
        return Ok(());
    }
    guest.wait(|| Ok(()))?;
    let (members, on_change) = (dir.text(MEMBERS)?, disk::optional(dir.text(ON_CHANGE))?.unwrap_or_default());
    // The guest's agent answers before cloud-init has installed what `on_change` needs.
    let script = format!("cloud-init status --wait >/dev/null 2>&1\n{members}{on_change}\n");
    let mut output = Vec::new();
    let status = guest.run(&script, |frame| {
        if let Some(Frame::Output(bytes) | Frame::Errors(bytes)) = frame {
            output.extend(bytes);
            output.drain(..output.len().saturating_sub(OUTPUT_MAX));
        }
        Ok(())
    })?;
    let said = String::from_utf8_lossy(&output).trim().replace(char::is_control, " ");
    let outcome = Outcome {
        digest: digest(&members),
        failure: (status != 0).then(|| format!("exit status {status}: {said}")),
    };
    Disk::default().publish(&dir.path(), OUTCOME, &sealed::seal_json(KIND, &outcome)?, 0o600)
}
