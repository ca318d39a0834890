//! Ends the program with a message on a processor below x86-64-v2, for which it is compiled.
//!
//! The check runs before `main`, because the constructors of RocksDB and of the allocator may already use the newer
//! instructions. `is_x86_feature_detected!` would not do: it is constant for a feature that is compiled in.

use std::arch::x86_64::__cpuid;
use std::ffi::c_int;

/// What x86-64-v2 adds: the leaf of `cpuid`, the bit in `ecx`, and the flag in `/proc/cpuinfo`.
const NEEDED: [(u32, u32, &str); 7] = [
    (1, 0, " pni"),
    (1, 9, " ssse3"),
    (1, 13, " cx16"),
    (1, 19, " sse4_1"),
    (1, 20, " sse4_2"),
    (1, 23, " popcnt"),
    (0x8000_0001, 0, " lahf_lm"),
];

/// The linker sorts constructors by this number. Those of C and C++ code begin at 101.
#[used]
#[unsafe(link_section = ".init_array.00001")]
static CHECK: extern "C" fn() = check;

unsafe extern "C" {
    safe fn _exit(status: c_int) -> !;
}

/// It neither allocates nor formats, so that it runs no code with the newer instructions.
extern "C" fn check() {
    let mut is_too_old = false;
    for &(leaf, bit, flag) in &NEEDED {
        // SAFETY: every x86-64 processor has both leaves. Newer versions of Rust declare the function safe.
        #[allow(unused_unsafe)]
        let features = unsafe { __cpuid(leaf) }.ecx;
        if features & (1 << bit) == 0 {
            if !is_too_old {
                print("brickyard: this program needs an x86-64-v2 processor, and this one lacks:");
            }
            print(flag);
            is_too_old = true;
        }
    }
    if is_too_old {
        print("\nIn a virtual machine, choose a newer processor model, such as `host` or `Nehalem`.\n");
        _exit(1);
    }
}

fn print(text: &str) {
    // The exit code remains if standard error is closed.
    let _ = rustix::io::write(std::io::stderr(), text.as_bytes());
}
