//! Reads the disks and the firmware from the OVF descriptor of an OVA. The parser loads no external entities.

use std::collections::BTreeMap;

use quick_xml::events::{BytesStart, Event};
use quick_xml::{Reader, XmlVersion};

use super::Firmware;

/// What a descriptor says.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Appliance {
    /// The name of each disk's file, with its size if that is stated.
    pub disks: Vec<(String, Option<u64>)>,
    /// Set if VMware or VirtualBox has booted the guest by UEFI.
    pub firmware: Option<Firmware>,
}

/// By their names without a namespace.
fn attributes(element: &BytesStart<'_>) -> Result<BTreeMap<String, String>, quick_xml::Error> {
    let mut found = BTreeMap::new();
    for attribute in element.attributes() {
        let attribute = attribute?;
        let value = attribute.normalized_value(XmlVersion::Implicit1_0)?.into_owned();
        found.insert(attribute.key.local_name().into_inner().to_owned(), value);
    }
    Ok(found)
}

/// The name that a URI reference stands for. A `%` without two hexadecimal digits stays.
fn unescape(reference: &str) -> String {
    let mut parts = reference.split('%');
    let mut name = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let digits = part.get(..2).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()));
        match digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => name.extend([byte].into_iter().chain(part.bytes().skip(2))),
            None => name.extend("%".bytes().chain(part.bytes())),
        }
    }
    String::from_utf8_lossy(&name).into_owned()
}

impl Appliance {
    /// A descriptor has either a file's name or its URI reference. This decodes those that name no member as they are.
    pub fn decode_names(&mut self, is_member: impl Fn(&str) -> bool) {
        for (name, _) in self.disks.iter_mut().filter(|(name, _)| !is_member(name)) {
            *name = unescape(name);
        }
    }

    /// The error is the reason for a refusal.
    pub fn parse(text: &str) -> Result<Appliance, String> {
        let damaged = |error: quick_xml::Error| {
            format!(
                "its OVF descriptor is damaged: {:.200}",
                error.to_string().replace(char::is_control, " ")
            )
        };
        let (mut reader, mut files, mut ids, mut firmware) =
            (Reader::from_str(text), BTreeMap::new(), Vec::new(), None);
        loop {
            let element = match reader.read_event().map_err(damaged)? {
                Event::Start(element) | Event::Empty(element) => element,
                Event::Eof => break,
                _ => continue,
            };
            let attributes = attributes(&element).map_err(damaged)?;
            let get = |name: &str| attributes.get(name).cloned().unwrap_or_default();
            match element.local_name().into_inner() {
                "File" => _ = files.insert(get("id"), (get("href"), get("size").parse().ok())),
                // A disk without a file is an empty one.
                "Disk" => ids.extend(attributes.get("fileRef").cloned()),
                "Config" if get("key") == "firmware" && get("value") == "efi" => {
                    firmware = Some(Firmware::Uefi)
                }
                "Firmware" if get("type").starts_with("EFI") => firmware = Some(Firmware::Uefi),
                _ => {}
            }
        }
        match ids.iter().map(|id| files.get(id).cloned()).collect::<Option<Vec<_>>>() {
            Some(disks) if !disks.is_empty() => Ok(Appliance { disks, firmware }),
            _ => Err("its OVF descriptor does not name the files of its disks".into()),
        }
    }
}
