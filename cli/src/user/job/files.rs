//! `brickyard job of` and `brickyard job files`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow};
use commands::report::JobName;
use files::units;
use rustix::io::Errno;
use serde_json::json;
use wire::meta::JOB_XATTR;

use crate::term::errors;
use crate::term::show::Table;
use crate::user::volume::shown;

fn creator(file: &Path) -> Result<JobName> {
    let mut value = [0; 64];
    let length = match rustix::fs::getxattr(file, JOB_XATTR, &mut value[..]) {
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Err(anyhow!("no job has created it")),
        read => read.map_err(|errno| std::io::Error::from(errno).into()),
    }?;
    JobName::parse(str::from_utf8(&value[..length])?).context("its record of a job is invalid")
}

pub(super) fn creators(files: &[PathBuf], json: bool) -> Result<ExitCode> {
    let mut table = Table::new(&[">job", ">task", "file"]);
    let mut rows = Vec::new();
    for file in files {
        match creator(file).with_context(|| shown(file)) {
            Ok(JobName { job, task }) => {
                rows.push(json!({ "path": shown(file), "job": job, "task": task }));
                table.row([job.to_string(), task.unwrap_or_default().to_string(), shown(file)]);
            }
            Err(error) => errors::report(&error),
        }
    }
    if json {
        println!("{:#}", json!({ "files": rows }));
    } else if !rows.is_empty() {
        print!("{table}");
    }
    Ok(if rows.len() == files.len() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub(super) fn list(name: JobName, dir: Option<&Path>, json: bool) -> Result<()> {
    let top = match dir {
        Some(dir) => dir.to_owned(),
        None => commands::control_directory()?.join("..").canonicalize()?,
    };
    let mut all = fs_client::volume::job_files(&top, name.job).with_context(|| shown(&top))?;
    all.retain(|file| name.task.is_none_or(|task| task == file.task));
    all.sort_by(|one, other| one.path.cmp(&other.path));
    let path = |relative: &[u8]| shown(&top.join(OsStr::from_bytes(relative)));
    if json {
        let rows =
            all.iter().map(|file| json!({ "path": path(&file.path), "task": file.task, "bytes": file.size }));
        println!("{:#}", json!({ "job": name.job, "files": Vec::from_iter(rows) }));
        return Ok(());
    }
    if all.is_empty() {
        eprintln!("brickyard: {} has no file of job {name} that you can list", shown(&top));
        return Ok(());
    }
    let mut table = Table::new(&[">task", ">size", "file"]);
    all.iter().for_each(|file| table.row([file.task.to_string(), units::size(file.size), path(&file.path)]));
    print!("{table}");
    Ok(())
}
