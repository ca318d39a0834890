//! The ioctls of `chattr` and `lsattr`.

use rustix::io::Errno;
use wire::id::Ino;
use wire::meta::FileFlags;

use super::Adapter;
use crate::mount::convert::errno;
use crate::mount::kernel::Reply;
use crate::mount::lookups::Caller;

/// A pair of ioctls that get and set flags. The flags are the first 32 bits of the argument.
struct Interface {
    get: u32,
    set: u32,
    immutable: u32,
    append_only: u32,
}

/// `FS_IOC_GETFLAGS` with `FS_IOC_SETFLAGS`, and `FS_IOC_FSGETXATTR` with `FS_IOC_FSSETXATTR`.
const INTERFACES: [Interface; 2] = [
    Interface { get: 0x8008_6601, set: 0x4008_6602, immutable: 0x10, append_only: 0x20 },
    Interface { get: 0x801c_581f, set: 0x401c_5820, immutable: 0x08, append_only: 0x10 },
];
/// The size of the larger argument, in bytes.
const MAX_ARGUMENT_BYTES: u32 = 28;

impl Interface {
    fn encode(&self, flags: FileFlags, bytes: u32) -> Vec<u8> {
        let bits =
            (u32::from(flags.immutable) * self.immutable) | (u32::from(flags.append_only) * self.append_only);
        let mut argument = bits.to_ne_bytes().to_vec();
        argument.resize(bytes.min(MAX_ARGUMENT_BYTES) as usize, 0);
        argument
    }

    /// `None` if the argument asks for anything else, such as another flag or a project.
    fn decode(&self, argument: &[u8]) -> Option<FileFlags> {
        let (bits, rest) = argument.split_first_chunk()?;
        let bits = u32::from_ne_bytes(*bits);
        // `FS_IOC_SETFLAGS` is declared with a long, but programs pass an int.
        let is_plain = bits & !(self.immutable | self.append_only) == 0
            && (rest.len() <= 4 || rest.iter().all(|byte| *byte == 0));
        is_plain.then_some(FileFlags {
            immutable: bits & self.immutable != 0,
            append_only: bits & self.append_only != 0,
        })
    }
}

impl Adapter {
    pub(super) fn ioctl(
        &self,
        (ino, caller): (Ino, Caller),
        command: u32,
        (argument, out_bytes): (&[u8], u32),
        reply: Reply,
    ) {
        let Some(interface) =
            INTERFACES.iter().find(|interface| [interface.get, interface.set].contains(&command))
        else {
            return reply.error(Errno::NOTTY);
        };
        let wanted = (command == interface.set).then(|| interface.decode(argument));
        let recheck = self.recheck(caller, ino);
        self.spawn(reply, |client, reply| async move {
            if wanted.is_some() {
                or_reply!(reply, recheck.owner().await);
            }
            let flags = or_reply!(reply, client.flags(ino).await);
            match wanted {
                None => return reply.ordered(&interface.encode(flags, out_bytes)),
                Some(None) => return reply.error(Errno::OPNOTSUPP),
                Some(Some(wanted)) if wanted == flags => {}
                // Linux before 5.13 leaves this check to the filesystem.
                Some(Some(_)) if caller.uid != 0 => return reply.error(Errno::PERM),
                Some(Some(wanted)) => or_reply!(reply, client.set_flags(ino, wanted).await),
            }
            reply.ordered(&[]);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_two_flags_can_be_set() {
        let append_only = FileFlags { immutable: false, append_only: true };
        for (interface, bytes) in INTERFACES.iter().zip([4, 28]) {
            assert_eq!(interface.decode(&interface.encode(append_only, bytes)), Some(append_only));
            assert_eq!(
                [&0x80u32.to_ne_bytes()[..], &[]].map(|argument| interface.decode(argument)),
                [None; 2]
            );
        }
        let with_project = [[0; 12].as_slice(), &7u32.to_ne_bytes(), &[0; 12]].concat();
        assert_eq!(INTERFACES[1].decode(&with_project), None);
    }
}
