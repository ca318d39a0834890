//! Finds out what this host can offer a guest, for its agent's heartbeat.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::{At, Result, users};
use plan::config::machines::Virtualization;

use super::{KVM, accelerator, firmware, processor, program, this};

/// How often the files that a survey depends on are examined.
const CHECK_EVERY: Duration = Duration::from_secs(5);
/// A probe of KVM may have failed because the host was overloaded, so it is repeated.
const RETRY_AFTER: Duration = Duration::from_secs(600);

/// Surveys the host in a thread, and again when QEMU, the firmware or `/dev/kvm` changes.
#[derive(Debug, Default)]
pub struct Surveyor {
    found: Option<Virtualization>,
    running: Option<JoinHandle<Result<Virtualization>>>,
    checked: Option<Instant>,
    /// When the last survey began, and the change times of its files then.
    surveyed: Option<(Instant, Vec<Option<i64>>)>,
}

impl Surveyor {
    /// The result of the last survey. `None` before the first has ended, and without QEMU. It never waits.
    pub fn latest(&mut self) -> Option<&Virtualization> {
        if let Some(thread) = self.running.take_if(|thread| thread.is_finished()) {
            match thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
                Ok(found) => self.take(found),
                Err(error) => tracing::warn!(%error, "it is unknown whether this host has KVM"),
            }
        }
        if self.running.is_none() && self.checked.is_none_or(|at| at.elapsed() >= CHECK_EVERY) {
            self.checked = Some(Instant::now());
            self.survey_if_due();
        }
        self.found.as_ref()
    }

    fn take(&mut self, found: Virtualization) {
        if let Some(reason) = found.kvm_fault.as_ref().filter(|_| self.found.as_ref() != Some(&found)) {
            tracing::info!(reason, "this host can only emulate VMs");
        }
        self.found = Some(found);
    }

    fn survey_if_due(&mut self) {
        let Some(program) = program() else {
            (self.found, self.surveyed) = (None, None);
            return;
        };
        let paths = firmware::DESCRIPTORS.map(PathBuf::from).into_iter().chain([KVM.into(), program.clone()]);
        let times: Vec<_> = paths.map(|path| path.metadata().ok().map(|found| found.ctime())).collect();
        let may_recover =
            self.found.as_ref().is_none_or(|found| found.kvm_fault.is_some() && Path::new(KVM).exists());
        let is_current =
            |(at, then): &(Instant, Vec<_>)| *then == times && !(may_recover && at.elapsed() >= RETRY_AFTER);
        if self.surveyed.as_ref().is_some_and(is_current) {
            return;
        }
        match std::thread::Builder::new().name("survey".into()).spawn(move || survey(&program)) {
            Ok(thread) => (self.running, self.surveyed) = (Some(thread), Some((Instant::now(), times))),
            Err(error) => tracing::warn!(%error, "the survey of this host is tried again"),
        }
    }
}

fn survey(program: &Path) -> Result<Virtualization> {
    let mut command = Command::new(program);
    users::drop_root(&mut command, users::QEMU)?;
    let machines = command.args(["-machine", "help"]).stdin(Stdio::null()).output().at("run", this())?.stdout;
    let info = std::fs::read_to_string("/proc/cpuinfo").at("read", Path::new("/proc/cpuinfo"))?;
    let field = |name: &str| {
        let mut fields = info.lines().filter_map(|line| line.split_once(':'));
        fields.find(|(key, _)| key.trim() == name).map_or("", |(_, value)| value.trim())
    };
    Ok(Virtualization {
        kvm_fault: accelerator::kvm_fault(users::QEMU)?,
        machine: newest_machine(&String::from_utf8_lossy(&machines)),
        has_uefi: firmware::find().is_ok(),
        vendor: field("vendor_id").to_owned(),
        model: format!("{}/{}/{}", field("cpu family"), field("model"), field("stepping")),
        level: processor::level_of(field("flags")),
    })
}

/// The versioned type for which `q35` stands in QEMU's list.
fn newest_machine(list: &str) -> Option<String> {
    let line = list.lines().find(|line| line.starts_with("q35 "))?;
    Some(line.split_once("(alias of ")?.1.split(')').next()?.to_owned())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_installed_qemu_names_its_newest_machine() {
        let list = Command::new(program().unwrap()).args(["-machine", "help"]).output().unwrap().stdout;
        let list = String::from_utf8(list).unwrap();
        let machine = newest_machine(&list).unwrap();
        assert!(machine.starts_with("pc-q35-") && list.contains(&format!("\n{machine} ")), "{machine}");
    }
}
