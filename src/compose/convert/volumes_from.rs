//! Asks the node for the anonymous volumes of the services in `volumes_from`. The loader has already copied
//! their other mounts.

use serde_json::json;

use super::{Converter, annotate, label_value};
use crate::compose::project::model::Mount;
use crate::object::stack::{LENDERS_MAX, VOLUMES_FROM, VolumesFrom};

impl Converter<'_> {
    pub(super) fn convert_volumes_from(&mut self) {
        let mut entries = Vec::new();
        for lender in &self.service.lenders {
            let Some(other) = self.project.services.get(&lender.service) else {
                let text = format!("{} is left out, so its volumes are missing", lender.service);
                return self.refuse("volumes_from", &text);
            };

            // A service without mounts can only be named for the `VOLUME`s of its image.
            let declares_none = other.volumes.is_empty() && other.lenders.is_empty();
            entries.push(VolumesFrom {
                service: label_value(&lender.service),
                read_only: lender.is_read_only,
                required: declares_none || other.volumes.iter().any(Mount::is_anonymous),
            });
        }

        if entries.len() > LENDERS_MAX {
            self.refuse("volumes_from", &format!("name at most {LENDERS_MAX} services"));
        } else if !entries.is_empty() {
            annotate(&mut self.pod_metadata, VOLUMES_FROM, &json!(entries).to_string());
        }
    }
}
