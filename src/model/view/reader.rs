//! Reads a view from JSON text, within a limit on the memory that the view takes.
//!
//! A field that is absent, null or of another type has its zero value, so that one odd field of a custom
//! resource does not hide the others. A view consists of `bool`, `u16`, `i64`, `u64`, `String`, `Value`,
//! `Option`, `Box`, `Vec`, `BTreeMap` and other views.
//!
//! The length of the text does not bound a view's memory: in a list of containers, the three bytes `{},`
//! become a struct of 400 bytes. So the reader counts each allocation before it happens, by the size of the
//! type that is being read. It builds no `Value` of the whole object, which would be larger than the view.

use std::cell::Cell;

use serde::de::value::BytesDeserializer;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor,
};
use serde_json::{Error, Result};

use crate::object::Value;
use crate::object::raw_json::{Members, items, members};
use crate::object::schema::decode::decoded_size;

/// What the allocator may add to an allocation.
const ALLOCATION_BYTES: usize = 32;
/// A `Vec` of up to this many elements has no spare room. A longer one doubles its room as it grows.
const COUNTED_ELEMENTS_MAX: usize = 8;
/// A `BTreeMap` has room for 11 entries from the start, and a header.
const FIRST_MAP_CAPACITY: usize = 12;
/// The nodes of a `BTreeMap` are at least 5/11 full, and its inner nodes also have pointers.
const MAP_SLOTS_PER_ENTRY: usize = 3;

/// Reads a view of a decoded object, without a limit.
pub(crate) fn read<V: DeserializeOwned + Default>(object: &Value) -> V {
    read_text(&serde_json::to_vec(object).unwrap_or_default())
}

pub(crate) fn read_all<V: DeserializeOwned + Default>(objects: &[Value]) -> Vec<V> {
    objects.iter().map(read).collect()
}

/// Reads a view without a limit, for text that has been paid for or is dropped at once.
pub(crate) fn read_text<V: DeserializeOwned + Default>(json: &[u8]) -> V {
    read_within(json, usize::MAX).unwrap_or_default()
}

/// Reads a view. Returns `None` as soon as it would take more than `bytes_max`.
pub(crate) fn read_within<V: DeserializeOwned + Default>(
    json: &[u8],
    bytes_max: usize,
) -> Option<V> {
    let meter = Meter { left: Cell::new(Some(bytes_max)) };
    let view = V::deserialize(Reader { json, meter: &meter });

    meter.left.get()?;
    Some(view.unwrap_or_default())
}

struct Meter {
    /// The bytes that the view may still take, or `None` once it has asked for more.
    left: Cell<Option<usize>>,
}

impl Meter {
    fn spend(&self, bytes: usize) -> Result<()> {
        self.left.set(self.left.get().and_then(|left| left.checked_sub(bytes)));
        match self.left.get() {
            Some(_) => Ok(()),
            None => Err(Error::custom("the view exceeds its memory limit")),
        }
    }
}

/// The text of one JSON value.
struct Reader<'a> {
    json: &'a [u8],
    meter: &'a Meter,
}

impl Reader<'_> {
    fn scalar<T: DeserializeOwned + Default>(&self) -> T {
        serde_json::from_slice(self.json).unwrap_or_default()
    }
}

impl<'de> Deserializer<'de> for Reader<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.meter.spend(ALLOCATION_BYTES + decoded_size(self.json))?;
        self.scalar::<Value>().deserialize_any(visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_unit()
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_bool(self.json == b"true")
    }

    fn deserialize_u16<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_u16(self.scalar())
    }

    fn deserialize_i64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_i64(self.scalar())
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_u64(self.scalar())
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.meter.spend(ALLOCATION_BYTES + self.json.len())?;
        visitor.visit_string(self.scalar())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.json == b"null" { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Elements {
            rest: items(self.json),
            first_capacity: items(self.json).take(COUNTED_ELEMENTS_MAX).count(),
            length: 0,
            capacity: 0,
            meter: self.meter,
        })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_map(Entries::of(&self, Some(FIRST_MAP_CAPACITY)))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        // The reader cannot tell whether the struct goes into a `Box`.
        self.meter.spend(ALLOCATION_BYTES + size_of::<V::Value>())?;
        visitor.visit_map(Entries::of(&self, None))
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 u8 u32 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple
        tuple_struct enum identifier
    }
}

/// The elements of a list.
struct Elements<'a, I> {
    rest: I,
    first_capacity: usize,
    /// How many elements have been read, and how many have been paid for.
    length: usize,
    capacity: usize,
    meter: &'a Meter,
}

impl<'de, 'a, I: Iterator<Item = &'a [u8]>> SeqAccess<'de> for Elements<'a, I> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        let Some(json) = self.rest.next() else { return Ok(None) };

        if self.length == self.capacity {
            let growth = self.capacity.max(self.first_capacity);
            self.meter.spend(growth * size_of::<T::Value>())?;
            self.capacity += growth;
        }
        self.length += 1;
        seed.deserialize(Reader { json, meter: self.meter }).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.first_capacity.saturating_sub(self.length))
    }
}

/// The entries of a map, or the fields of a struct.
struct Entries<'a> {
    rest: Members<'a>,
    /// The text of the value whose key was read last.
    value: &'a [u8],
    /// The room that the next entry of a map pays for, in entries. A struct has paid as a whole.
    slots: Option<usize>,
    meter: &'a Meter,
}

impl<'a> Entries<'a> {
    fn of(reader: &Reader<'a>, slots: Option<usize>) -> Self {
        Self { rest: members(reader.json), value: &[], slots, meter: reader.meter }
    }
}

impl<'de> MapAccess<'de> for Entries<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        let Some((key, value)) = self.rest.find(|(_, value)| *value != b"null") else {
            return Ok(None);
        };
        self.value = value;

        let Some(slots) = self.slots else {
            return seed.deserialize(BytesDeserializer::new(key)).map(Some);
        };
        self.meter.spend(slots * size_of::<K::Value>())?;

        // Unlike the name of a field, the key of a map may have escapes.
        let quoted = [b"\"", key, b"\""].concat();
        seed.deserialize(Reader { json: &quoted, meter: self.meter }).map(Some)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value> {
        if let Some(slots) = &mut self.slots {
            self.meter.spend(*slots * size_of::<T::Value>())?;
            *slots = MAP_SLOTS_PER_ENTRY;
        }
        seed.deserialize(Reader { json: self.value, meter: self.meter })
    }
}
