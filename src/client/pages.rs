//! Reads a long list page by page, so that the caller never holds more than one page.

use super::{Client, List, ListOptions, Target};
use crate::object::status::Result;

/// The pages of one list. They are all from the revision of the first page.
pub(crate) struct Pages<'a> {
    client: &'a dyn Client,
    target: &'a Target,
    options: ListOptions,
    is_finished: bool,
}

impl<'a> Pages<'a> {
    /// Prepares to list `target`. `options.limit` is the size of a page.
    pub(crate) fn new(client: &'a dyn Client, target: &'a Target, options: ListOptions) -> Self {
        Self { client, target, options, is_finished: false }
    }

    /// Requests the next page, or returns `None` after the last one. A list always has a first page.
    pub(crate) async fn next_page(&mut self) -> Result<Option<List>> {
        if self.is_finished {
            return Ok(None);
        }

        let page = self.client.list(self.target, &self.options).await?;
        self.is_finished = page.continue_token.is_empty();
        self.options.continue_token.clone_from(&page.continue_token);
        Ok(Some(page))
    }
}
