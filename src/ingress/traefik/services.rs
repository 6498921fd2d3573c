//! What Traefik does between a route and one Service: its scheme, Middlewares, cookie and Host header.
//!
//! An IngressRoute has these settings itself, and an Ingress takes them from the annotations of the Service.
//! A setting that cannot be applied may be access control, so the backend then refuses all requests.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;

use super::chain::{Lookups, SKIPPED_ENTRY_BYTES, ports_of};
use super::resources::ServiceRef;
use crate::ingress::filters::{
    BackendProtocol, Chain, Filters, RouteSettings, StickyCookie, parse_bool, traefik_annotations,
};
use crate::ingress::table::budget::ENTRY_BYTES;
use crate::ingress::table::{Backend, ObjectName, References, ServicePort};
use crate::stdx::budget::{Charge, Exceeded};

/// Builds the filters of one backend of an Ingress or IngressRoute.
pub(crate) struct BackendBuilder<'a> {
    pub(crate) lookups: &'a Lookups,
    pub(crate) backend: &'a Backend,
    pub(crate) user: ObjectName,
    pub(crate) references: &'a References,
    pub(crate) charge: &'a mut Charge,
    pub(crate) warnings: &'a mut Vec<String>,
}

#[derive(Default)]
struct ServiceSettings<'a> {
    scheme: Option<&'a str>,
    middlewares: &'a str,
    cookie: Option<StickyCookie>,
    route: RouteSettings,
}

/// Whether two versions of a Service give its routes the same filters.
pub(crate) fn has_same_settings(old: &Service, new: &Service) -> bool {
    ports_of(old) == ports_of(new) && annotations_of(old).eq(annotations_of(new))
}

fn annotations_of(service: &Service) -> impl Iterator<Item = (String, &str)> {
    traefik_annotations(service.metadata.annotations.as_ref())
        .filter_map(|(name, value)| Some((name.strip_prefix("service.")?.to_owned(), value)))
}

impl BackendBuilder<'_> {
    /// Builds the filters of an Ingress's backend from the annotations of its Service. An Ingress that is not
    /// `for_traefik` gets filters only if its Service is annotated for Traefik.
    pub(crate) fn for_ingress(
        mut self,
        for_traefik: bool,
    ) -> Result<Option<Arc<Filters>>, Exceeded> {
        let name = &self.backend.service;
        let Some(service) = self.lookups.service(name) else {
            // The endpoints of a new Service arrive before its Middlewares are read.
            return Ok((for_traefik && self.lookups.services.is_some()).then(Filters::denying));
        };

        let count = service.metadata.annotations.as_ref().map_or(0, |all| all.len());
        self.charge.add_each(count, SKIPPED_ENTRY_BYTES)?;
        if !for_traefik && annotations_of(&service).next().is_none() {
            return Ok(None);
        }

        let mut settings = ServiceSettings::default();
        let mut invalid = None;
        let mut has_cookie = true;
        for (key, value) in annotations_of(&service) {
            self.charge.add(ENTRY_BYTES + value.len())?;
            has_cookie &= key != "sticky.cookie" || parse_bool(value) != Some(false);

            let what = format!("annotation service.{key} of the Service {}", name.name);
            if ["nodeportlb", "serverstransport"].contains(&key.as_str()) {
                self.warnings.push(format!("The {what} is ignored: it is not supported"));
            } else if settings.apply(&key, value).is_none() {
                invalid = Some(format!("the {what} is unknown or invalid"));
            }
        }
        settings.cookie.take_if(|_| !has_cookie);

        let names = settings.middlewares;
        let mut chain =
            self.lookups.chain_for_annotation(names, &self.user, self.references, self.charge)?;
        if let Some(problem) = invalid {
            chain.refuse(&problem);
        }
        self.finish(settings, chain)
    }

    pub(super) fn for_route(
        mut self,
        service: &ServiceRef,
    ) -> Result<Option<Arc<Filters>>, Exceeded> {
        let settings = ServiceSettings {
            scheme: service.scheme.as_deref(),
            cookie: service.sticky.as_ref().and_then(|sticky| sticky.cookie.clone()),
            route: RouteSettings {
                use_cluster_address: service.native_lb,
                names_endpoint_as_host: service.pass_host_header == Some(false),
                ..RouteSettings::default()
            },
            ..ServiceSettings::default()
        };

        let list = service.middlewares.as_deref().unwrap_or_default();
        let chain = self.lookups.chain_for_route(list, &self.user, self.references, self.charge)?;
        self.finish(settings, chain)
    }

    fn finish(
        &mut self,
        settings: ServiceSettings<'_>,
        mut chain: Chain,
    ) -> Result<Option<Arc<Filters>>, Exceeded> {
        let name = &self.backend.service.name;
        let protocol = match settings.scheme.unwrap_or_default() {
            "" => self.protocol_of_port()?,
            "http" => Some(BackendProtocol::Http),
            "https" => Some(BackendProtocol::Https),
            "h2c" => Some(BackendProtocol::Grpc),
            _ => {
                chain.refuse(&format!("the scheme of {name:.100} is not http, https or h2c"));
                None
            }
        };
        if protocol == Some(BackendProtocol::Https) {
            self.warnings.push(format!(
                "The certificate of the Service {name:.100} is not verified, as with Traefik's \
                 insecureSkipVerify; to verify it, use a Gateway and a BackendTLSPolicy"
            ));
        }

        self.warnings.append(&mut chain.warnings);
        let mut filters = chain.into_filters(RouteSettings { protocol, ..settings.route });
        if let Some(cookie) = &settings.cookie {
            let text_bytes = cookie.name.len() + cookie.path.len() + cookie.domain.len();
            self.charge.add(ENTRY_BYTES + text_bytes)?;
            match filters.with_cookie(cookie, name) {
                Some(sticky) => filters = sticky,
                None => self.warnings.push(format!(
                    "The sticky cookie of {name:.100} is ignored: correct its name, path or domain"
                )),
            }
        }

        let has_effect = filters.has_rules() || filters.settings != RouteSettings::default();
        Ok(has_effect.then(|| self.references.share_filters(Arc::new(filters))))
    }

    /// Returns the protocol of the backend's port. Without a scheme, Traefik uses TLS for port 443 and for a
    /// port whose name starts with `https`.
    fn protocol_of_port(&mut self) -> Result<Option<BackendProtocol>, Exceeded> {
        let service = self.lookups.service(&self.backend.service);
        let ports = service.as_deref().map(ports_of).unwrap_or_default();
        self.charge.add_each(ports.len(), SKIPPED_ENTRY_BYTES)?;

        let wanted = &self.backend.port;
        let declared = ports.iter().find(|port| match wanted {
            ServicePort::Name(name) => port.name.as_deref() == Some(&**name),
            ServicePort::Number(it) | ServicePort::Udp(it) => port.port == i32::from(*it),
        });

        let uses_tls = match declared {
            // That protocol has TLS too, and needs HTTP/2.
            Some(port) if port.app_protocol.as_deref() == Some("grpcs") => false,
            Some(port) => port.port == 443 || port.name.iter().any(|it| it.starts_with("https")),
            None => *wanted == ServicePort::Number(443) || wanted.to_string().starts_with("https"),
        };
        Ok(uses_tls.then_some(BackendProtocol::Https))
    }
}

impl<'a> ServiceSettings<'a> {
    /// Applies one annotation of the Service. Returns `None` if Traefik would skip the Service because of it.
    fn apply(&mut self, key: &str, value: &'a str) -> Option<()> {
        match key {
            "middlewares" => self.middlewares = value,
            "nativelb" => self.route.use_cluster_address = parse_bool(value)?,
            "passhostheader" => self.route.names_endpoint_as_host = !parse_bool(value)?,
            "serversscheme" => self.scheme = Some(value),
            "sticky" => {}
            _ => self.apply_to_cookie(key.strip_prefix("sticky.cookie")?, value)?,
        }
        Some(())
    }

    fn apply_to_cookie(&mut self, field: &str, value: &str) -> Option<()> {
        let cookie = self.cookie.get_or_insert_default();
        match field {
            "" => {}
            ".domain" => value.clone_into(&mut cookie.domain),
            ".httponly" => cookie.http_only = parse_bool(value)?,
            ".maxage" => cookie.max_age = value.parse().ok()?,
            ".name" => value.clone_into(&mut cookie.name),
            ".path" => value.clone_into(&mut cookie.path),
            ".samesite" => value.clone_into(&mut cookie.same_site),
            ".secure" => cookie.secure = parse_bool(value)?,
            _ => return None,
        }
        Some(())
    }
}
