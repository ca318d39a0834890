//! Lets a program with Debian 12's static libstdc++ run with glibc 2.34, which Rocky Linux 9 has.
//!
//! `std::random_device` calls `arc4random`, which is new in glibc 2.36. So the program defines that function itself.
//! `dist/check-symbols` finds any further one.

#[unsafe(no_mangle)]
extern "C" fn arc4random() -> u32 {
    let mut bytes = [0u8; 4];
    // SAFETY: the pointer and the length are those of `bytes`.
    if unsafe { nix::libc::getentropy(bytes.as_mut_ptr().cast(), bytes.len()) } != 0 {
        // The function has no way to report an error.
        eprintln!("brickyard: the kernel gives no random bytes: {}", std::io::Error::last_os_error());
        std::process::abort();
    }
    u32::from_ne_bytes(bytes)
}
