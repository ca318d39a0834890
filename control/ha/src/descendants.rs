//! Finds the descendants of this process.

use rustix::process::Pid;
use std::collections::BTreeMap;

/// Parent of a process, from the content of `/proc/PID/status`. The name in it may be any bytes but a line break.
fn parent(status: &[u8]) -> Option<i32> {
    let number = status.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"PPid:"))?;
    str::from_utf8(number).ok()?.trim().parse().ok()
}

/// The number of a process's parent. `None` if the process is gone.
pub fn parent_of(pid: Pid) -> Option<i32> {
    parent(&std::fs::read(format!("/proc/{}/status", pid.as_raw_nonzero())).ok()?)
}

/// All descendants of this process, each after its parent.
pub fn descendants() -> Vec<Pid> {
    let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    let Ok(entries) = std::fs::read_dir("/proc") else { return Vec::new() };
    for entry in entries.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|n| n.parse::<i32>().ok()) else { continue };
        // Reading `stat` would wait for a process that hangs in `exec`, and any user can make one.
        if let Some(up) = std::fs::read(entry.path().join("status")).ok().and_then(|s| parent(&s)) {
            children.entry(up).or_default().push(pid);
        }
    }
    let mut found = Vec::new();
    let mut open = vec![rustix::process::getpid().as_raw_nonzero().get()];
    while let Some(pid) = open.pop() {
        for child in children.remove(&pid).unwrap_or_default() {
            open.push(child);
            found.extend(Pid::from_raw(child));
        }
    }
    found
}

/// All descendants at little cost, however many processes there are on the machine; one that is just being started may be missed.
pub fn descendants_seen() -> Vec<Pid> {
    let me = rustix::process::getpid();
    let (mut found, mut open) = (Vec::new(), vec![me]);
    while let Some(pid) = open.pop() {
        match children(pid) {
            Some(below) => {
                found.extend(&below);
                open.extend(below);
            }
            // A kernel without these lists.
            None if pid == me => return descendants(),
            None => {}
        }
    }
    found
}

/// Children of a process, whichever of its threads started them.
fn children(of: Pid) -> Option<Vec<Pid>> {
    let mut found = Vec::new();
    for thread in std::fs::read_dir(format!("/proc/{}/task", of.as_raw_nonzero())).ok()?.flatten() {
        let list = std::fs::read_to_string(thread.path().join("children")).ok()?;
        found.extend(list.split_whitespace().filter_map(|n| n.parse().ok()).filter_map(Pid::from_raw));
    }
    Some(found)
}

#[cfg(test)]
#[allow(clippy::expect_used)]
mod tests {
    use std::io::Read;
    use std::process::Stdio;

    use rustix::process::{Signal, kill_process};

    use super::*;

    #[test]
    fn a_childs_child_is_a_descendant() {
        let mut shell =
            std::process::Command::new("sh").args(["-c", "sleep 300; true"]).spawn().expect("a shell");
        let pid = i32::try_from(shell.id()).ok().and_then(Pid::from_raw).expect("a number");
        let begin = std::time::Instant::now();
        let sleeper = loop {
            if let Some(sleeper) = children(pid).and_then(|c| c.first().copied()) {
                break sleeper;
            }
            assert!(begin.elapsed().as_secs() < 10, "the shell starts nothing");
            std::thread::yield_now();
        };
        for found in [descendants(), descendants_seen()] {
            assert!(found.contains(&pid) && found.contains(&sleeper), "{found:?}");
        }
        shell.kill().and_then(|()| shell.wait()).expect("the shell ends");
        let _gone_is_fine = kill_process(sleeper, Signal::KILL);
    }

    #[test]
    fn a_hostile_process_name_hides_nothing() {
        let rename = r#"printf '\377\nPPid:\t1' >/proc/self/comm; echo; read -r line"#;
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", rename]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut shell = shell.spawn().expect("a shell");
        shell.stdout.take().expect("a pipe").read_exact(&mut [0]).expect("it has its name");
        assert!(descendants().contains(&Pid::from_child(&shell)));
        shell.wait().expect("the shell ends with its input");
    }
}
