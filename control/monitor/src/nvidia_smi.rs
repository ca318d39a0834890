//! Runs NVIDIA's `nvidia-smi`.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use files::Stop;
use rustix::fs::MemfdFlags;

const PROGRAM: &str = "nvidia-smi";
/// Without persistence mode, the driver needs seconds for each GPU.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
const OUTPUT_MAX: u64 = 4 << 20;

/// The installed program.
#[derive(Debug, Clone)]
pub struct NvidiaSmi {
    /// Its file.
    pub path: PathBuf,
    /// It is killed after this time.
    pub answer_within: Duration,
}

impl NvidiaSmi {
    /// Looks for it on the `PATH`.
    #[must_use]
    pub fn find() -> Option<NvidiaSmi> {
        let dirs = std::env::var_os("PATH")?;
        let path = std::env::split_paths(&dirs).map(|dir| dir.join(PROGRAM)).find(|path| path.is_file())?;
        Some(NvidiaSmi { path, answer_within: ANSWER_WITHIN })
    }

    /// What it has printed when it exits or is killed. The exit code does not count: with one GPU broken, the program fails
    /// and still prints the others. A broken driver can keep this call from returning.
    ///
    /// # Errors
    /// The program cannot be started.
    pub fn ask(&self, args: &[&str], cancel: &Stop) -> io::Result<String> {
        let mut output = File::from(rustix::fs::memfd_create("gpus", MemfdFlags::CLOEXEC)?);
        let mut command = Command::new(&self.path);
        command.args(args).env("LC_ALL", "C").stdout(output.try_clone()?).stderr(Stdio::null());
        ha::run(&mut command, self.answer_within, cancel, &[], || Ok(()))?;
        let mut bytes = Vec::new();
        output.rewind()?;
        output.take(OUTPUT_MAX).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}
