//! Names the object that has a host name, port or address, without telling one namespace about another.

use std::fmt;

use crate::reconcile::ObjectKey;

/// An object that has what another object asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    pub(crate) kind: &'static str,
    pub(crate) key: ObjectKey,
}

impl Holder {
    pub(crate) fn new(kind: &'static str, key: ObjectKey) -> Self {
        Self { kind, key }
    }

    /// Returns the words for a message that the users of `namespace` can read, such as an event.
    ///
    /// Those users must not learn the names of other namespaces and their objects.
    pub(crate) fn as_seen_from(&self, namespace: &str) -> String {
        if self.key.namespace == namespace {
            return self.to_string();
        }

        let article = if self.kind.starts_with(['H', 'I']) { "an" } else { "a" };
        format!("{article} {} of another namespace", self.kind)
    }
}

/// The words for an administrator.
impl fmt::Display for Holder {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "the {} {}", self.kind, self.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_own_namespace_learns_the_name_of_a_holder() {
        let holder = Holder::new("Ingress", ObjectKey::new("yew", "books"));

        assert_eq!(holder.as_seen_from("yew"), "the Ingress yew/books");
        assert_eq!(holder.as_seen_from("ginkgo"), "an Ingress of another namespace");
    }
}
