//! The XML documents of `qstat` and `qhost`.

use std::fmt::Display;
use std::io::{self, Write};

use quick_xml::Writer;
use quick_xml::events::{BytesDecl, BytesEnd, BytesStart, BytesText, Event};

pub(crate) struct Xml<W: Write>(Writer<W>);

/// Replaces the characters that XML cannot hold, not even escaped.
fn representable(text: &str) -> String {
    text.replace(
        |char: char| {
            (char.is_control() && !matches!(char, '\t' | '\n')) || matches!(char, '\u{fffe}' | '\u{ffff}')
        },
        "\u{fffd}",
    )
}

impl<W: Write> Xml<W> {
    /// Writes a whole document.
    pub fn document(
        out: W,
        root: &str,
        content: impl FnOnce(&mut Xml<W>) -> io::Result<()>,
    ) -> io::Result<()> {
        Xml::document_with(out, root, &[], content)
    }

    /// The same for a root with attributes.
    pub fn document_with(
        out: W,
        root: &str,
        attributes: &[(&str, &str)],
        content: impl FnOnce(&mut Xml<W>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut xml = Xml(Writer::new_with_indent(out, ' ', 2));
        xml.0.write_event(Event::Decl(BytesDecl::new("1.0", None, None)))?;
        xml.element(root, attributes, content)?;
        writeln!(xml.0.get_mut())
    }

    pub fn element(
        &mut self,
        name: &str,
        attributes: &[(&str, &str)],
        content: impl FnOnce(&mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut start = BytesStart::new(name);
        attributes
            .iter()
            .for_each(|(key, value)| start.push_attribute((*key, representable(value).as_str())));
        self.0.write_event(Event::Start(start))?;
        content(self)?;
        self.0.write_event(Event::End(BytesEnd::new(name)))
    }

    pub fn text_with(
        &mut self,
        name: &str,
        attributes: &[(&str, &str)],
        text: impl Display,
    ) -> io::Result<()> {
        self.element(name, attributes, |xml| {
            xml.0.write_event(Event::Text(BytesText::new(&representable(&text.to_string()))))
        })
    }

    pub fn text(&mut self, name: &str, text: impl Display) -> io::Result<()> {
        self.text_with(name, &[], text)
    }
}
