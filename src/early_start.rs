//! Runs a job command before the constructors of RocksDB and AWS-LC, which would take a quarter of its start.
//!
//! The crate `commands` depends on neither library. All other commands begin in `main`, after every constructor.

use std::ffi::{CStr, OsStr, c_char, c_int};
use std::os::unix::ffi::OsStrExt;

/// The smallest arena that mimalloc accepts. Its default of 1 GiB has tables of 40 pages. It adds arenas when it needs them.
const FIRST_ARENA_BYTES: usize = 32 << 20;

/// The linker sorts constructors by this number, and puts those without one last. The standard library's has 99.
#[used]
#[unsafe(link_section = ".init_array.00200")]
static RUN_JOB_COMMAND: unsafe extern "C" fn(c_int, *const *const c_char) = run_job_command;

unsafe extern "C" {
    /// The C function `main`, under the name that `build.rs` gives it. It sets up Rust's runtime and calls `crate::main`.
    fn brickyard_c_main(argc: c_int, argv: *const *const c_char) -> c_int;
    /// What mimalloc's constructor calls. A second call changes nothing.
    fn _mi_auto_process_init();
    fn mi_reserve_os_memory(size: usize, commit: bool, allow_large: bool) -> c_int;
}

/// glibc gives a constructor the arguments of `main`. For any other command this one returns without an allocation.
unsafe extern "C" fn run_job_command(argc: c_int, argv: *const *const c_char) {
    let is_job_command = (0..argc.min(2) as usize).any(|index| {
        // SAFETY: `argv` has `argc` strings, which live as long as the process.
        let word = unsafe { CStr::from_ptr(*argv.add(index)) };
        commands::called(OsStr::from_bytes(word.to_bytes())).is_some()
    });
    if !is_job_command {
        return;
    }
    // SAFETY: glibc is initialised, and this is the only thread. The process exits here, so `main` runs once.
    unsafe {
        _mi_auto_process_init();
        // After a failure, the first allocation tries again and reports it.
        mi_reserve_os_memory(FIRST_ARENA_BYTES, true, false);
        // `std::process::exit` aborts once `main` has returned.
        nix::libc::exit(brickyard_c_main(argc, argv));
    }
}
