//! Converts `x-clusterd.auto_update`. See [`crate::model::stack::update_window`].

use super::Converter;
use crate::model::stack::update_window::{AutoUpdate, Window};

const KEY: &str = "x-clusterd.auto_update";

impl Converter<'_> {
    pub(super) fn auto_update(&mut self) -> Option<AutoUpdate> {
        let service = self.service;
        let window = service.extension.auto_update.clone()?;
        if Window::parse(&window).is_none() {
            let text = "give the times at which an update may begin, as in \"03:00-05:00\" or \
                        \"Sat,Sun 03:00-05:00\"";
            self.refuse(KEY, text);
        }

        let obstacle = match &service.image {
            _ if service.build.is_some() => Some("`build`"),
            _ if service.pull_policy.as_deref() == Some("never") => Some("`pull_policy: never`"),
            Some(image) if image.contains('@') => Some("a digest in `image`"),
            _ => None,
        };
        if let Some(obstacle) = obstacle {
            let text = format!("a service with {obstacle} follows no tag; remove one of the two");
            self.refuse(KEY, &text);
        }
        Some(AutoUpdate { window, time_zone: service.extension.time_zone.clone() })
    }
}
