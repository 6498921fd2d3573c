//! Reads a view from JSON without failing, so that one odd field does not hide the rest of an object.

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde_json::Error;

use crate::object::Value;
use crate::stdx::build_info::IS_DEVELOPMENT;

/// Reads a view. A field that is absent, null or of another type has its zero value.
///
/// A view consists of `bool`, `i64`, `u64`, `String`, `Value`, options, lists, maps and other views.
pub(crate) fn read<T: DeserializeOwned + Default>(value: &Value) -> T {
    let view = T::deserialize(Lenient(value));
    if IS_DEVELOPMENT {
        assert!(view.is_ok(), "a view has a field of an unsupported type");
    }
    view.unwrap_or_default()
}

pub(crate) fn read_all<T: DeserializeOwned + Default>(values: &[Value]) -> Vec<T> {
    values.iter().map(read).collect()
}

struct Lenient<'a>(&'a Value);

impl<'de> IntoDeserializer<'de, Error> for Lenient<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Lenient<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.0.deserialize_any(visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.0.as_bool().unwrap_or(false))
    }

    fn deserialize_i64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_i64(self.0.as_i64().unwrap_or(0))
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u64(self.0.as_u64().unwrap_or(0))
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.0.as_str().unwrap_or(""))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items = self.0.as_array().into_iter().flatten();
        visitor.visit_seq(SeqDeserializer::new(items.map(Lenient)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let entries = self.0.as_object().into_iter().flatten();
        let entries = entries.map(|(key, value)| (key.as_str(), Lenient(value)));
        visitor.visit_map(MapDeserializer::new(entries))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_map(visitor)
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 u8 u16 u32 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple
        tuple_struct enum identifier
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::ctl::view::pod::Pod;

    #[test]
    fn odd_fields_do_not_hide_the_others() {
        let volumes = json!([{"name": "v", "nfs": {}}, {"emptyDir": {"sizeLimit": 1}}]);
        let pod: Pod = read(&json!({"metadata": {"name": "p", "labels": null, "generation": "x"},
            "spec": {"containers": 1, "volumes": volumes}, "status": [], "unknown": {}}));

        assert_eq!(pod.metadata.name, "p");
        assert!(pod.spec.containers.is_empty() && pod.status.phase.is_empty());
        assert!(pod.spec.volumes[0].other_sources.keys().eq(["nfs"]));
        assert_eq!(pod.spec.volumes[1].empty_dir.as_ref().unwrap().size_limit.to_string(), "1");
    }
}
