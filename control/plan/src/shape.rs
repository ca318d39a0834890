//! The parts of a request about GPUs, cores and the number of hosts.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::config::SLOTS_MAX;
pub use crate::config::gpus::is_gpu_kind;

/// The most bytes that a job may ask for with each GPU.
const BYTES_PER_GPU_MAX: u64 = 1 << 44;

/// For `skip_serializing_if`.
fn is_false(flag: &bool) -> bool {
    !flag
}

/// Slurm's forms of a request for GPUs. A host gets the largest number that they give, and at least one.
///
/// The slots come from `Parallel`, whose `multiple` is the CPUs of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct GpuRequest {
    /// Their type. All GPUs of a host that has a boolean resource of this name count as of the type.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// `--gpus`. The job then gets the fewest hosts, and of a range of slots the fewest that give each host a task.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub total: Option<u32>,
    /// `--gres=gpu` and `--gpus-per-node`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub per_host: Option<u32>,
    /// `--gpus-per-socket`, on each of [`CoreRequest::sockets_per_host`] sockets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub per_socket: Option<u32>,
    /// `--gpus-per-task`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub per_task: Option<u32>,
    /// `--ntasks-per-gpu`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tasks_per_gpu: Option<u32>,
    /// `--cpus-per-gpu`: each host has at least so many of the job's slots for each of its GPUs, rounded down to whole tasks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpus_per_gpu: Option<u32>,
    /// `--mem-per-gpu`, which is reserved and is the limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_gpu: Option<u64>,
    /// `--gres-flags=enforce-binding`: all its CPUs are in the sockets of its GPUs.
    #[serde(skip_serializing_if = "is_false")]
    pub must_be_near: bool,
}

fn count_fault(what: &str, counts: impl IntoIterator<Item = Option<u32>>) -> Option<String> {
    let is_bad = counts.into_iter().flatten().any(|count| !(1..=SLOTS_MAX).contains(&count));
    is_bad.then(|| format!("a number of {what} must be from 1 to {SLOTS_MAX}"))
}

impl GpuRequest {
    pub(crate) fn fault(&self) -> Option<String> {
        if let Some(kind) = self.kind.as_ref().filter(|kind| !is_gpu_kind(kind)) {
            return Some(format!("{kind:?} is not a type of GPU"));
        }
        if self.bytes_per_gpu.is_some_and(|bytes| !(1..=BYTES_PER_GPU_MAX).contains(&bytes)) {
            return Some("the memory for each GPU must be above 0 and at most 16T".into());
        }
        count_fault("GPUs", [self.total, self.per_host, self.per_socket, self.per_task])
            .or_else(|| count_fault("tasks or CPUs for each GPU", [self.tasks_per_gpu, self.cpus_per_gpu]))
    }
}

/// `--nodes`, for slots that need not be the same on all hosts. Each host gets at least one task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HostCount {
    /// The fewest hosts.
    pub min: u32,
    /// The job gets as many as are free, up to this. With [`SLOTS_MAX`] or [`GpuRequest::total`] it gets as few as it needs.
    pub max: u32,
}

impl HostCount {
    pub(crate) fn fault(self) -> Option<String> {
        count_fault("hosts", [Some(self.min), Some(self.max)])
            .or_else(|| (self.min > self.max).then(|| "the fewest hosts are more than the most".into()))
    }
}

/// What a job asks of the sockets and cores of each host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct CoreRequest {
    /// The host has at least so many sockets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sockets_per_host: Option<u32>,
    /// Its sockets have at least so many cores.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cores_per_socket: Option<u32>,
    /// Its cores have at least so many threads. The job gets whole cores, and each serves so many of its slots.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub threads_per_core: Option<u32>,
    /// The most tasks in one socket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tasks_per_socket: Option<u32>,
    /// The most tasks in one core. The job gets whole cores.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tasks_per_core: Option<u32>,
    /// Grid Engine's `-binding`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub binding: Option<Binding>,
}

impl CoreRequest {
    /// Whether it restricts which CPUs of a host will do.
    pub fn is_particular(&self) -> bool {
        self.threads_per_core.or(self.tasks_per_socket).or(self.tasks_per_core).is_some()
            || self.binding.is_some()
    }

    pub(crate) fn fault(&self) -> Option<String> {
        count_fault(
            "sockets, cores or threads",
            [self.sockets_per_host, self.cores_per_socket, self.threads_per_core],
        )
        .or_else(|| count_fault("tasks", [self.tasks_per_socket, self.tasks_per_core]))
    }
}

/// A core by the place of its socket on the host and its own place in that socket, both counted from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CorePlace {
    /// The place of the socket.
    pub socket: u32,
    /// The place of the core.
    pub core: u32,
}

impl CorePlace {
    fn parse(text: &str) -> Option<CorePlace> {
        let (socket, core) = text.split_once(',')?;
        Some(CorePlace { socket: socket.parse().ok()?, core: core.parse().ok()? })
    }
}

/// What becomes of the cores of a [`Binding`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum BindingMode {
    /// The job is bound to them.
    Set,
    /// The job binds its processes itself, to the CPUs in `SGE_BINDING`.
    Env,
    /// The same with the fourth column of `$PE_HOSTFILE`.
    Pe,
}

/// Which cores a [`Binding`] takes.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Strategy {
    /// Free cores, in as few sockets as possible. `None`: one for each slot.
    Linear(Option<u32>),
    /// Cores at equal distances.
    Striding {
        /// How many.
        count: u32,
        /// The distance.
        step: u32,
        /// The first one; `None` means any.
        first: Option<CorePlace>,
    },
    /// Exactly these.
    Explicit(Vec<CorePlace>),
}

/// Grid Engine's `-binding`: whole cores on each host of the job.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Binding {
    /// What becomes of the cores.
    pub mode: BindingMode,
    /// Which cores.
    pub strategy: Strategy,
}

fn read_strategy(text: &str) -> Option<Strategy> {
    let number = |text: &str| text.parse().ok().filter(|count| (1..=SLOTS_MAX).contains(count));
    let striding = |count: &str, step: &str, first: Option<CorePlace>| {
        Some(Strategy::Striding { count: number(count)?, step: number(step)?, first })
    };
    match text.split(':').collect::<Vec<_>>()[..] {
        ["linear"] | ["linear", "slots"] => Some(Strategy::Linear(None)),
        ["linear" | "linear_automatic", count] => Some(Strategy::Linear(Some(number(count)?))),
        ["linear", count, first] => striding(count, "1", Some(CorePlace::parse(first)?)),
        ["striding" | "striding_automatic", count, step] => striding(count, step, None),
        ["striding", count, step, first] => striding(count, step, Some(CorePlace::parse(first)?)),
        ["explicit", ref places @ ..] => {
            let mut places: Vec<CorePlace> =
                places.iter().copied().map(CorePlace::parse).collect::<Option<_>>()?;
            places.sort_unstable();
            places.dedup();
            (!places.is_empty()).then_some(Strategy::Explicit(places))
        }
        _ => None,
    }
}

impl Binding {
    /// Reads the arguments of `-binding`, joined by a space: `linear:2` or `env striding:2:4`.
    ///
    /// # Errors
    /// The forms that it takes.
    pub fn parse(text: &str) -> Result<Binding, String> {
        let (mode, strategy) = match text.split_once(' ') {
            Some(("set", rest)) => (BindingMode::Set, rest),
            Some(("env", rest)) => (BindingMode::Env, rest),
            Some(("pe", rest)) => (BindingMode::Pe, rest),
            _ => (BindingMode::Set, text),
        };
        match read_strategy(strategy).filter(|_| text.len() <= crate::config::ENTRY_MAX) {
            Some(strategy) => Ok(Binding { mode, strategy }),
            None => Err(format!(
                "-binding takes linear:N[:SOCKET,CORE], striding:N:STEP[:SOCKET,CORE] or explicit:SOCKET,CORE[:...], \
                 not {text:?}"
            )),
        }
    }
}

impl fmt::Display for Binding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.mode {
            BindingMode::Set => "",
            BindingMode::Env => "env ",
            BindingMode::Pe => "pe ",
        })?;
        let places = match &self.strategy {
            Strategy::Linear(None) => return f.write_str("linear:slots"),
            Strategy::Linear(Some(count)) => return write!(f, "linear:{count}"),
            Strategy::Striding { count, step: 1, first: first @ Some(_) } => {
                write!(f, "linear:{count}")?;
                first.as_slice()
            }
            Strategy::Striding { count, step, first } => {
                write!(f, "striding:{count}:{step}")?;
                first.as_slice()
            }
            Strategy::Explicit(places) => {
                f.write_str("explicit")?;
                places.as_slice()
            }
        };
        places.iter().try_for_each(|place| write!(f, ":{},{}", place.socket, place.core))
    }
}

impl TryFrom<String> for Binding {
    type Error = String;

    fn try_from(text: String) -> Result<Binding, String> {
        Binding::parse(&text)
    }
}

impl From<Binding> for String {
    fn from(binding: Binding) -> String {
        binding.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binding_is_written_as_it_is_read() {
        for text in [
            "linear:2",
            "linear:slots",
            "env linear:2:1,0",
            "pe striding:2:4",
            "striding:2:2:0,1",
            "explicit:0,1:1,0",
        ] {
            assert_eq!(Binding::parse(text).map(String::from).as_deref(), Ok(text));
        }
        for text in [
            "",
            "linear:0",
            "linear:-1",
            "striding:2",
            "striding:2:0",
            "explicit",
            "explicit:1",
            "get linear:1",
        ] {
            assert!(Binding::parse(text).is_err(), "{text}");
        }
    }
}
