//! LIST: returns a page of a collection as stored bytes.
//!
//! All pages of a list are read at the same revision, so a paginated list is consistent until that
//! revision is compacted.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::filter::Filter;
use super::selection::Selection;
use crate::api::state::Call;
use crate::client::ListOptions;
use crate::object::status::{Result, Status};
use crate::store::View;

/// A page of a collection.
pub struct Page {
    /// The list's resourceVersion.
    pub revision: u64,
    /// The token for requesting the next page, or "" on the last page.
    pub continue_token: String,
    /// The number of remaining objects. Only set for lists without selectors.
    pub remaining: Option<u64>,
    /// The objects, in the requested version.
    pub items: Vec<Bytes>,
}

/// A page whose objects have not been copied.
pub(crate) struct LazyPage {
    /// The page without its items.
    pub(super) head: Page,
    pub(super) objects: Selection,
}

impl LazyPage {
    pub(super) async fn into_page(self) -> Result<Page> {
        Ok(Page { items: self.objects.into_vec().await?, ..self.head })
    }
}

/// The content of a `continue` token, in upstream's format.
#[derive(Serialize, Deserialize)]
struct ContinueToken {
    v: String,
    rv: i64,
    start: String,
}

/// A page that is held in memory ends after this size. Objects that the store has packed are copied.
const PAGE_BYTES: usize = 4 * 1024 * 1024;
const TOKEN_VERSION: &str = "meta.k8s.io/v1";
const TOO_OLD: &str = "The provided continue parameter is too old to display a consistent list \
    result. You can start a new list without the continue parameter, or use the continue token in \
    this response to retrieve the remainder of the results. Continuing with the provided token \
    results in an inconsistent list - objects that were created, modified, or deleted between the \
    time the first chunk was returned and now may show up in the list.";

/// Reads one page of a list request. With a limit, a page of large objects may have fewer than that.
pub async fn list(call: &Call, options: &ListOptions) -> Result<Page> {
    let page = list_lazily(call, options).await?;
    if options.limit == 0 {
        return page.into_page().await;
    }

    let LazyPage { mut head, objects } = page;
    let (items, last) = objects.into_first(PAGE_BYTES).await?;
    if let Some(last) = last {
        let filter = Filter::new(call, options)?;
        head.continue_token = encode_continue_token(head.revision as i64, &filter, &last);
        head.remaining = None;
    }
    Ok(Page { items, ..head })
}

/// Like [`list`], without copying the objects.
pub(super) async fn list_lazily(call: &Call, options: &ListOptions) -> Result<LazyPage> {
    let filter = Filter::new(call, options)?;
    let (view, after) = match options.continue_token.as_str() {
        "" => (view_for_first_page(call, options).await?, None),
        token => view_for_next_page(call, options, token, &filter).await?,
    };

    let limit = usize::try_from(options.limit).ok().filter(|it| *it > 0).unwrap_or(usize::MAX);
    let objects = Selection::new(call, &filter, &view, after.as_deref(), limit).await?;

    let mut head = Page {
        revision: view.revision(),
        continue_token: String::new(),
        remaining: None,
        items: Vec::new(),
    };
    if let Some(last) = objects.continues_after() {
        head.continue_token = encode_continue_token(head.revision as i64, &filter, &last);
        if filter.is_everything() {
            head.remaining = Some(view.count(&filter.range, Some(&last)) as u64);
        }
    }
    Ok(LazyPage { head, objects })
}

/// Returns a store snapshot at `resource_version` or newer: "" is a linearizable read, and "0" accepts
/// any local state.
pub async fn view(call: &Call, resource_version: &str) -> Result<View> {
    match resource_version {
        "" => call.api.data.fresh().await,
        "0" => Ok(call.api.data.cached()),
        text => call.api.data.not_older_than(revision(text)?).await,
    }
}

async fn view_for_first_page(call: &Call, options: &ListOptions) -> Result<View> {
    let version = options.resource_version.as_str();
    let matching = options.resource_version_match.as_str();
    let paged = options.limit > 0 && matching.is_empty();
    if matching == "Exact" || (paged && !matches!(version, "" | "0")) {
        return call.api.data.at(revision(version)?).await.map_err(|status| {
            if status.is_expired() {
                Status::expired("The resourceVersion for the provided list is too old.")
            } else {
                status
            }
        });
    }

    view(call, version).await
}

async fn view_for_next_page(
    call: &Call,
    options: &ListOptions,
    token_text: &str,
    filter: &Filter,
) -> Result<(View, Option<Bytes>)> {
    if !matches!(options.resource_version.as_str(), "" | "0") {
        let text = "specifying resource version is not allowed when using continue";
        return Err(Status::bad_request(text));
    }

    let invalid =
        |reason: &str| Status::bad_request(format!("continue key is not valid: {reason}"));
    let decoded = URL_SAFE_NO_PAD
        .decode(token_text.trim_end_matches('='))
        .map_err(|_| invalid("illegal base64 data"))?;
    let token: ContinueToken =
        serde_json::from_slice(&decoded).map_err(|_| invalid("malformed"))?;
    if token.v != TOKEN_VERSION {
        return Err(invalid(&format!(
            "server does not recognize this encoded version {:?}",
            token.v
        )));
    }

    let mut after = filter.range.start.to_vec();
    after.extend_from_slice(token.start.as_bytes());
    let after = Some(Bytes::from(after));
    // A negative revision marks the token of an expired list, which continues at the latest state.
    let Ok(at) = u64::try_from(token.rv) else {
        return Ok((call.api.data.fresh().await?, after));
    };

    match call.api.data.at(at).await {
        Ok(view) => Ok((view, after)),
        Err(status) if status.is_expired() => {
            let mut expired = Status::expired(TOO_OLD);
            let inconsistent = ContinueToken { rv: -1, ..token };
            expired.continue_token = Some(encode(&inconsistent));
            Err(expired)
        }
        Err(status) => Err(status),
    }
}

fn encode_continue_token(rv: i64, filter: &Filter, last: &[u8]) -> String {
    let start = last.strip_prefix(&filter.range.start[..]).unwrap_or(last);
    encode(&ContinueToken {
        v: TOKEN_VERSION.to_owned(),
        rv,
        start: String::from_utf8_lossy(start).into_owned(),
    })
}

fn encode(token: &ContinueToken) -> String {
    URL_SAFE_NO_PAD.encode(serde_json::to_vec(token).unwrap_or_default())
}

/// Parses a `resourceVersion`.
pub fn revision(text: &str) -> Result<u64> {
    text.parse().map_err(|_| {
        Status::bad_request(format!(
            "resourceVersion: Invalid value: {text:?}: strconv.ParseUint: parsing {text:?}: \
             invalid syntax"
        ))
    })
}
