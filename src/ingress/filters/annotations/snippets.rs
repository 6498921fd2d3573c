//! Reads the annotations with nginx directives.

use std::sync::Arc;

use http::HeaderName;

use super::reader::Reader;
use crate::ingress::filters::RouteSettings;
use crate::ingress::filters::snippet::{Context, Snippet, parse_snippet};
use crate::ingress::filters::variables::Template;

/// What the snippets of an Ingress add to its filters.
#[derive(Debug, Default)]
pub(super) struct Snippets {
    pub(super) filters: Vec<Arc<Snippet>>,
    /// The `server-snippet`, if it restricts access.
    pub(super) of_host: Option<Arc<Snippet>>,
    pub(super) request_headers: Vec<(HeaderName, Template)>,
}

impl Snippets {
    /// Reads `server-snippet` and `configuration-snippet`.
    pub(super) fn for_requests(reader: &mut Reader<'_>, settings: &mut RouteSettings) -> Self {
        let mut snippets = Self::default();
        snippets.read(reader, "server-snippet", Context::Server, settings);
        snippets.of_host = snippets.filters.first().filter(|own| own.restricts_access()).cloned();
        snippets.read(reader, "configuration-snippet", Context::Configuration, settings);
        snippets
    }

    /// Reads `auth-snippet`, which can only set headers.
    pub(super) fn for_authentication(reader: &mut Reader<'_>) -> Self {
        let mut snippets = Self::default();
        snippets.read(reader, "auth-snippet", Context::Auth, &mut RouteSettings::default());
        snippets
    }

    fn read(
        &mut self,
        reader: &mut Reader<'_>,
        name: &str,
        context: Context,
        settings: &mut RouteSettings,
    ) {
        reader.unread.retain(|key, text| *key != name || !text.is_empty());
        let parsed = reader.parse_or_deny(name, |text| parse_snippet(text, context, settings));
        let Some(parsed) = parsed else { return };

        for directive in parsed.ignored {
            reader.warn_entry(name, &format!("the directive {directive:?} is not supported"));
        }
        self.request_headers.extend(parsed.request_headers);
        if !parsed.filter.is_empty() {
            self.filters.push(Arc::new(parsed.filter));
        }
    }
}
