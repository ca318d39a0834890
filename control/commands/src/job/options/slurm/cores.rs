//! Slurm's options for sockets, cores and threads.

use plan::request::CoreRequest;

use crate::job::options::Options;
use crate::job::options::values::count;

#[derive(Debug, Default)]
pub(super) struct Cores {
    asked: CoreRequest,
    hint: Option<String>,
    /// `-B` was given.
    pub describes_node: bool,
}

/// The least number of `COUNT` or `MIN-MAX`. `None` for `*` and for nothing.
fn at_least(option: &str, value: &str) -> Result<Option<u32>, String> {
    match value.split_once('-').map_or(value, |(min, _)| min) {
        "*" => Ok(None),
        _ if value.is_empty() => Ok(None),
        min => count(option, min).map(Some),
    }
}

impl Cores {
    /// False for an option that is not its own.
    pub fn set(&mut self, name: &str, value: &str) -> Result<bool, String> {
        let option = format!("--{name}");
        let asked = &mut self.asked;
        match name {
            "sockets-per-node" => asked.sockets_per_host = at_least(&option, value)?,
            "cores-per-socket" => asked.cores_per_socket = at_least(&option, value)?,
            "threads-per-core" => asked.threads_per_core = at_least(&option, value)?,
            "ntasks-per-socket" => asked.tasks_per_socket = Some(count(&option, value)?),
            "ntasks-per-core" => asked.tasks_per_core = Some(count(&option, value)?),
            "hint" => self.hint = Some(value.to_ascii_lowercase()),
            "extra-node-info" => {
                let mut parts = value.splitn(3, ':');
                for field in
                    [&mut asked.sockets_per_host, &mut asked.cores_per_socket, &mut asked.threads_per_core]
                {
                    *field = at_least(&option, parts.next().unwrap_or_default())?.or(*field);
                }
                self.describes_node = true;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// The request, with what `--hint` means.
    pub fn finish(&mut self, o: &mut Options) -> CoreRequest {
        let mut asked = self.asked.clone();
        if self.describes_node || asked.threads_per_core.or(asked.tasks_per_core).is_some() {
            let warning = "--hint has no effect beside -B, --ntasks-per-core or --threads-per-core";
            o.warnings.extend(self.hint.take().map(|_| warning.to_owned()));
        }
        for word in self.hint.iter().flat_map(|hint| hint.split(',')) {
            match word {
                "nomultithread" | "compute_bound" | "memory_bound" => asked.threads_per_core = Some(1),
                "multithread" => asked.threads_per_core = None,
                _ => o.conflicts.push(format!("unrecognized --hint argument \"{word}\"")),
            }
        }
        asked
    }

    /// Whether `--hint` was given, and counts.
    pub fn has_hint(&self) -> bool {
        self.hint.is_some()
    }
}
