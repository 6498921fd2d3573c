//! `ctl create token`: requests a token for a ServiceAccount.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::fields::non_empty;
use crate::cli::ctl::output::{self, OutputFormat};
use crate::cli::ctl::session::Session;
use crate::client::{Client, Target, WriteOptions};
use crate::object::{Gvr, Value, meta, remove_nulls};
use crate::stdx::encoding::duration;

/// Arguments of `ctl create token`.
#[derive(Args, Clone, Debug)]
pub(super) struct Token {
    /// Name of the ServiceAccount
    name: String,
    /// Audience of the token (repeatable) [default: the API server]
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    audience: Vec<String>,
    /// Lifetime to ask for, such as 24h; 0 leaves it to the server
    #[arg(long, default_value = "0s", value_parser = duration::parse_flag)]
    duration: Duration,
    /// Kind of an object whose deletion ends the token
    #[arg(long, value_name = "KIND", value_parser = ["Pod", "Secret", "Node"],
          requires = "bound_object_name")]
    bound_object_kind: Option<String>,
    /// Name of that object
    #[arg(long, value_name = "NAME", requires = "bound_object_kind")]
    bound_object_name: Option<String>,
    /// UID that the object must have
    #[arg(long, value_name = "UID", requires = "bound_object_kind")]
    bound_object_uid: Option<String>,
}

impl Token {
    /// Prints the token, or with `-o` the whole TokenRequest.
    pub(super) async fn request(
        &self,
        session: &Session,
        format: OutputFormat,
    ) -> anyhow::Result<()> {
        anyhow::ensure!(self.duration.subsec_nanos() == 0, "--duration must be whole seconds");
        anyhow::ensure!(format != OutputFormat::Name, "a token has no name: use -o json or yaml");

        let accounts = Gvr::new("", "v1", "serviceaccounts");
        let target = Target::object(&accounts, &session.namespace, &self.name).sub("token");
        let response = session.http.create(&target, self.body(), &WriteOptions::default()).await?;

        let token = meta::text(&response, &["status", "token"]);
        anyhow::ensure!(!token.is_empty(), "the server's response has no token");

        if matches!(format, OutputFormat::Json | OutputFormat::Yaml) {
            return output::print_data(&output::object(&response, format)?);
        }

        // A line break would become part of the token in a file or a Secret.
        let is_terminal = std::io::IsTerminal::is_terminal(&std::io::stdout());
        output::print(&format!("{token}{}", if is_terminal { "\n" } else { "" }))
    }

    fn body(&self) -> Value {
        let bound_object = self.bound_object_kind.as_ref().map(|kind| {
            json!({
                "apiVersion": "v1",
                "kind": kind,
                "name": self.bound_object_name,
                "uid": self.bound_object_uid,
            })
        });

        let mut body = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "spec": {
                "audiences": non_empty(&self.audience),
                "expirationSeconds": (!self.duration.is_zero()).then_some(self.duration.as_secs()),
                "boundObjectRef": bound_object,
            },
        });
        remove_nulls(&mut body);
        body
    }
}
