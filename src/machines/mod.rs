//! The commands for images and virtual machines. They work through a mount and need no credential.

pub mod cluster;
pub mod host;
pub mod image;
pub mod lab;
mod options;
pub mod vm;

use control::vm::Client;

use crate::admin::control_directory::ControlOptions;

fn client(control: &ControlOptions) -> anyhow::Result<Client> {
    Ok(Client::new(&control.root()?)?)
}

/// Text from a file or a guest, made safe for a terminal.
pub fn plain(text: &str) -> String {
    crate::term::show::path(text.as_bytes())
}

/// Prints what has been done to some VMs or nodes.
pub fn print_done(control: &ControlOptions, done: &str, names: &[String]) -> anyhow::Result<()> {
    control.print(&serde_json::json!({ done: names }), |_| {
        names.iter().for_each(|name| println!("{name}: {done}"))
    })
}

/// Prints each field that has a value on a line of its own.
pub fn print_fields(fields: impl IntoIterator<Item = (&'static str, Option<String>)>) {
    for (name, value) in fields {
        value.inspect(|value| println!("{:9} {}", format!("{name}:"), plain(value)));
    }
}
