//! What a stream in a VM's directory is for. The end of its name says so.

use files::disk;

/// The purpose of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The console if it has no words, or else a command without input.
    Plain,
    /// A command with input.
    Input,
    /// A command whose output takes no space in the guest, and arrives in large pieces.
    Download,
    /// The same with input.
    Upload,
    /// A snapshot, whose name is the only word. Each output frame has the bytes done and the total.
    Snapshot,
    /// One VNC connection.
    Display,
}

impl Kind {
    const ALL: &[Kind] = &[Kind::Input, Kind::Download, Kind::Upload, Kind::Snapshot, Kind::Display];

    fn suffix(self) -> &'static str {
        match self {
            Kind::Plain => "",
            Kind::Input => ".input",
            Kind::Download => ".download",
            Kind::Upload => ".upload",
            Kind::Snapshot => ".snapshot",
            Kind::Display => ".display",
        }
    }

    /// An unused name for a stream of this kind.
    pub fn new_name(self) -> String {
        disk::unique() + self.suffix()
    }

    /// The kind of the stream with this name.
    pub fn of(name: &str) -> Kind {
        Kind::ALL.iter().copied().find(|kind| name.ends_with(kind.suffix())).unwrap_or(Kind::Plain)
    }
}
