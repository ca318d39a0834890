//! `sbcast`: copies a file to each host of a job. It is a step whose input is that file.
//!
//! 1. A host has the whole file under its name, or nothing new (`sbcast_copies_a_file_to_each_host`).

use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::ExitCode;

use files::At;

use super::listing::Arguments;
use super::srun;
use crate::Failure;
use crate::job::options::getopt::{Known, Takes};

const HELP: &str = "\
usage: sbcast [options] SOURCE DESTINATION

Copies a file to each node of a job, such as into /tmp. DESTINATION can be a directory.

  -f, --force         replace a file that has other content
  -j, --jobid=ID      this job of yours (default: the one that this command runs in)
  -p, --preserve      keep the time of the last change
      --help          this text
";

/// All but the first three only tune Slurm's transfer.
const OPTIONS: [Known; 8] = [
    ("force", Some('f'), Takes::Nothing),
    ("jobid", Some('j'), Takes::Value),
    ("preserve", Some('p'), Takes::Nothing),
    ("compress", Some('C'), Takes::Optional),
    ("fanout", Some('F'), Takes::Value),
    ("size", Some('s'), Takes::Value),
    ("timeout", Some('t'), Takes::Value),
    ("verbose", Some('v'), Takes::Nothing),
];

/// Hosts can share the destination, so a file with the same content is no obstacle.
const RECEIVER: &str = r#"
set -e
path=$1 name=$2 size=$3 mode=$4 time=$5 force=$6
[ ! -d "$path" ] || path=$path/$name
new=$(mktemp -- "$path.XXXXXX")
trap 'rm -f -- "$new"' EXIT
trap 'exit 1' HUP INT TERM
cat >"$new"
[ "$(wc -c <"$new")" = "$size" ] || { echo "sbcast: error: $name has changed its size" >&2; exit 1; }
chmod "$mode" -- "$new"
[ -z "$time" ] || touch -d "@$time" -- "$new"
if [ -n "$force" ]; then
  mv -f -- "$new" "$path"
elif ! ln -- "$new" "$path" 2>/dev/null && ! cmp -s -- "$new" "$path"; then
  echo "sbcast: error: $path exists on $SLURMD_NODENAME; --force replaces it" >&2
  exit 1
fi
"#;

/// Runs `sbcast` with the arguments behind its name.
pub(super) fn main(args: Vec<OsString>) -> ExitCode {
    super::run("sbcast", args, HELP, |args, _| {
        sbcast(&Arguments::parse(
            &OPTIONS,
            &[("force", "SBCAST_FORCE"), ("preserve", "SBCAST_PRESERVE")],
            args,
        )?)
    })
}

fn sbcast(asked: &Arguments) -> Result<(), Failure> {
    let [source, destination] = &asked.words[..] else {
        return Err(Failure::new("give a source and a destination (sbcast --help says more)"));
    };
    let path = Path::new(source);
    let meta = path.metadata().at("stat", path)?;
    let name = path
        .file_name()
        .filter(|_| meta.is_file())
        .ok_or_else(|| Failure::new(format!("{source} is not a regular file")))?;
    nix::unistd::dup2_stdin(std::fs::File::open(path).at("open", path)?).map_err(std::io::Error::from)?;
    let flag = |option: &str, value: String| if asked.has(option) { value } else { String::new() };
    let words = ["/bin/sh", "-c", RECEIVER, "sbcast", destination].map(str::to_owned).into_iter().chain([
        name.to_string_lossy().into_owned(),
        meta.len().to_string(),
        format!("{:o}", meta.mode() & 0o777),
        flag("preserve", meta.mtime().to_string()),
        flag("force", "yes".into()),
    ]);
    let given = vec![("job-name", "sbcast".into()), ("export", "PATH=/usr/bin:/bin".into())];
    match srun::on_each_host(asked.value("jobid"), given, words.collect())? {
        0 => Ok(()),
        status => Err(Failure::silent(status)),
    }
}
