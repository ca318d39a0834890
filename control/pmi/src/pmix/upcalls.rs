//! What libpmix asks of the child process, and the answers. The library calls these functions on a thread of its own.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::os::unix::net::UnixStream;
use std::ptr::null;
use std::sync::OnceLock;

use parking_lot::Mutex;

use super::channel::{self, Order, Report};
use super::library::{
    COMPLETED, Library, Module, NOT_FOUND, NOT_SUPPORTED, OnDone, Proc, SUCCESS, Status, Value, WILDCARD,
};
use crate::message::{Content, Fence};
use crate::plan::Plan;

type Release = unsafe extern "C" fn(*mut c_void);
/// `pmix_modex_cbfunc_t`.
type OnExchange = unsafe extern "C" fn(Status, *const u8, usize, *mut c_void, Release, *mut c_void);

/// The functions of libpmix pass no context, and the process serves one step.
static HOST: OnceLock<Host> = OnceLock::new();

struct Host {
    namespace: String,
    size: u32,
    /// The host's place in the plan.
    place: usize,
    reports: Mutex<UnixStream>,
    /// In the order of their requests.
    pending: Mutex<Vec<Pending>>,
}

#[derive(PartialEq)]
enum Awaited {
    Release { rank: u32 },
    Fence(Fence),
    Data { rank: u32 },
    Log,
}

enum Callback {
    Done(Option<OnDone>),
    Exchange(OnExchange),
}

/// A request of the library that has no answer yet.
struct Pending {
    awaited: Awaited,
    callback: Callback,
    context: *mut c_void,
}

// SAFETY: only the library reads the context, and it takes an answer from any thread.
unsafe impl Send for Pending {}

impl Host {
    fn report(&self, report: &Report) {
        // The main thread sees the same end of the socket.
        let _the_step_has_ended = channel::write(&self.reports.lock(), report);
    }

    fn ask(&self, report: &Report, pending: Pending) -> Status {
        self.pending.lock().push(pending);
        self.report(report);
        SUCCESS
    }

    fn answer(&self, awaited: &Awaited, status: Status, data: Vec<u8>) {
        let oldest = self.pending.lock().extract_if(.., |pending| pending.awaited == *awaited).next();
        let Some(Pending { callback, context, .. }) = oldest else { return };
        match callback {
            Callback::Done(None) => {}
            // SAFETY: the library has given this pair, and gets it back once.
            Callback::Done(Some(done)) => unsafe { done(status, context) },
            Callback::Exchange(done) => {
                let bytes = if data.is_empty() { null() } else { data.as_ptr() };
                let length = data.len();
                // SAFETY: as above. The bytes live until the library calls `release`.
                unsafe {
                    done(status, bytes, length, context, release, Box::into_raw(Box::new(data)).cast())
                };
            }
        }
    }
}

/// Starts the library's server, which reports to `reports`.
pub fn start(
    library: &Library,
    plan: &Plan,
    reports: UnixStream,
    settings: &[(&str, Value)],
) -> Result<(), String> {
    HOST.get_or_init(|| Host {
        namespace: plan.namespace(),
        size: plan.size(),
        place: plan.own,
        reports: Mutex::new(reports),
        pending: Mutex::default(),
    });
    let module: &mut Module = Box::leak(Box::new([null(); _]));
    module[0] = client_connected as _;
    module[1] = client_finalized as _;
    module[2] = abort as _;
    module[3] = fence as _;
    module[4] = direct_modex as _;
    module[17] = log as _;
    module[19] = job_control as _;
    // SAFETY: these are the places and the types in `pmix_server_module_t`.
    unsafe { library.start(module, settings) }
}

pub fn obey(library: &Library, order: Order) -> Result<(), String> {
    let host = HOST.get().ok_or("the PMIx server has not started")?;
    match order {
        Order::Release { rank } => host.answer(&Awaited::Release { rank }, SUCCESS, Vec::new()),
        Order::FromHub(Content::Fence { fence, data }) => host.answer(&Awaited::Fence(fence), SUCCESS, data),
        Order::FromHub(Content::Fetched { rank, status, data, .. }) => {
            host.answer(&Awaited::Data { rank }, status, data)
        }
        Order::FromHub(Content::Fetch { rank, asker }) => {
            let fetch = Box::into_raw(Box::new(Fetch { rank, asker }));
            // SAFETY: `fetched` expects this box.
            unsafe { library.request_data(&Proc::new(&host.namespace, rank), fetched, fetch.cast()) }?;
        }
        Order::FromHub(other) => return Err(format!("srun has sent {other:?}")),
    }
    Ok(())
}

struct Fetch {
    rank: u32,
    asker: usize,
}

fn with_host(call: impl FnOnce(&Host) -> Status) -> Status {
    HOST.get().map_or(NOT_SUPPORTED, call)
}

/// # Safety
/// `start` must be null, or point to `length` items that outlive the result.
unsafe fn slice<'a, T>(start: *const T, length: usize) -> &'a [T] {
    // SAFETY: the caller's promise.
    if start.is_null() { &[] } else { unsafe { std::slice::from_raw_parts(start, length) } }
}

unsafe extern "C" fn release(data: *mut c_void) {
    // SAFETY: `Host::answer` has made this box.
    drop(unsafe { Box::from_raw(data.cast::<Vec<u8>>()) });
}

unsafe extern "C" fn fetched(status: Status, data: *const u8, length: usize, fetch: *mut c_void) {
    // SAFETY: `obey` has made this box.
    let Fetch { rank, asker } = *unsafe { Box::from_raw(fetch.cast()) };
    // SAFETY: the library's data lives until this function returns.
    let data = unsafe { slice(data, length) }.to_vec();
    if let Some(host) = HOST.get() {
        host.report(&Report::ToHub(Content::Fetched { rank, asker, status, data }));
    }
}

extern "C" fn client_connected(task: &Proc, _: *mut c_void, _: Option<OnDone>, _: *mut c_void) -> Status {
    with_host(|host| {
        host.report(&Report::Init { rank: task.rank });
        COMPLETED
    })
}

extern "C" fn client_finalized(
    task: &Proc,
    _: *mut c_void,
    done: Option<OnDone>,
    context: *mut c_void,
) -> Status {
    let rank = task.rank;
    let pending = Pending { awaited: Awaited::Release { rank }, callback: Callback::Done(done), context };
    with_host(|host| host.ask(&Report::Finalize { rank }, pending))
}

unsafe extern "C" fn abort(
    task: &Proc,
    _: *mut c_void,
    code: c_int,
    reason: *const c_char,
    _targets: *const Proc,
    _: usize,
    done: Option<OnDone>,
    context: *mut c_void,
) -> Status {
    let rank = task.rank;
    // SAFETY: the library passes a string or null.
    let reason = if reason.is_null() { c"" } else { unsafe { CStr::from_ptr(reason) } };
    // Open MPI sends this in place of no text.
    let reason = if reason == c"N/A" { String::new() } else { reason.to_string_lossy().into_owned() };
    let pending = Pending { awaited: Awaited::Release { rank }, callback: Callback::Done(done), context };
    with_host(|host| host.ask(&Report::Abort { rank, code, reason }, pending))
}

unsafe extern "C" fn fence(
    tasks: *const Proc,
    count: usize,
    _infos: *const c_void,
    _: usize,
    bytes: *mut u8,
    length: usize,
    done: OnExchange,
    context: *mut c_void,
) -> Status {
    // SAFETY: the library's array lives until the answer.
    let tasks = unsafe { slice(tasks, count) };
    // SAFETY: the library hands over the bytes, which come from `malloc`.
    let data = unsafe {
        let data = slice(bytes, length).to_vec();
        nix::libc::free(bytes.cast());
        data
    };
    with_host(|host| {
        if !tasks.iter().all(|task| task.is_in(&host.namespace)) {
            return NOT_SUPPORTED;
        }
        let mut ranks: Vec<u32> = tasks.iter().map(|task| task.rank).collect();
        ranks.sort_unstable();
        if ranks.contains(&WILDCARD) {
            ranks.clear();
        }
        let fence = Fence::Pmix(ranks);
        let pending =
            Pending { awaited: Awaited::Fence(fence.clone()), callback: Callback::Exchange(done), context };
        host.ask(&Report::ToHub(Content::Fence { fence, data }), pending)
    })
}

/// A task needs the data of a rank on another host, and no fence has brought it.
extern "C" fn direct_modex(
    task: &Proc,
    _infos: *const c_void,
    _: usize,
    done: OnExchange,
    context: *mut c_void,
) -> Status {
    with_host(|host| {
        let rank = task.rank;
        if !task.is_in(&host.namespace) || rank >= host.size {
            return NOT_FOUND;
        }
        let pending =
            Pending { awaited: Awaited::Data { rank }, callback: Callback::Exchange(done), context };
        host.ask(&Report::ToHub(Content::Fetch { rank, asker: host.place }), pending)
    })
}

/// Open MPI 5 passes its messages to this function, and prints them itself if that fails. Without the function it is told
/// that all is well.
extern "C" fn log(
    _asker: *const Proc,
    _entries: *const c_void,
    _: usize,
    _infos: *const c_void,
    _: usize,
    done: Option<OnDone>,
    context: *mut c_void,
) {
    let pending = Pending { awaited: Awaited::Log, callback: Callback::Done(done), context };
    with_host(|host| {
        host.pending.lock().push(pending);
        SUCCESS
    });
    // The library holds a lock until this call returns, and takes it again for the answer.
    std::thread::spawn(|| HOST.get().map(|host| host.answer(&Awaited::Log, NOT_SUPPORTED, Vec::new())));
}

/// The library handles the registration of files for removal itself, but only if this function exists.
extern "C" fn job_control(
    _asker: *const Proc,
    _targets: *const Proc,
    _: usize,
    _infos: *const c_void,
    _: usize,
    _done: *const c_void,
    _: *mut c_void,
) -> Status {
    NOT_SUPPORTED
}
