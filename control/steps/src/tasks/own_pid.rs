//! Gives a process its own pid in a variable. The standard library fixes the environment before the pid is known.

use std::ffi::{CString, c_char};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// The digits of the largest pid, and a zero byte.
const ROOM: usize = 11;

unsafe extern "C" {
    static mut environ: *const *const c_char;
}

/// The same program, arguments and directory, with only the variables that `command` sets, and with the pid in `name`.
pub(super) fn announcing(command: &Command, name: &str) -> io::Result<Command> {
    let set =
        command.get_envs().filter(|(own, _)| *own != name).filter_map(|(own, value)| Some((own, value?)));
    let entries = set.map(|(own, value)| CString::new([own.as_bytes(), b"=", value.as_bytes()].concat()));
    let entries: Vec<CString> = entries.collect::<Result<_, _>>()?;
    let mut own = [name.as_bytes(), b"=", &[0; ROOM]].concat();
    // The addresses of the entries and of `own`, and a null pointer.
    let mut table = vec![0usize; entries.len() + 2];
    let install = move || {
        let digits = own.len() - ROOM;
        write!(&mut own[digits..], "{}", std::process::id())?;
        let addresses = entries.iter().map(|entry| entry.as_ptr()).chain([own.as_ptr().cast()]);
        table.iter_mut().zip(addresses).for_each(|(place, entry)| *place = entry.expose_provenance());
        // SAFETY: the child has one thread, and the closure owns the table and its entries until the program is executed.
        unsafe { environ = table.as_ptr().cast() };
        Ok(())
    };
    // A command without variables of its own passes `environ` on.
    let mut plain = Command::new(command.get_program());
    plain.args(command.get_args());
    command.get_current_dir().into_iter().for_each(|dir| _ = plain.current_dir(dir));
    // SAFETY: the closure allocates nothing, so it may run between fork and exec.
    unsafe { plain.pre_exec(install) };
    Ok(plain)
}
