//! Why a job is not submitted. Each dialect has its own words for that.

use std::fmt;

use plan::admission::{Rejection, Subject};

use crate::Failure;
use crate::failure::UNABLE;

/// Grid Engine's exit code for a user who has too many jobs.
const TOO_MANY_JOBS: u8 = 25;

#[derive(Debug)]
pub(crate) enum Refusal {
    /// The cluster does not take the job as it is asked for.
    Rejected(Rejection),
    /// It may take the job later.
    TooManyJobs { most: u32, jobs: usize },
    /// The submission cannot be written.
    NotStored(Failure),
    /// The cluster's files cannot be read.
    Failed(Failure),
}

impl Refusal {
    /// A rejection of the job as a whole.
    pub fn because(text: impl ToString) -> Refusal {
        Refusal::Rejected(Rejection { text: text.to_string(), subject: Subject::Other("the job".into()) })
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::Rejected(Rejection { text, .. })
            | Refusal::NotStored(Failure { text, .. })
            | Refusal::Failed(Failure { text, .. }) => f.write_str(text),
            Refusal::TooManyJobs { most, jobs } => {
                write!(f, "job rejected: only {most} jobs are allowed per user (current job count: {jobs})")
            }
        }
    }
}

impl From<Rejection> for Refusal {
    fn from(rejection: Rejection) -> Refusal {
        Refusal::Rejected(rejection)
    }
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Refusal {
        Refusal::Failed(failure)
    }
}

impl From<files::Error> for Refusal {
    fn from(error: files::Error) -> Refusal {
        Refusal::Failed(error.into())
    }
}

/// Grid Engine's words.
impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        match refusal {
            Refusal::Failed(failure) => failure,
            Refusal::TooManyJobs { .. } => {
                Failure { text: format!("{UNABLE}{refusal}"), code: TOO_MANY_JOBS }
            }
            Refusal::Rejected(_) | Refusal::NotStored(_) => Failure::new(format!("{UNABLE}{refusal}")),
        }
    }
}
