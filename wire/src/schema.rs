//! Describes the serde encoding of a type as text, so that tests can pin it.
//!
//! A [`Schema`] has one line for each struct and each enum variant that a type can contain. Postcard writes
//! fields by position and variants by index, so equal lines mean equal bytes.
//!
//! A type appears under its serde name, without its module, so moving it changes no line
//! (`a_type_appears_under_its_serde_name`).
//!
//! Each protocol version has its own pinned file. The file of a released version is frozen: a type may differ from it
//! only in a [`Since`](crate::version::Since) field or an [`Added`](crate::version::Added) variant
//! (`released_schema_allows_only_gated_additions`).
//!
//! The description comes from running a type's `Deserialize` until every variant was visited. The crate
//! `serde-reflection` works the same way, but cannot describe two instances of one generic type, such as `Result`.

use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::de::value::{Error, U32Deserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Error as _, Visitor};

use crate::codec;
use crate::version::{FORMAT_BASE, PROTOCOL_VERSION, RELEASED_VERSION};

/// Set this variable to let a test write the pinned file of an unreleased version.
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

/// Adds the types of one pinned file to a schema.
pub type Describe = fn(&mut Schema) -> Result<&mut Schema, Error>;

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

    /// The lines of the types that `add` adds, as protocol version `version` encodes them.
    ///
    /// # Errors
    /// Those of `add`.
    pub fn lines_in(version: u16, add: Describe) -> Result<Vec<String>, Error> {
        let mut schema = Schema::default();
        codec::in_version(version, || add(&mut schema).map(drop))?;
        Ok(schema.lines())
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

/// Compares some types with the file `NAME-VERSION.txt` in `dir`, for each version that this program speaks. The first
/// line of a file is its title.
///
/// With [`UPDATE_VARIABLE`] set, this rewrites the file of an unreleased version.
///
/// # Panics
/// With the lines that differ and what to do.
pub fn assert_pinned(dir: &Path, name: &str, add: Describe) {
    for version in FORMAT_BASE..=PROTOCOL_VERSION {
        let file = dir.join(format!("{name}-{version}.txt"));
        if let Err(message) = check(&file, version, add) {
            panic!("{}: {message}", file.display());
        }
    }
}

fn check(file: &Path, version: u16, add: Describe) -> Result<(), String> {
    let current = Schema::lines_in(version, add).map_err(|error| error.to_string())?;
    let is_released = version <= RELEASED_VERSION;
    if !is_released && std::env::var_os(UPDATE_VARIABLE).is_some() {
        let text = format!("protocol {version}\n{}\n", current.join("\n"));
        return std::fs::write(file, text).map_err(|error| error.to_string());
    }
    let pinned = std::fs::read_to_string(file).map_err(|error| error.to_string())?;
    let pinned: Vec<String> = pinned.lines().skip(1).map(str::to_owned).collect();
    if !is_released && pinned != current {
        return Err(format!("it is out of date: run this test with {UPDATE_VARIABLE}=1"));
    }
    match ungated_changes(&pinned, &current).as_slice() {
        [] => Ok(()),
        changes => Err(format!(
            "a released encoding has changed:\n{}\nMake a new field a Since<{PROTOCOL_VERSION}, T>. Put a new variant \
             last, with an Added<{PROTOCOL_VERSION}, T>. If only a name has changed, change it in the pinned \
             files too.",
            changes.join("\n")
        )),
    }
}

/// The lines that were changed or removed, and the variants without a gate that a pinned enum has gained.
fn ungated_changes(pinned: &[String], current: &[String]) -> Vec<String> {
    let enum_of = |line: &str| line.split_once(" #").map(|(name, _)| name.to_owned());
    let pinned_enums: BTreeSet<String> = pinned.iter().filter_map(|line| enum_of(line)).collect();
    let removed = pinned.iter().filter(|line| !current.contains(line));
    let ungated = current.iter().filter(|line| {
        !pinned.contains(line)
            && enum_of(line).is_some_and(|name| pinned_enums.contains(&name))
            && !line.contains("Added<")
    });
    removed.map(|line| format!("- {line}")).chain(ungated.map(|line| format!("+ {line}"))).collect()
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
        let mut shape = String::new();
        let value = seed.deserialize(Probe { schema: self.schema, shape: &mut shape })?;
        // A field of a later version has no shape.
        if !shape.is_empty() {
            if !self.shape.ends_with(['[', '(', ' ']) {
                self.shape.push_str(", ");
            }
            if let Some(name) = self.names.get(self.next) {
                self.shape.push_str(&format!("{name}: "));
            }
            self.shape.push_str(&shape);
        }
        self.next += 1;
        Ok(Some(value))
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
    use crate::version::{Added, Since};

    /// Defines a module with a request whose innermost enum has the given variants.
    macro_rules! version {
        ($module:ident: $($variants:tt)*) => {
            mod $module {
                use super::*;

                #[derive(Deserialize)]
                enum Inner { $($variants)* }

                #[derive(Deserialize)]
                enum Request { Ping, Put { items: Vec<Option<Inner>>, done: Result<u8, bool> } }

                pub fn lines(version: u16) -> Vec<String> {
                    Schema::lines_in(version, Schema::add::<Request>).unwrap()
                }
            }
        };
    }

    version!(pinned: A, B { size: u32, mode: u32 });
    version!(wider: A, B { size: u64, mode: u32 });
    version!(swapped: A, B { mode: u32, size: u32 });
    version!(inserted: A, C, B { size: u32, mode: u32 });
    version!(appended: A, B { size: u32, mode: u32 }, C);
    version!(gated: A, B { owner: Since<4, u8>, size: u32, mode: u32 }, C(Added<4, u8>));

    #[test]
    fn every_nested_variant_is_described() {
        let expected = "Inner #0 A
Inner #1 B { size: u32, mode: u32 }
Request #0 Ping
Request #1 Put { items: [?Inner], done: Result<u8, bool> }
Result<u8, bool> #0 Ok u8
Result<u8, bool> #1 Err bool";
        assert_eq!(pinned::lines(3).join("\n"), expected);
    }

    #[test]
    fn a_type_appears_under_its_serde_name() {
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
    fn released_schema_allows_only_gated_additions() {
        let released = pinned::lines(3);
        for changed in [wider::lines, swapped::lines, inserted::lines] {
            let changes = ungated_changes(&released, &changed(3));
            assert_eq!(changes[0], "- Inner #1 B { size: u32, mode: u32 }");
        }
        assert_eq!(ungated_changes(&released, &appended::lines(3)), ["+ Inner #2 C"]);
        assert_eq!(ungated_changes(&released, &gated::lines(3)), [""; 0]);
        assert!(gated::lines(4).contains(&"Inner #1 B { owner: u8, size: u32, mode: u32 }".to_owned()));
    }
}
