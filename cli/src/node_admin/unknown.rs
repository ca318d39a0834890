//! `brickyard node unknown`.

use anyhow::Result;
use files::clock::now_ms;
use files::units;
use nodes::boot::unknown::{self, Client, Unknown};

use super::{inventory, site};
use crate::connect::control_directory::{ControlOptions, print_done};
use crate::term::show::Table;

fn ago(at_s: i64) -> String {
    format!("{} ago", units::duration((now_ms() / 1000).saturating_sub(at_s).max(0).unsigned_abs()))
}

pub fn run(control: &ControlOptions, forget: bool) -> Result<()> {
    let site = site(control)?;
    if forget {
        unknown::forget(&site)?;
        return print_done(control, "forgotten", &["unknown machines".to_owned()]);
    }
    control.print(&unknown::list(&site, &inventory::load(&site)?)?, |machines| {
        let mut table = Table::new(&["mac", "client", "first seen", "last seen"]);
        for Unknown { mac, client, first_seen, last_seen } in machines {
            let client = match client {
                Client::Bios => "bios",
                Client::Uefi => "uefi",
                Client::Other => "other",
            };
            table.row([mac.to_string(), client.to_owned(), ago(*first_seen), ago(*last_seen)]);
        }
        print!("{table}");
    })
}
