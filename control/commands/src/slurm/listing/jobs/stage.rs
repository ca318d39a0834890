//! Slurm's states of a job.

use plan::slurm::State;

use crate::Failure;

/// The names and codes of Slurm's states. Tools ask for all of them, also for those that no job has here.
const STATES: [(&str, &str); 24] = [
    ("PENDING", "PD"),
    ("RUNNING", "R"),
    ("SUSPENDED", "S"),
    ("COMPLETING", "CG"),
    ("COMPLETED", "CD"),
    ("CANCELLED", "CA"),
    ("FAILED", "F"),
    ("TIMEOUT", "TO"),
    ("NODE_FAIL", "NF"),
    ("OUT_OF_MEMORY", "OOM"),
    ("REQUEUED", "RQ"),
    ("PREEMPTED", "PR"),
    ("BOOT_FAIL", "BF"),
    ("DEADLINE", "DL"),
    ("CONFIGURING", "CF"),
    ("RESIZING", "RS"),
    ("RESV_DEL_HOLD", "RD"),
    ("REQUEUE_FED", "RF"),
    ("REQUEUE_HOLD", "RH"),
    ("REVOKED", "RV"),
    ("SIGNALING", "SI"),
    ("SPECIAL_EXIT", "SE"),
    ("STAGE_OUT", "SO"),
    ("STOPPED", "ST"),
];

/// The codes of the states in a list of names and codes.
pub(crate) fn state_codes(list: &[&str]) -> Result<Vec<&'static str>, Failure> {
    let mut codes = Vec::new();
    for word in list {
        let is_meant = |(name, code): &&(&str, &str)| {
            [*name, *code, "all"].iter().any(|known| known.eq_ignore_ascii_case(word))
        };
        let before = codes.len();
        codes.extend(STATES.iter().filter(is_meant).map(|(_, code)| *code));
        if codes.len() == before {
            let valid = STATES.map(|(name, _)| name).join(",");
            return Err(Failure::new(format!(
                "Invalid job state specified: {word}. Valid states are {valid}"
            )));
        }
    }
    Ok(codes)
}

/// Where a task is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    Pending,
    Running,
    Suspended,
    /// Its processes are being ended.
    Completing,
    Ended(State),
}

impl Stage {
    pub fn name(self) -> &'static str {
        self.words().0
    }

    pub fn code(self) -> &'static str {
        self.words().1
    }

    /// Whether the scheduler has ended the run. Only its steps then show the signal.
    pub fn is_imposed(self) -> bool {
        matches!(
            self,
            Stage::Ended(
                State::Cancelled | State::Timeout | State::Requeued | State::Preempted | State::NodeFail
            )
        )
    }

    fn words(self) -> (&'static str, &'static str) {
        match self {
            Stage::Pending => STATES[0],
            Stage::Running => STATES[1],
            Stage::Suspended => STATES[2],
            Stage::Completing => STATES[3],
            Stage::Ended(state) => (state.name(), state.code()),
        }
    }
}
