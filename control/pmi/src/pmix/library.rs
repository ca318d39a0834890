//! The C interface of libpmix, as the PMIx Standard fixes it. Versions 3 and later have the same layouts and numbers.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::marker::PhantomData;
use std::ptr::{null, null_mut};

pub type Status = c_int;
pub const SUCCESS: Status = 0;
pub const NOT_FOUND: Status = -46;
pub const NOT_SUPPORTED: Status = -47;
/// The call has completed, and no callback follows.
pub const COMPLETED: Status = -157;
/// Stands for all ranks.
pub const WILDCARD: u32 = u32::MAX - 1;

pub type OnDone = unsafe extern "C" fn(Status, *mut c_void);
pub type OnData = unsafe extern "C" fn(Status, *const u8, usize, *mut c_void);

/// `pmix_proc_t`.
#[repr(C)]
pub struct Proc {
    namespace: [u8; 256],
    pub rank: u32,
}

impl Proc {
    pub fn new(namespace: &str, rank: u32) -> Proc {
        Proc { namespace: terminated(namespace), rank }
    }

    pub fn is_in(&self, namespace: &str) -> bool {
        CStr::from_bytes_until_nul(&self.namespace).is_ok_and(|own| own.to_bytes() == namespace.as_bytes())
    }
}

fn terminated<const N: usize>(text: &str) -> [u8; N] {
    std::array::from_fn(|at| text.as_bytes().get(at).filter(|_| at < N - 1).copied().unwrap_or(0))
}

pub enum Value {
    Flag(bool),
    Text(CString),
    Count(u32),
    Rank(u32),
}

impl Value {
    /// A zero byte ends the text, as in C.
    pub fn text(text: impl Into<Vec<u8>>) -> Value {
        let bytes: Vec<_> = text.into().into_iter().map_while(std::num::NonZeroU8::new).collect();
        Value::Text(bytes.into())
    }
}

/// The union in `pmix_value_t`. Its largest member has three words.
#[repr(C)]
union Data {
    flag: bool,
    text: *const c_char,
    number: u32,
    words: [usize; 3],
}

/// `pmix_info_t`.
#[repr(C)]
struct Info<'a> {
    key: [u8; 512],
    flags: u32,
    value: TypedData,
    text: PhantomData<&'a CStr>,
}

/// `pmix_value_t`.
#[repr(C)]
struct TypedData {
    kind: u16,
    data: Data,
}

impl<'a> Info<'a> {
    fn new((key, value): &'a (&str, Value)) -> Info<'a> {
        let value = match value {
            Value::Flag(flag) => TypedData { kind: 1, data: Data { flag: *flag } },
            Value::Text(text) => TypedData { kind: 3, data: Data { text: text.as_ptr() } },
            Value::Count(number) => TypedData { kind: 14, data: Data { number: *number } },
            Value::Rank(number) => TypedData { kind: 40, data: Data { number: *number } },
        };
        Info { key: terminated(key), flags: 0, value, text: PhantomData }
    }
}

/// `pmix_server_module_t`: a table of functions that grows with each version. A null pointer refuses a request.
pub type Module = [*const c_void; 64];

/// The loaded library. It is never unloaded.
pub struct Library(&'static libloading::Library);

impl Library {
    pub fn load(name: &str) -> Result<Library, String> {
        use libloading::os::unix::{Library as Loaded, RTLD_GLOBAL, RTLD_NOW};
        // SAFETY: this process exists to run the library's code. Its plugins need its symbols to be global.
        let loaded = unsafe { Loaded::open(Some(name), RTLD_NOW | RTLD_GLOBAL) }.map_err(|error| {
            let cause = std::error::Error::source(&error).unwrap_or(&error);
            format!("{cause}; install the package libpmix2 or pmix on every host")
        })?;
        Ok(Library(Box::leak(Box::new(loaded.into()))))
    }

    /// # Safety
    /// `F` must be the function's type.
    unsafe fn function<F: Copy>(&self, name: &str) -> Result<F, String> {
        // SAFETY: the caller gives the type, and the library stays loaded.
        unsafe { self.0.get::<F>(name.as_bytes()) }.map(|symbol| *symbol).map_err(|error| error.to_string())
    }

    /// The library's text is like "OpenPMIx 4.2.2 (PMIx Standard: 4.2)" or "3.2.3".
    pub fn major_version(&self) -> Result<u32, String> {
        // SAFETY: the function takes nothing and returns a static string.
        let text =
            unsafe { CStr::from_ptr(self.function::<unsafe extern "C" fn() -> _>("PMIx_Get_version")?()) };
        let text = text.to_string_lossy();
        match text.split(|char: char| !char.is_ascii_digit()).find_map(|digits| digits.parse().ok()) {
            Some(major @ 3..) => Ok(major),
            _ => Err(format!("libpmix has version {text}, and srun needs 3 or later")),
        }
    }

    /// # Safety
    /// Each entry of the module must be null, or a function of the type that libpmix expects there.
    pub unsafe fn start(
        &self,
        module: &'static mut Module,
        settings: &[(&str, Value)],
    ) -> Result<(), String> {
        type Init = unsafe extern "C" fn(*mut Module, *mut Info<'_>, usize) -> Status;
        const NAME: &str = "PMIx_server_init";
        let mut infos: Vec<Info> = settings.iter().map(Info::new).collect();
        // SAFETY: the library copies what it keeps of the settings.
        check(NAME, unsafe { self.function::<Init>(NAME)?(module, infos.as_mut_ptr(), infos.len()) })
    }

    pub fn register_program(
        &self,
        namespace: &str,
        own_ranks: usize,
        facts: &[(&str, Value)],
    ) -> Result<(), String> {
        type Register = unsafe extern "C" fn(
            *const u8,
            c_int,
            *mut Info<'_>,
            usize,
            Option<OnDone>,
            *mut c_void,
        ) -> Status;
        const NAME: &str = "PMIx_server_register_nspace";
        let name: [u8; 256] = terminated(namespace);
        let mut infos: Vec<Info> = facts.iter().map(Info::new).collect();
        // SAFETY: without a callback, the call returns when the library has copied the facts.
        check(NAME, unsafe {
            self.function::<Register>(NAME)?(
                name.as_ptr(),
                own_ranks as c_int,
                infos.as_mut_ptr(),
                infos.len(),
                None,
                null_mut(),
            )
        })
    }

    pub fn register_task(&self, task: &Proc) -> Result<(), String> {
        type Register =
            unsafe extern "C" fn(*const Proc, u32, u32, *const c_void, Option<OnDone>, *mut c_void) -> Status;
        const NAME: &str = "PMIx_server_register_client";
        let uid = rustix::process::geteuid().as_raw();
        let gid = rustix::process::getegid().as_raw();
        // SAFETY: the library copies the name.
        check(NAME, unsafe { self.function::<Register>(NAME)?(task, uid, gid, null(), None, null_mut()) })
    }

    /// Passes a local task's data to `on_data`, once the task has committed it.
    ///
    /// # Safety
    /// `on_data` must accept `context`.
    pub unsafe fn request_data(
        &self,
        task: &Proc,
        on_data: OnData,
        context: *mut c_void,
    ) -> Result<(), String> {
        type Request = unsafe extern "C" fn(*const Proc, OnData, *mut c_void) -> Status;
        const NAME: &str = "PMIx_server_dmodex_request";
        // SAFETY: the library copies the name.
        check(NAME, unsafe { self.function::<Request>(NAME)?(task, on_data, context) })
    }

    /// The library removes the files that its clients have registered, such as Open MPI's in `/dev/shm`.
    pub fn stop(self) -> Result<(), String> {
        const NAME: &str = "PMIx_server_finalize";
        // SAFETY: the function takes nothing, and no call follows it.
        check(NAME, unsafe { self.function::<unsafe extern "C" fn() -> Status>(NAME)?() })
    }
}

fn check(function: &str, status: Status) -> Result<(), String> {
    match status {
        SUCCESS | COMPLETED => Ok(()),
        _ => Err(format!("{function} has failed with status {status}")),
    }
}
