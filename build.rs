//! The linker's arguments for a quick start of the program.

use std::io::{ErrorKind, Result};
use std::path::{Path, PathBuf};
use std::process::Command;

const STATIC_LIBSTDCXX: &str = "libstdc++.a";

/// Makes RocksDB's `-lstdc++` find the static library, if this host has it. The shared one would be loaded at every start.
fn prefer_static_libstdcxx(out_dir: &Path) -> Result<()> {
    let linker = std::env::var_os("RUSTC_LINKER").unwrap_or_else(|| "cc".into());
    let answer = Command::new(linker).arg(format!("-print-file-name={STATIC_LIBSTDCXX}")).output()?;
    let library = PathBuf::from(String::from_utf8_lossy(&answer.stdout).trim_end());
    let link = out_dir.join(STATIC_LIBSTDCXX);
    match std::fs::remove_file(&link) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        other => other?,
    }
    // The answer is the bare name if the library is missing.
    if library.is_absolute() {
        std::os::unix::fs::symlink(&library, link)?;
        println!("cargo::rerun-if-changed={}", library.display());
        // The linker searches this directory before the compiler's own, which also has the shared library.
        println!("cargo::rustc-link-search=native={}", out_dir.display());
    }
    Ok(())
}

fn main() -> Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    // `src/early_start.rs` calls the C function `main`, which Rust does not let a program declare under that name.
    println!("cargo::rustc-link-arg=-Wl,--defsym=brickyard_c_main=main");
    prefer_static_libstdcxx(Path::new(&std::env::var_os("OUT_DIR").ok_or(ErrorKind::NotFound)?))
}
