//! PMI-1 and PMI-2 on one task's connection. Both begin with a line of PMI-1 that names the version.

mod mapping;
mod request;
mod store;

use std::io::{BufReader, Write};
use std::net::TcpStream;

use self::request::{Request, Version};
pub use self::store::Store;
use crate::link::{Link, printable};

const SUCCESS: (&str, &str) = ("rc", "0");

/// The first line of a connection that the server has opened for a task. It gets no answer.
pub fn introduction(rank: u32) -> String {
    format!("cmd=introduce rank={rank}\n")
}

struct Session<'a> {
    link: &'a Link,
    store: &'a Store,
    version: Version,
    rank: Option<u32>,
    /// The number of the task's program, from its initialization until it finalizes.
    program: Option<u32>,
}

/// Answers requests until the task disconnects. An error ends the step.
pub fn serve(mut stream: &TcpStream, link: &Link, store: &Store) -> Result<(), String> {
    let mut reader = BufReader::new(stream);
    let mut session = Session { link, store, version: Version::One, rank: None, program: None };
    while let Some(request) = Request::read(&mut reader, session.version)? {
        let answer = match (request.command(), session.version) {
            ("abort", _) if session.abort(&request)? => continue,
            ("abort", _) => break,
            (_, Version::One) => session.answer_version_1(&request)?,
            (_, Version::Two) => session.answer_version_2(&request)?,
        };
        if stream.write_all(&request::bytes(&answer)).is_err() {
            // The task has disconnected, and the hub judges its end.
            break;
        }
    }
    Ok(())
}

impl Session<'_> {
    fn rank(&self) -> Result<u32, String> {
        self.rank.ok_or_else(|| "a program uses PMI without PMI_ID".into())
    }

    fn program(&self) -> Result<u32, String> {
        self.program.ok_or_else(|| "a program uses PMI before its initialization".into())
    }

    fn start_program(&mut self) -> Result<(), String> {
        self.program = Some(self.link.program_started(self.rank()?)?);
        Ok(())
    }

    fn finish_program(&mut self) -> Result<(), String> {
        self.program()?;
        self.link.program_finished(self.rank()?);
        self.program = None;
        // A script may run another program on the same descriptor.
        self.version = Version::One;
        Ok(())
    }

    fn fence(&self) -> Result<(), String> {
        self.program().and_then(|_| self.store.fence())
    }

    /// Returns whether the step ends.
    fn abort(&self, request: &Request) -> Result<bool, String> {
        let code = request.number("exitcode").unwrap_or(1);
        Ok(self.link.abort(self.rank()?, code, request.find("msg").unwrap_or_default()))
    }

    fn answer_version_1(&mut self, request: &Request) -> Result<String, String> {
        let plan = &self.link.plan;
        let line = match request.command() {
            "introduce" => {
                self.rank = Some(request.number("rank")?);
                return Ok(String::new());
            }
            "initack" => {
                self.rank = Some(request.number("pmiid")?);
                format!(
                    "initack\ncmd=set size={}\ncmd=set rank={}\ncmd=set debug=0",
                    plan.size(),
                    self.rank()?
                )
            }
            "init" if request.get("pmi_version")? == "2" => {
                self.version = Version::Two;
                "response_to_init rc=0 pmi_version=2 pmi_subversion=0".into()
            }
            "init" => {
                self.start_program()?;
                "response_to_init rc=0 pmi_version=1 pmi_subversion=1".into()
            }
            "get_maxes" => "maxes rc=0 kvsname_max=256 keylen_max=64 vallen_max=1024".into(),
            "get_appnum" => "appnum rc=0 appnum=0".into(),
            "get_universe_size" => format!("universe_size rc=0 size={}", plan.size()),
            "get_my_kvsname" => format!("my_kvsname rc=0 kvsname={}", plan.namespace()),
            "put" => {
                self.store.put(request.get("key")?, request.get("value")?)?;
                "put_result rc=0".into()
            }
            "get" => match self.store.get(request.get("key")?) {
                Some(value) => format!("get_result rc=0 value={value}"),
                None => "get_result rc=-1 msg=key_not_found".into(),
            },
            "barrier_in" => {
                self.fence()?;
                "barrier_out rc=0".into()
            }
            "finalize" => {
                self.finish_program()?;
                "finalize_ack rc=0".into()
            }
            other => return Err(unsupported(other)),
        };
        Ok(format!("cmd={line}\n"))
    }

    fn answer_version_2(&mut self, request: &Request) -> Result<String, String> {
        let plan = &self.link.plan;
        let size = plan.size().to_string();
        let done = |()| request.response(&[SUCCESS]);
        let found = |value: Option<String>| match value {
            Some(value) => request.response(&[SUCCESS, ("found", "TRUE"), ("value", &value)]),
            None => request.response(&[SUCCESS, ("found", "FALSE")]),
        };
        match request.command() {
            "fullinit" => {
                self.rank = self.rank.or(request.number("srcid").ok());
                self.start_program()?;
                Ok(request.response(&[
                    SUCCESS,
                    ("pmi-version", "2"),
                    ("pmi-subversion", "0"),
                    ("rank", &self.rank()?.to_string()),
                    ("size", &size),
                    ("appnum", "0"),
                ]))
            }
            "job-getid" => Ok(request.response(&[SUCCESS, ("jobid", &plan.namespace())])),
            "kvs-put" => self.store.put(request.get("key")?, request.get("value")?).map(done),
            "kvs-get" => Ok(found(self.store.get(request.get("key")?))),
            "kvs-fence" => self.fence().map(done),
            "info-getjobattr" => Ok(found(match request.get("key")? {
                "universeSize" => Some(size),
                mapping::KEY => self.store.get(mapping::KEY),
                _ => None,
            })),
            "info-putnodeattr" => {
                self.store.put_on_host(self.program()?, request.get("key")?, request.get("value")?).map(done)
            }
            "info-getnodeattr" => {
                let waits = request.find("wait").is_some_and(|wait| wait.eq_ignore_ascii_case("true"));
                Ok(found(self.store.get_on_host(self.program()?, request.get("key")?, waits)))
            }
            "ring" => self.ring(request),
            "finalize" => self.finish_program().map(done),
            other => Err(unsupported(other)),
        }
    }

    /// Slurm's extension, which MVAPICH uses: each rank gets the values of its two neighbours.
    fn ring(&self, request: &Request) -> Result<String, String> {
        let rank = self.rank()?;
        let size = self.link.plan.size();
        // A task can be one fence ahead of the reading of its neighbours, but not two.
        let parity = self.store.completed_fences() % 2;
        let key = |rank: u32| format!("ring {parity} {}", rank % size);
        self.store.put(&key(rank), request.get("ring-left")?)?;
        self.fence()?;
        let value = |rank| self.store.get(&key(rank)).ok_or("not all tasks have called PMIX_Ring");
        Ok(request.response(&[
            SUCCESS,
            ("ring-count", &rank.to_string()),
            ("ring-left", &value(rank + size - 1)?),
            ("ring-right", &value(rank + 1)?),
        ]))
    }
}

fn unsupported(command: &str) -> String {
    format!("srun does not serve the PMI request '{}': start this program with mpiexec", printable(command))
}
