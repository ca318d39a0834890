//! Lets a program that was built with GCC 12 run with the libstdc++ of GCC 11, which Rocky Linux 9 has.
//!
//! GCC 12 gave `std::condition_variable::wait` the symbol version `GLIBCXX_3.4.30`. RocksDB needs no other symbol of that
//! version, so the program defines this one itself. `dist/check-symbols` finds any further one.

use nix::libc::{pthread_cond_t, pthread_cond_wait, pthread_mutex_t};

/// The start of `std::unique_lock<std::mutex>`. A `std::mutex` holds only a `pthread_mutex_t`.
#[repr(C)]
struct UniqueLock {
    mutex: *mut pthread_mutex_t,
}

/// `std::condition_variable::wait(std::unique_lock<std::mutex>&)`. The object holds only a `pthread_cond_t`.
#[unsafe(export_name = "_ZNSt18condition_variable4waitERSt11unique_lockISt5mutexE")]
unsafe extern "C" fn wait(condition: *mut pthread_cond_t, lock: *const UniqueLock) {
    // SAFETY: C++ passes live objects and a locked mutex. Their layouts are part of libstdc++'s ABI, because its headers
    // inline the same access for `wait_until`. With a locked, plain mutex the call cannot fail.
    unsafe { pthread_cond_wait(condition, (*lock).mutex) };
}
