//! A deserializer that makes up a command. It reaches every variant and field, including those that are added later.
//!
//! Most random commands would fail. The values therefore come from the state, by the serde names of types and fields.
//! The values of one command describe one inode and one replica, so that they fit together.

use std::collections::HashMap;

use namespace::coherence::replicated::write_leases;
use namespace::store::records::{Entry, Inode, PendingTruncation, Trashes, decode};
use namespace::store::{Pair, Read, keys};
use namespace::txn::load;
use serde::de::value::{Error, SeqDeserializer, U32Deserializer, U64Deserializer};
use serde::de::{self, DeserializeSeed, Error as _, Visitor};
use wire::fuzz::Random;
use wire::id::{BrickId, Ino, LockGeneration, SessionId};
use wire::map::{Chain, ClusterMap};
use wire::meta::{ACL_ACCESS, ACL_DEFAULT, FLAGS_XATTR, FileKind, Timestamp};

use crate::harness::{APPEND_ONLY, IMMUTABLE};

const NAMES: [&[u8]; 8] = [b"a", b"b", b"c", b"d", b"e", b"f", b"g", b".trash"];
const XATTRS: [&[u8]; 7] =
    [b"user.a", b"user.a", b"security.capability", b"x", ACL_ACCESS, ACL_DEFAULT, FLAGS_XATTR];
/// The owner has `rwx`, user 11 has `rw-`, the group has `r-x`, the mask is `rwx`, and others have nothing.
const ACL: &[u8] =
    b"\x02\0\0\0\x01\0\x07\0\xff\xff\xff\xff\x02\0\x06\0\x0b\0\0\0\x04\0\x05\0\xff\xff\xff\xff\
    \x10\0\x07\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";
const SIZES: [u64; 8] = [0, 0, 1, 100, 4096, 5000, 9 << 20, u64::MAX];

/// The inode and the replica that a command is about.
#[derive(Default)]
struct Subject {
    ino: Ino,
    /// One of its entries.
    parent: Ino,
    name: Vec<u8>,
    chain: Option<Chain>,
    brick: BrickId,
}

/// The records of the state by their tag, as far as they have been read.
pub type RecordCache = HashMap<u8, Vec<Pair>>;

pub struct Values<'a> {
    state: &'a dyn Read,
    cache: &'a mut RecordCache,
    map: &'a ClusterMap,
    random: Random,
    /// Selects the outer variants, which stay the same while the generator tries other values.
    kind: Random,
    /// An operation that is chosen far more often than the others.
    pub favourite: &'static str,
    session: SessionId,
    now: Timestamp,
    subject: Subject,
    /// The innermost variant and field around the next value.
    variant: &'static str,
    field: &'static str,
    /// The byte of which the next id consists.
    id_byte: u8,
    /// The name of the last extended attribute.
    xattr: &'static [u8],
    /// How many of the session's reserved inode numbers the command has used.
    reserved: u64,
}

impl<'a> Values<'a> {
    pub fn new(
        (state, cache): (&'a dyn Read, &'a mut RecordCache),
        map: &'a ClusterMap,
        (seed, kind): (u64, u64),
        session: SessionId,
        now: Timestamp,
    ) -> Self {
        let mut values = Self {
            state,
            cache,
            map,
            random: Random(seed),
            kind: Random(kind),
            favourite: "",
            session,
            now,
            subject: Subject::default(),
            variant: "",
            field: "",
            id_byte: 0,
            xattr: b"",
            reserved: 0,
        };
        values.choose_subject();
        values
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.random.index(items.len())]
    }

    fn any_record(&mut self, tag: u8) -> Option<Pair> {
        let records = self.cache.entry(tag).or_insert_with(|| self.state.all(&[tag]).unwrap());
        records.get(self.random.index(records.len())).cloned()
    }

    fn inode(&self, ino: Ino) -> Option<Inode> {
        load(self.state, &keys::inode(ino)).unwrap()
    }

    /// A directory entry: its directory, its name and its content.
    fn any_entry(&mut self) -> Option<(Ino, Vec<u8>, Entry)> {
        let (key, value) = self.any_record(b'D')?;
        Some((Ino(keys::first(&key)?), key[9..].to_vec(), decode(&key, &value).unwrap()))
    }

    fn any_dir(&mut self) -> Ino {
        match self.any_entry() {
            Some((.., entry)) if entry.kind == FileKind::Directory => entry.ino,
            Some((parent, ..)) => parent,
            None => Ino::ROOT,
        }
    }

    fn choose_subject(&mut self) {
        let entry = self.any_entry().map(|(parent, name, entry)| (parent, name, entry.ino));
        let (parent, name, mut ino) = entry.unwrap_or((Ino::ROOT, b"a".to_vec(), Ino::ROOT));
        // Half of the commands go to an inode with a writer, a truncation, a lock or another such record.
        let tag = self.pick(b"WWWWTOLNXd");
        if self.random.one_in(2)
            && let Some((key, _)) = self.any_record(tag)
        {
            ino = Ino(keys::first(&key).unwrap());
        }
        let chain = self.map.chains.values().nth(self.random.index(self.map.chains.len())).cloned();
        let brick = match &chain {
            Some(chain) if !chain.is_lost() && !self.random.one_in(3) => self.pick(&chain.members).brick,
            _ => BrickId(self.random.below(7) as u32),
        };
        self.subject = Subject { ino, parent, name, chain, brick };
    }

    fn ino(&mut self) -> Ino {
        let is_new = self.field == "ino" && ["Create", "Mkdir", "Symlink", "Mknod"].contains(&self.variant);
        if is_new {
            let batches = self.state.all(keys::RESERVED).unwrap();
            let mut batches =
                batches.iter().map(|(key, value)| decode::<(Ino, SessionId)>(key, value).unwrap());
            if let Some((next, _)) = batches.find(|(_, session)| *session == self.session) {
                self.reserved += 1;
                return Ino(next.0 + self.reserved - 1);
            }
        }
        match (self.variant, self.field) {
            _ if self.random.one_in(30) => Ino(self.random.below(20)),
            ("Discard", "of") => {
                let trashes: Trashes = load(self.state, keys::TRASHES).unwrap().unwrap_or_default();
                trashes.keys().nth(self.random.index(trashes.len())).copied().unwrap_or(Ino::ROOT)
            }
            (_, "volume") | ("TakeDue", _) => match self.any_record(b'o') {
                Some((key, _)) => Ino(keys::first(&key).unwrap()),
                None => self.any_dir(),
            },
            (_, "from") => self.any_entry().map_or(self.subject.ino, |(.., entry)| entry.ino),
            (_, "parent" | "names") if !self.random.one_in(4) => self.subject.parent,
            (_, "parent" | "new_parent" | "dir") | ("SetTrash" | "Dir", _) if !self.random.one_in(8) => {
                self.any_dir()
            }
            _ => self.subject.ino,
        }
    }

    /// The value of a type that wraps a number, if the state determines it.
    fn id(&mut self, name: &str) -> Option<u64> {
        let Subject { ino, brick, .. } = self.subject;
        let is_right = !self.random.one_in(6);
        Some(match name {
            "Ino" => self.ino().0,
            "SessionId" if is_right => self.session.0,
            "BrickId" if self.variant == "AddBricks" || self.field == "head" => self.random.below(7),
            "BrickId" => brick.0.into(),
            "BootId" if is_right => self.map.bricks.get(&brick)?.boot.0,
            "ChainId" if self.variant == "LayOut" => self.random.below(self.map.chains.len() as u64 + 1),
            "ChainId" => self.subject.chain.as_ref()?.id.0.into(),
            "ChainEpoch" if is_right => self.subject.chain.as_ref()?.epoch.0,
            "MapEpoch" if is_right => self.map.epoch.0,
            "TableVersion" if is_right => self.map.current?.0.into(),
            "DataVersion" if is_right => {
                write_leases::get(self.state, ino).unwrap().grants.get(&self.session)?.0
            }
            "LockGeneration" => {
                let last: LockGeneration = load(self.state, keys::LOCK_GENERATION).unwrap()?;
                last.0.saturating_sub(self.random.below(4))
            }
            "SnapshotId" => keys::second(&self.any_record(b's')?.0)?,
            "Ticket" => keys::first(&self.any_record(if self.variant == "Prune" { b'x' } else { b'g' })?.0)?,
            "LayerId" => keys::first(&self.any_record(b'l')?.0)?,
            "DirCookie" => 16 + self.random.below(6),
            _ => return None,
        })
    }

    fn number(&mut self) -> u64 {
        match self.field {
            "mode" => self.pick(&[0o644, 0o755, 0o600, 0o2775, 0o4755, 0o1777]),
            "umask" => self.pick(&[0, 0o22]),
            "uid" | "gid" => self.pick(&[0, 10, 11]),
            "chunk_bytes" => self.pick(&[1 << 20, 4 << 20, 7]),
            "numbers" => self.pick(&[0, 8, 30]),
            "first" => (self.now.secs as u64).saturating_sub(self.pick(&[0, 0, 3, u64::MAX])),
            "for_s" | "ttl_s" | "most_age_s" => self.pick(&[0, 300, 86_400]),
            "files" | "most_entries" => self.pick(&[2, 1000, 100_000]),
            "allocated_delta_bytes" => self.pick(&[0, 4096, 1 << 20]),
            "size" | "bricks" if ["TrimsDone", "CutsDone", "CutsCounted"].contains(&self.variant) => {
                let truncation: Option<PendingTruncation> =
                    load(self.state, &keys::pending_truncation(self.subject.ino)).unwrap();
                truncation
                    .and_then(|truncation| truncation.pending.get(&self.subject.brick).copied())
                    .unwrap_or(0)
            }
            "start" => self.pick(&SIZES[..5]),
            "size" | "end" | "bytes" => self.pick(&SIZES),
            _ => self.random.below(4),
        }
    }

    fn time(&mut self) -> Timestamp {
        let ctime = self.inode(self.subject.ino).map(|inode| inode.ctime);
        match (self.field, ctime) {
            ("of" | "knew" | "ctime", Some(ctime)) if !self.random.one_in(6) => ctime,
            _ if self.random.one_in(100) => Timestamp { nanos: 1_000_000_000, ..self.now },
            _ => Timestamp { secs: self.now.secs - self.pick(&[0, 0, 0, 5]), nanos: self.pick(&[0, 7]) },
        }
    }

    fn bytes(&mut self) -> Vec<u8> {
        match (self.variant, self.field) {
            ("SetXattr" | "RemoveXattr", "name") => {
                self.xattr = self.pick(&XATTRS);
                self.xattr.to_vec()
            }
            (_, "value") if self.xattr == FLAGS_XATTR => {
                self.pick(&[IMMUTABLE, APPEND_ONLY, Default::default()]).encode().to_vec()
            }
            (_, "value") if self.xattr.starts_with(b"system.") && !self.random.one_in(6) => ACL.to_vec(),
            (_, "value" | "content" | "target") | ("Inline", _) => {
                self.pick(&[&b""[..], b"x", b"../a"]).to_vec()
            }
            (_, "name" | "names") if !self.random.one_in(3) => self.subject.name.clone(),
            _ => self.pick(&NAMES).to_vec(),
        }
    }

    /// The index of a variant of an enum.
    fn choose_variant(&mut self, name: &str, variants: &[&str]) -> usize {
        let weight = |variant: &str| match (name, variant) {
            ("Op", _) if variant == self.favourite => 300,
            ("Op", "Fs") => 200,
            ("Op", "RegisterBrick" | "SyncDone" | "Reclaim" | "TrimsDone" | "CutsCounted" | "Move") => 3,
            ("FsRequest", "Lease") => 16,
            ("FsRequest", "Volume")
            | ("VolumeRequest", "Create" | "Take")
            | ("LeaseRequest", "CloneFile") => 4,
            ("FsRequest", "Create" | "Mkdir" | "Rename" | "FollowOnce" | "SetXattr" | "Unlink" | "Lock") => 4,
            ("LeaseRequest", "Flush" | "Acquire") | ("Sharing", "Shared") | ("Access", "Write") => 6,
            _ => 1,
        };
        let mut sums: Vec<usize> = variants.iter().map(|variant| weight(variant)).collect();
        (1..sums.len()).for_each(|index| sums[index] += sums[index - 1]);
        let is_outer = ["Op", "FsRequest", "LeaseRequest", "Flaw"].contains(&name);
        let drawn = if is_outer { &mut self.kind } else { &mut self.random }.index(sums[sums.len() - 1]);
        sums.partition_point(|sum| *sum <= drawn)
    }

    fn items<'b>(&'b mut self, count: usize, fields: &'static [&'static str]) -> Items<'a, 'b> {
        Items { values: self, next: 0, count, fields, is_list: false }
    }
}

macro_rules! numbers {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.visit_u64(self.number())
        }
    )*};
}

impl<'de> de::Deserializer<'de> for &mut Values<'_> {
    type Error = Error;

    numbers! { deserialize_u16 deserialize_u32 deserialize_u64 deserialize_i32 deserialize_i64 }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u8(self.id_byte)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.random.one_in(2))
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.pick(&["h", "i", "j"]))
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_byte_buf(self.bytes())
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.random.below(5) < 2 { visitor.visit_some(self) } else { visitor.visit_none() }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let count = self.pick(&[1, 1, 2, 4]);
        visitor.visit_seq(Items { is_list: true, ..self.items(count, &[]) })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(self.items(2, &[]))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.items(count, &[]))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(count, visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        if let Some(id) = self.id(name) {
            return visitor.visit_newtype_struct(U64Deserializer::<Error>::new(id));
        }
        self.id_byte = match self.map.bricks.get(&self.subject.brick) {
            Some(brick) if name == "StoreId" && !self.random.one_in(3) => brick.store.0[0],
            _ => 1 + self.random.below(if name == "TokenHash" { 3 } else { 12 }) as u8,
        };
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if name == "Timestamp" {
            let Timestamp { secs, nanos } = self.time();
            return visitor.visit_seq(SeqDeserializer::<_, Error>::new([secs, nanos.into()].into_iter()));
        }
        visitor.visit_seq(self.items(fields.len(), fields))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let index = self.choose_variant(name, variants);
        let outer = std::mem::replace(&mut self.variant, variants[index]);
        let value = visitor.visit_enum(Variant(index as u32, &mut *self));
        self.variant = outer;
        value
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom(format!("no value for {}", std::any::type_name::<V::Value>())))
    }

    serde::forward_to_deserialize_any! { i8 i16 i128 u128 f32 f64 char str unit_struct identifier ignored_any }
}

/// The values of a list, tuple, struct or map.
struct Items<'a, 'b> {
    values: &'b mut Values<'a>,
    next: usize,
    count: usize,
    fields: &'static [&'static str],
    /// Each item of a list has its own subject.
    is_list: bool,
}

impl<'de> de::SeqAccess<'de> for Items<'_, '_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        if self.next == self.count {
            return Ok(None);
        }
        if self.is_list && self.next > 0 {
            self.values.choose_subject();
        }
        let outer = self.values.field;
        self.values.field = self.fields.get(self.next).copied().unwrap_or(outer);
        self.next += 1;
        let value = seed.deserialize(&mut *self.values);
        self.values.field = outer;
        value.map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Items<'_, '_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        de::SeqAccess::next_element_seed(self, seed)?.ok_or_else(|| Error::custom("a value without a key"))
    }
}

/// The variant with this index.
struct Variant<'a, 'b>(u32, &'b mut Values<'a>);

impl<'de> de::EnumAccess<'de> for Variant<'_, '_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Error> {
        Ok((seed.deserialize(U32Deserializer::<Error>::new(self.0))?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Variant<'_, '_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.1)
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.1.items(count, &[]))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(self.1.items(fields.len(), fields))
    }
}
