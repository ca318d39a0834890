//! Grid Engine's commands.

pub(crate) mod places;
pub(crate) mod qacct;
pub(crate) mod qalter;
pub(crate) mod qconf;
pub(crate) mod qdel;
pub(crate) mod qhold;
pub(crate) mod qhost;
pub(crate) mod qmod;
pub(crate) mod qquota;
pub(crate) mod qresub;
pub(crate) mod qrsh;
pub(crate) mod qselect;
pub(crate) mod qstat;
pub(crate) mod qsub;
pub(crate) mod resources;
pub(crate) mod wait;
pub(crate) mod xml;

use crate::invocation::Main;

/// Grid Engine's commands by their names.
pub const COMMANDS: [(&str, Main); 15] = [
    ("qsub", qsub::main),
    ("qstat", qstat::main),
    ("qdel", qdel::main),
    ("qhold", qhold::hold),
    ("qrls", qhold::release),
    ("qmod", qmod::main),
    ("qacct", qacct::main),
    ("qalter", qalter::main),
    ("qresub", qresub::main),
    ("qhost", qhost::main),
    ("qconf", qconf::main),
    ("qquota", qquota::main),
    ("qselect", qselect::main),
    ("qrsh", qrsh::qrsh),
    ("qlogin", qrsh::qlogin),
];
