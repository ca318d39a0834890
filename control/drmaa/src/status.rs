//! How a job has ended, and the number in which `drmaa_wait` returns that.

use std::ffi::c_int;

/// The names of Linux's signals, from 1 on.
const SIGNALS: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP TSTP \
                       TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    Exited(u8),
    /// By this signal.
    Killed(u8),
    /// It never ran.
    Aborted,
    /// It ran, and its result is unknown.
    Lost,
}

impl Status {
    /// Reads the program's words, such as `exited 3`.
    pub fn parse(text: &str) -> Option<Status> {
        match text.split_once(' ').unwrap_or((text, "")) {
            ("exited", code) => code.parse().ok().map(Status::Exited),
            ("killed", signal) => signal.parse().ok().map(Status::Killed),
            ("aborted", "") => Some(Status::Aborted),
            ("lost", "") => Some(Status::Lost),
            _ => None,
        }
    }

    pub fn encode(self) -> c_int {
        match self {
            Status::Exited(code) => c_int::from(code) << 8 | 1,
            Status::Killed(signal) => c_int::from(signal) << 8 | 2,
            Status::Aborted => 3,
            Status::Lost => 0,
        }
    }

    pub fn decode(number: c_int) -> Status {
        match number.to_le_bytes() {
            [1, code, ..] => Status::Exited(code),
            [2, signal, ..] => Status::Killed(signal),
            [3, ..] => Status::Aborted,
            _ => Status::Lost,
        }
    }

    /// The exit code, or else what a shell would report. PyPI's `drmaa` asks for it in every case, and its users compare it
    /// with 0.
    pub fn exit_code(self) -> c_int {
        match self {
            Status::Exited(code) => code.into(),
            Status::Killed(signal) => 128 + c_int::from(signal),
            Status::Aborted | Status::Lost => 255,
        }
    }

    /// Such as `SIGKILL`. It is empty unless a signal has ended the job.
    pub fn signal_name(self) -> String {
        let Status::Killed(signal) = self else { return String::new() };
        let name = usize::from(signal).checked_sub(1).and_then(|index| SIGNALS.split(' ').nth(index));
        name.map_or_else(|| format!("SIG{signal}"), |name| format!("SIG{name}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_survives_its_number_and_only_success_has_the_exit_code_0() {
        for (text, code, signal) in [
            ("exited 0", 0, ""),
            ("exited 255", 255, ""),
            ("killed 9", 137, "SIGKILL"),
            ("killed 31", 159, "SIGSYS"),
            ("killed 40", 168, "SIG40"),
            ("aborted", 255, ""),
            ("lost", 255, ""),
        ] {
            let status = Status::parse(text);
            assert_eq!(status.map(|status| Status::decode(status.encode())), status);
            assert_eq!(
                status.map(|status| (status.exit_code(), status.signal_name())),
                Some((code, signal.to_owned()))
            );
        }
    }
}
