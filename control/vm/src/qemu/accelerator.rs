//! The choice between KVM and emulation. A fallback to emulation always has a reason.

use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use files::{At, Result};
use plan::config::machines::Accelerator;

use super::{KVM, Qemu, memory_file, processor, this};

/// A probe that runs no code gets this long. One that works ends much sooner, unless the host is overloaded.
const PROBE_WITHIN: Duration = Duration::from_secs(5);

/// Resolves `auto`, and returns the reason if that gives emulation. Root probes as `user`.
pub(crate) fn choose(wanted: Accelerator, user: &str) -> Result<(Accelerator, Option<String>)> {
    if wanted != Accelerator::Auto {
        return Ok((wanted, None));
    }
    let fault = kvm_fault(user)?;
    Ok((if fault.is_some() { Accelerator::Tcg } else { Accelerator::Kvm }, fault))
}

/// Why KVM does not work here.
pub(super) fn kvm_fault(user: &str) -> Result<Option<String>> {
    if Path::new(KVM).exists() {
        return probe(user);
    }
    let info = std::fs::read_to_string("/proc/cpuinfo").at("read", Path::new("/proc/cpuinfo"))?;
    Ok(Some(why_missing(&info)))
}

/// `info` is the text of `/proc/cpuinfo`.
fn why_missing(info: &str) -> String {
    let has = |flag: &str| info.split_whitespace().any(|word| word == flag);
    let cause = if has("vmx") || has("svm") {
        "the module kvm_intel or kvm_amd is not loaded"
    } else if has("hypervisor") {
        "the host is itself a VM, without nested virtualization"
    } else {
        "virtualization is off in the host's firmware, or the processor lacks it"
    };
    format!("there is no {KVM}: {cause}")
}

/// Runs a firmware of two instructions on the default processor. Some virtual hosts have a `/dev/kvm` that runs nothing. That of
/// others boots only kernels that were built for it, and lacks features that every ordinary guest gets.
fn probe(user: &str) -> Result<Option<String>> {
    /// `mov al, 21; out 0xf4, al`, at the reset vector. QEMU then exits with twice that number plus one.
    const CODE: [u8; 4] = [0xb0, 21, 0xe6, 0xf4];
    let (mut qemu, mut firmware, errors) = (Qemu::bare("kvm", user), memory_file()?, memory_file()?);
    firmware
        .write_all(&[0; 1 << 16])
        .and_then(|()| firmware.write_all_at(&CODE, 0xfff0))
        .at("write a probe for", this())?;
    let fd = qemu.keep(firmware)?;
    qemu.args([
        "-cpu",
        &processor::option("x86-64-v2", true),
        "-m",
        "16M",
        "-bios",
        &format!("/proc/self/fd/{fd}"),
        "-device",
        "isa-debug-exit,iobase=0xf4",
    ]);
    let (mut child, begun) =
        (qemu.spawn(errors.try_clone().at("share a file with", this())?.into())?, Instant::now());
    while child.try_wait().at("wait for", this())?.is_none() && begun.elapsed() < PROBE_WITHIN {
        std::thread::sleep(Duration::from_millis(5));
    }
    let status = child.kill().and_then(|()| child.wait()).at("end", this())?;
    Ok(match (status.code(), ha::hook::last_line(&errors, 0)) {
        (Some(43), _) => None,
        (None, _) if begun.elapsed() >= PROBE_WITHIN => {
            Some(format!("{KVM} has not run a test program within {} s", PROBE_WITHIN.as_secs()))
        }
        (_, Some(line)) => Some(format!(
            "QEMU cannot use {KVM}: {:.200}",
            line.rsplit("-accel kvm: ").next().unwrap_or(&line)
        )),
        (_, None) => Some(format!("QEMU cannot use {KVM}: it has ended with {status}")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_device_has_its_cause() {
        for (flags, cause) in
            [("fpu svm", "module"), ("fpu hypervisor", "nested"), ("fpu svm_lock", "firmware")]
        {
            assert!(why_missing(&format!("flags\t: {flags}\n")).contains(cause), "{flags}");
        }
    }
}
