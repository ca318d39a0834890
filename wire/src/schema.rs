//! Describes the serde encoding of a type as text, so that tests can pin it.
//!
//! A [`Schema`] has one line for each struct and each enum variant that a type can contain. Postcard writes
//! fields by position and variants by index, so equal lines mean equal bytes.
//!
//! A type appears under its serde name, without its module. Moving it, or renaming it with `#[serde(rename)]`, changes
//! no line (`renamed_type_keeps_its_serde_name`).
//!
//! The description comes from running a type's `Deserialize` until every variant was visited. The crate
//! `serde-reflection` works the same way, but cannot describe two instances of one generic type, such as `Result`.

use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::de::value::{Error, U32Deserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Error as _, Visitor};

/// Set this variable to let a test write its pinned file, where the rules allow the change.
pub const UPDATE_VARIABLE: &str = "BRICKYARD_PIN";

/// Sample byte strings: a valid file name, and for the `deflated` module a compressed empty list.
const BYTES_SAMPLES: [&[u8]; 2] = [b"a", &[0x63, 0, 0]];

/// The encodings of some types.
#[derive(Debug, Default)]
pub struct Schema {
    /// The description of each struct, and of each variant by its index. Types appear with their full Rust paths.
    lines: BTreeMap<(&'static str, Option<u32>), String>,
    /// The serde name of each type, by its Rust path without generic arguments.
    serde_names: BTreeMap<&'static str, &'static str>,
    /// For each enum, how many of its variants are described with everything they contain.
    finished: BTreeMap<&'static str, u32>,
    /// The types that enclose the value being described.
    enclosing: Vec<&'static str>,
    /// Counts the enums met that still have variants to visit.
    unfinished: usize,
}

/// Which changes a pinned schema allows without a new version number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Allowed {
    /// None: two programs with one protocol number must understand each other's messages.
    Nothing,
    /// New variants at the end of an enum: what is already stored stays readable.
    NewVariants,
}

impl Schema {
    /// Adds a type and everything it can contain.
    ///
    /// # Errors
    /// The type contains itself, or rejects the sample values.
    pub fn add<T: DeserializeOwned>(&mut self) -> Result<&mut Self, Error> {
        loop {
            self.unfinished = 0;
            T::deserialize(Probe { schema: self, shape: &mut String::new() })?;
            if self.unfinished == 0 {
                return Ok(self);
            }
        }
    }

    /// The sorted lines.
    pub fn lines(&self) -> Vec<String> {
        let mut lines: Vec<_> = self
            .lines
            .iter()
            .map(|((name, index), shape)| (self.with_serde_names(name), index, self.with_serde_names(shape)))
            .collect();
        lines.sort();
        let line = |(name, index, shape): (String, &Option<u32>, String)| match index {
            Some(index) => format!("{name} #{index} {shape}"),
            None => format!("{name} {shape}"),
        };
        lines.into_iter().map(line).collect()
    }

    /// Compares with a pinned file whose first line is `version`, for example `protocol 1`.
    ///
    /// With [`UPDATE_VARIABLE`] set, this rewrites the file if the version is new or `allowed` covers the change.
    ///
    /// # Panics
    /// With the lines that differ and what to do.
    pub fn assert_pinned(&self, file: &Path, version: &str, allowed: Allowed) {
        if let Err(message) = self.check(file, version, allowed) {
            panic!("{message}");
        }
    }

    fn check(&self, file: &Path, version: &str, allowed: Allowed) -> Result<(), String> {
        let pinned = std::fs::read_to_string(file).map_err(|error| format!("{}: {error}", file.display()))?;
        let current = format!("{version}\n{}\n", self.lines().join("\n"));
        if pinned == current {
            return Ok(());
        }
        compare(&pinned, &current, allowed).map_err(|changes| {
            format!(
                "the encoding differs from {}:\n{changes}Raise the number in \"{version}\", then run this test with \
                 {UPDATE_VARIABLE}=1. If only a name has changed, keep the old one with #[serde(rename)].",
                file.display()
            )
        })?;
        if std::env::var_os(UPDATE_VARIABLE).is_none() {
            return Err(format!("{} is out of date: run this test with {UPDATE_VARIABLE}=1", file.display()));
        }
        std::fs::write(file, current).map_err(|error| format!("{}: {error}", file.display()))
    }

    /// Records the serde name of `T`, and returns its full Rust name.
    fn register<T>(&mut self, serde_name: &'static str) -> &'static str {
        let name = type_name::<T>();
        self.serde_names.insert(name.split_once('<').map_or(name, |(path, _)| path), serde_name);
        name
    }

    /// Replaces each Rust path in `text` by its serde name, or by its last segment if it has none, like `Vec`.
    ///
    /// `Range` is decoded through a tuple. A tuple's name is not a path, so it stays.
    fn with_serde_names(&self, text: &str) -> String {
        let is_separator = |char: char| !(char.is_alphanumeric() || matches!(char, '_' | ':'));
        let mut replaced = String::new();
        for piece in text.split_inclusive(is_separator) {
            let path = piece.trim_end_matches(is_separator);
            let last_segment = path.rsplit("::").next().unwrap_or(path);
            replaced.push_str(self.serde_names.get(path).copied().unwrap_or(last_segment));
            replaced.push_str(&piece[path.len()..]);
        }
        replaced
    }

    /// Runs `describe` inside the type `name`.
    fn inside<T>(
        &mut self,
        name: &'static str,
        describe: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if self.enclosing.contains(&name) {
            return Err(Error::custom(format!("{name} contains itself")));
        }
        self.enclosing.push(name);
        let value = describe(self);
        self.enclosing.pop();
        value
    }
}

/// Whether `current` may replace `pinned`. The error lists the differences.
fn compare(pinned: &str, current: &str, allowed: Allowed) -> Result<(), String> {
    let (old, new): (BTreeSet<_>, BTreeSet<_>) = (pinned.lines().collect(), current.lines().collect());
    let new_version = pinned.lines().next() != current.lines().next();
    if new_version || (allowed == Allowed::NewVariants && old.is_subset(&new)) {
        return Ok(());
    }
    let removed = old.difference(&new).map(|line| format!("- {line}\n"));
    Err(removed.chain(new.difference(&old).map(|line| format!("+ {line}\n"))).collect())
}

/// A deserializer that makes up a value and appends its shape to a text.
struct Probe<'a> {
    schema: &'a mut Schema,
    shape: &'a mut String,
}

impl Probe<'_> {
    /// Describes `count` values between brackets, with their names if they have any.
    fn list<'de, V: Visitor<'de>>(
        self,
        [open, close]: [&str; 2],
        count: usize,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.shape.push_str(open);
        let value =
            visitor.visit_seq(Items { schema: self.schema, shape: self.shape, next: 0, count, names });
        self.shape.push_str(close);
        value
    }

    /// Describes a struct on a line of its own, and refers to it by name.
    fn named<T>(
        self,
        serde_name: &'static str,
        describe: impl FnOnce(Probe<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let (name, mut shape) = (self.schema.register::<T>(serde_name), String::new());
        self.shape.push_str(name);
        let value = self.schema.inside(name, |schema| describe(Probe { schema, shape: &mut shape }))?;
        self.schema.lines.insert((name, None), shape);
        Ok(value)
    }
}

macro_rules! primitives {
    ($($method:ident $name:literal $visit:ident($($sample:expr)?);)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.shape.push_str($name);
            visitor.$visit($($sample)?)
        }
    )*};
}

impl<'de> de::Deserializer<'de> for Probe<'_> {
    type Error = Error;

    primitives! {
        deserialize_bool "bool" visit_bool(true);
        deserialize_u8 "u8" visit_u8(1);
        deserialize_u16 "u16" visit_u16(1);
        deserialize_u32 "u32" visit_u32(1);
        deserialize_u64 "u64" visit_u64(1);
        deserialize_u128 "u128" visit_u128(1);
        deserialize_i8 "i8" visit_i8(1);
        deserialize_i16 "i16" visit_i16(1);
        deserialize_i32 "i32" visit_i32(1);
        deserialize_i64 "i64" visit_i64(1);
        deserialize_f32 "f32" visit_f32(1.0);
        deserialize_f64 "f64" visit_f64(1.0);
        deserialize_char "char" visit_char('a');
        deserialize_str "text" visit_str("a");
        deserialize_string "text" visit_str("a");
        deserialize_unit "()" visit_unit();
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.shape.push_str("bytes");
        let deflated = self.schema.enclosing.last().is_some_and(|name| name.contains("::deflated::"));
        visitor.visit_bytes(BYTES_SAMPLES[usize::from(deflated)])
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.shape.push('?');
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.list(["[", "]"], 1, &[], visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        self.list(["(", ")"], count, &[], visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.shape.push_str("map(");
        let value = visitor.visit_map(Items {
            schema: self.schema,
            shape: self.shape,
            next: 0,
            count: 2,
            names: &[],
        });
        self.shape.push(')');
        value
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        serde_name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.schema.register::<V::Value>(serde_name);
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        serde_name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.named(serde_name, |probe| visitor.visit_newtype_struct(probe))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        serde_name: &'static str,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.named(serde_name, |probe| probe.deserialize_tuple(count, visitor))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        serde_name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.named(serde_name, |probe| de::VariantAccess::struct_variant(probe, fields, visitor))
    }

    /// Visits the first variant that still has something to describe.
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        serde_name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let (name, count) = (self.schema.register::<V::Value>(serde_name), variants.len() as u32);
        self.shape.push_str(name);
        let finished = self.schema.finished.get(name).copied().unwrap_or(0);
        let index = if finished < count { finished } else { 0 };
        let mut shape =
            format!("{} ", variants.get(index as usize).ok_or_else(|| Error::custom("an empty enum"))?);
        let before = self.schema.unfinished;
        let value = self.schema.inside(name, |schema| {
            visitor.visit_enum(Variant { index, probe: Probe { schema, shape: &mut shape } })
        })?;
        self.schema.lines.insert((name, Some(index)), shape.trim_end().to_owned());
        let finished = finished.max(index + u32::from(self.schema.unfinished == before));
        self.schema.finished.insert(name, finished);
        self.schema.unfinished += usize::from(finished < count);
        Ok(value)
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom(format!("postcard cannot decode {}", type_name::<V::Value>())))
    }

    serde::forward_to_deserialize_any! { identifier ignored_any }
}

/// The values of a list, tuple, struct or map.
struct Items<'a> {
    schema: &'a mut Schema,
    shape: &'a mut String,
    next: usize,
    count: usize,
    names: &'static [&'static str],
}

impl<'de> de::SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        if self.next == self.count {
            return Ok(None);
        }
        if self.next > 0 {
            self.shape.push_str(", ");
        }
        if let Some(name) = self.names.get(self.next) {
            self.shape.push_str(&format!("{name}: "));
        }
        self.next += 1;
        seed.deserialize(Probe { schema: self.schema, shape: self.shape }).map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        de::SeqAccess::next_element_seed(self, seed)?.ok_or_else(|| Error::custom("a value without a key"))
    }
}

/// The variant that was chosen.
struct Variant<'a> {
    index: u32,
    probe: Probe<'a>,
}

impl<'de, 'a> de::EnumAccess<'de> for Variant<'a> {
    type Error = Error;
    type Variant = Probe<'a>;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Probe<'a>), Error> {
        Ok((seed.deserialize(U32Deserializer::<Error>::new(self.index))?, self.probe))
    }
}

impl<'de> de::VariantAccess<'de> for Probe<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        self.list(["(", ")"], count, &[], visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.list(["{ ", " }"], fields.len(), fields, visitor)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, dead_code)]
mod tests {
    use serde::Deserialize;

    use super::*;

    /// Defines a module with a request whose innermost enum has the given variants.
    macro_rules! version {
        ($module:ident: $($variants:tt)*) => {
            mod $module {
                use super::*;

                #[derive(Deserialize)]
                enum Inner { $($variants)* }

                #[derive(Deserialize)]
                enum Request { Ping, Put { items: Vec<Option<Inner>>, done: Result<u8, bool> } }

                pub fn text(version: u32) -> String {
                    format!("protocol {version}\n{}", Schema::default().add::<Request>().unwrap().lines().join("\n"))
                }
            }
        };
    }

    version!(pinned: A, B { size: u32, mode: u32 });
    version!(wider: A, B { size: u64, mode: u32 });
    version!(swapped: A, B { mode: u32, size: u32 });
    version!(inserted: A, C, B { size: u32, mode: u32 });
    version!(appended: A, B { size: u32, mode: u32 }, C);

    #[test]
    fn every_nested_variant_is_described() {
        let expected = "protocol 1
Inner #0 A
Inner #1 B { size: u32, mode: u32 }
Request #0 Ping
Request #1 Put { items: [?Inner], done: Result<u8, bool> }
Result<u8, bool> #0 Ok u8
Result<u8, bool> #1 Err bool";
        assert_eq!(pinned::text(1), expected);
    }

    #[test]
    fn renamed_type_keeps_its_serde_name() {
        #[derive(Deserialize)]
        #[serde(rename = "OldId")]
        struct Id(u8);

        #[derive(Deserialize)]
        #[serde(rename = "OldEntry")]
        struct Entry {
            id: Id,
            range: std::ops::Range<u64>,
        }

        #[derive(Deserialize)]
        #[serde(rename = "OldReply")]
        enum Reply<T> {
            #[serde(rename = "OldFound")]
            Found(T),
        }

        let expected = [
            "(u64, u64) { start: u64, end: u64 }",
            "OldEntry { id: OldId, range: (u64, u64) }",
            "OldId u8",
            "OldReply<Vec<OldEntry>> #0 OldFound [OldEntry]",
        ];
        assert_eq!(Schema::default().add::<Reply<Vec<Entry>>>().unwrap().lines(), expected);
    }

    #[test]
    fn one_changed_field_needs_a_new_number() {
        for changed in [wider::text, swapped::text, inserted::text] {
            for allowed in [Allowed::Nothing, Allowed::NewVariants] {
                let changes = compare(&pinned::text(1), &changed(1), allowed).unwrap_err();
                assert!(changes.contains("- Inner #1 B { size: u32, mode: u32 }"), "{changes}");
                assert_eq!(compare(&pinned::text(1), &changed(2), allowed), Ok(()));
            }
        }
    }

    #[test]
    fn new_variant_is_allowed_on_disk_but_not_on_the_wire() {
        assert_eq!(compare(&pinned::text(1), &appended::text(1), Allowed::NewVariants), Ok(()));
        assert_eq!(
            compare(&pinned::text(1), &appended::text(1), Allowed::Nothing),
            Err("+ Inner #2 C\n".into())
        );
    }
}
