//! The functions of `drmaa.h`. Each one converts its arguments, and leaves the work to the other modules.
//!
//! `no_mangle` is unsafe because two libraries could export the same name. A process loads one DRMAA library.

#![allow(unsafe_code)]

use std::ffi::{c_char, c_int, c_long, c_uint};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::error::{self, Error, INTERNAL, INVALID_ARGUMENT, NO_MORE_ELEMENTS, Result};
use crate::pointers::{Buffer, Out, Size, Text, Texts, required, store};
use crate::session;
use crate::status::Status;
use crate::template::{SCALARS, Template, VECTORS};

const SYSTEM: &str = concat!("Brickyard ", env!("CARGO_PKG_VERSION"));
/// `DRMAA_TIMEOUT_WAIT_FOREVER`.
const FOREVER: c_long = -1;

/// `drmaa_attr_names_t`, `drmaa_attr_values_t` and `drmaa_job_ids_t`.
struct List {
    items: Vec<String>,
    next: AtomicUsize,
}

fn list(items: impl IntoIterator<Item = impl Into<String>>) -> Box<List> {
    Box::new(List { items: items.into_iter().map(Into::into).collect(), next: AtomicUsize::new(0) })
}

/// Runs a function's body. Returns its error code, and writes its diagnosis.
fn answer(diagnosis: Buffer, room: Size, body: impl FnOnce() -> Result<()>) -> c_int {
    let result = catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(|_| Err(Error::of(INTERNAL)));
    let Err(error) = result else { return 0 };
    if let Some(diagnosis) = diagnosis.with(room) {
        diagnosis.write(&error.text);
    }
    error.code
}

fn duration(seconds: c_long) -> Result<Option<Duration>> {
    let negative = |_| Error::new(INVALID_ARGUMENT, format!("the timeout {seconds} is negative"));
    (seconds != FOREVER)
        .then(|| u64::try_from(seconds).map(Duration::from_secs).map_err(negative))
        .transpose()
}

/// Defines the three functions of a kind of list.
macro_rules! list_functions {
    ($next:ident, $count:ident, $release:ident) => {
        #[unsafe(no_mangle)]
        extern "C" fn $next(list: Option<&List>, value: Buffer, size: Size) -> c_int {
            let (Some(list), Some(value)) = (list, value.with(size)) else { return INVALID_ARGUMENT };
            let item = list.items.get(list.next.fetch_add(1, Ordering::Relaxed));
            item.map(|item| value.write(item)).map_or(NO_MORE_ELEMENTS, |()| 0)
        }

        #[unsafe(no_mangle)]
        extern "C" fn $count(list: Option<&List>, count: Out<'_, c_int>) -> c_int {
            let length = required(list).map(|list| c_int::try_from(list.items.len()).unwrap_or(c_int::MAX));
            length.and_then(|length| store(count, length)).map_or_else(|error| error.code, |()| 0)
        }

        #[unsafe(no_mangle)]
        extern "C" fn $release(list: Option<Box<List>>) {
            drop(list);
        }
    };
}

list_functions!(drmaa_get_next_attr_name, drmaa_get_num_attr_names, drmaa_release_attr_names);
list_functions!(drmaa_get_next_attr_value, drmaa_get_num_attr_values, drmaa_release_attr_values);
list_functions!(drmaa_get_next_job_id, drmaa_get_num_job_ids, drmaa_release_job_ids);

/// Defines functions that return an error code, and whose last two arguments are the buffer for the diagnosis.
macro_rules! functions {
    ($(fn $name:ident($($argument:ident: $type:ty),*) $body:block)*) => {$(
        #[unsafe(no_mangle)]
        extern "C" fn $name($($argument: $type,)* diagnosis: Buffer, room: Size) -> c_int {
            answer(diagnosis, room, || $body)
        }
    )*};
}

functions! {
    fn drmaa_init(contact: Text) {
        session::begin(&contact.optional()?.unwrap_or_default())
    }

    fn drmaa_exit() {
        session::end()
    }

    fn drmaa_get_contact(contact: Buffer, size: Size) {
        required(contact.with(size))?.write(&session::contact().or_else(|_| session::resolve(""))?);
        Ok(())
    }

    fn drmaa_version(major: Out<'_, c_uint>, minor: Out<'_, c_uint>) {
        store(major, 1).and(store(minor, 0))
    }

    fn drmaa_get_DRM_system(name: Buffer, size: Size) {
        required(name.with(size)).map(|name| name.write(SYSTEM))
    }

    fn drmaa_get_DRMAA_implementation(name: Buffer, size: Size) {
        required(name.with(size)).map(|name| name.write(SYSTEM))
    }

    fn drmaa_allocate_job_template(template: Out<'_, Box<Template>>) {
        session::contact().and_then(|_| store(template, Box::default()))
    }

    fn drmaa_delete_job_template(template: Option<Box<Template>>) {
        required(template).map(drop)
    }

    fn drmaa_set_attribute(template: Option<&Template>, name: Text, value: Text) {
        required(template)?.set(&SCALARS, &name.read()?, vec![value.read()?])
    }

    fn drmaa_get_attribute(template: Option<&Template>, name: Text, value: Buffer, size: Size) {
        required(value.with(size))?.write(&required(template)?.get(&SCALARS, &name.read()?)?.concat());
        Ok(())
    }

    fn drmaa_set_vector_attribute(template: Option<&Template>, name: Text, values: Texts) {
        required(template)?.set(&VECTORS, &name.read()?, values.read()?)
    }

    fn drmaa_get_vector_attribute(template: Option<&Template>, name: Text, values: Out<'_, Box<List>>) {
        store(values, list(required(template)?.get(&VECTORS, &name.read()?)?))
    }

    fn drmaa_get_attribute_names(names: Out<'_, Box<List>>) {
        store(names, list(SCALARS))
    }

    fn drmaa_get_vector_attribute_names(names: Out<'_, Box<List>>) {
        store(names, list(VECTORS))
    }

    fn drmaa_run_job(job: Buffer, size: Size, template: Option<&Template>) {
        required(job.with(size))?.write(&session::submit(required(template)?, "")?.concat());
        Ok(())
    }

    fn drmaa_run_bulk_jobs(jobs: Out<'_, Box<List>>, template: Option<&Template>, first: c_int, last: c_int, step: c_int) {
        required(jobs)?.write(list(session::submit(required(template)?, &format!("{first}-{last}:{step}"))?));
        Ok(())
    }

    fn drmaa_control(job: Text, action: c_int) {
        session::control(&job.read()?, action)
    }

    fn drmaa_job_ps(job: Text, state: Out<'_, c_int>) {
        store(state, session::state(&job.read()?)?)
    }

    fn drmaa_synchronize(jobs: Texts, timeout: c_long, dispose: c_int) {
        session::synchronize(jobs.read()?, duration(timeout)?, dispose != 0)
    }

    fn drmaa_wait(
        job: Text, ended: Buffer, size: Size, status: Out<'_, c_int>, timeout: c_long, usage: Out<'_, Box<List>>
    ) {
        let (job, end) = session::wait(&job.read()?, duration(timeout)?)?;
        if let Some(ended) = ended.with(size) {
            ended.write(&job);
        }
        if let Some(status) = status {
            status.write(end.status.encode());
        }
        if let Some(usage) = usage {
            usage.write(list(end.usage.split_whitespace()));
        }
        Ok(())
    }

    fn drmaa_wifexited(exited: Out<'_, c_int>, status: c_int) {
        store(exited, matches!(Status::decode(status), Status::Exited(_)).into())
    }

    fn drmaa_wexitstatus(code: Out<'_, c_int>, status: c_int) {
        store(code, Status::decode(status).exit_code())
    }

    fn drmaa_wifsignaled(signaled: Out<'_, c_int>, status: c_int) {
        store(signaled, matches!(Status::decode(status), Status::Killed(_)).into())
    }

    fn drmaa_wtermsig(signal: Buffer, size: Size, status: c_int) {
        required(signal.with(size)).map(|signal| signal.write(&Status::decode(status).signal_name()))
    }

    // The accounting does not record core dumps.
    fn drmaa_wcoredump(dumped: Out<'_, c_int>, _status: c_int) {
        store(dumped, 0)
    }

    fn drmaa_wifaborted(aborted: Out<'_, c_int>, status: c_int) {
        store(aborted, (Status::decode(status) == Status::Aborted).into())
    }
}

#[unsafe(no_mangle)]
extern "C" fn drmaa_strerror(code: c_int) -> *const c_char {
    error::meaning(code).as_ptr()
}
