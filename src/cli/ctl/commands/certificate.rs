//! `ctl certificate`: approves or denies CertificateSigningRequests.

use clap::{Args, Subcommand};
use serde_json::json;

use crate::cli::ctl::resource;
use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::mutation::{DryRun, MutationFlags, report_error};
use crate::cli::ctl::session::Session;
use crate::client::Client;
use crate::object::{Value, meta, time};

const RESOURCE: &str = "certificatesigningrequests.certificates.k8s.io";
const CONDITIONS: [&str; 2] = ["status", "conditions"];

/// Arguments of `ctl certificate`.
#[derive(Args, Clone, Debug)]
pub struct Certificate {
    #[command(subcommand)]
    action: CertificateSubcommand,
}

#[derive(Clone, Debug, Subcommand)]
enum CertificateSubcommand {
    /// Let the signer issue the requested certificates
    Approve(Requests),
    /// Refuse the requested certificates
    Deny(Requests),
}

#[derive(Args, Clone, Debug)]
struct Requests {
    /// Names of the CertificateSigningRequests
    #[arg(value_name = "NAME", required_unless_present_any = ["filename", "kustomize"])]
    names: Vec<String>,
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    mutation: MutationFlags,
}

struct Decision {
    condition: &'static str,
    /// The condition that rules this one out.
    opposite: &'static str,
    reason: &'static str,
}

const APPROVAL: Decision =
    Decision { condition: "Approved", opposite: "Denied", reason: "KubectlApprove" };
const DENIAL: Decision =
    Decision { condition: "Denied", opposite: "Approved", reason: "KubectlDeny" };

impl Certificate {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let (requests, decision) = match &self.action {
            CertificateSubcommand::Approve(requests) => (requests, &APPROVAL),
            CertificateSubcommand::Deny(requests) => (requests, &DENIAL),
        };

        let mut code = 0;
        for name in requests.all_names(session).await? {
            report_error(&mut code, requests.decide(session, &name, decision).await)?;
        }
        Ok(code)
    }
}

impl Requests {
    async fn all_names(&self, session: &Session) -> anyhow::Result<Vec<String>> {
        let kind = session.kind(RESOURCE).await?;
        let mut names = Vec::new();

        // `get csr -o name` prints TYPE/NAME.
        for argument in &self.names {
            let (type_name, name) = argument.split_once('/').unwrap_or((RESOURCE, argument));
            let is_request = session.kind(type_name).await? == kind;
            anyhow::ensure!(is_request, "{argument} is not a CertificateSigningRequest");
            names.push(name.to_owned());
        }

        if self.files.is_given() {
            for info in resource::from_files(session, &self.files).await? {
                let name = info.display_name();
                anyhow::ensure!(info.kind == kind, "{name} is not a CertificateSigningRequest");
                names.push(info.name);
            }
        }
        Ok(names)
    }

    async fn decide(
        &self,
        session: &Session,
        name: &str,
        decision: &Decision,
    ) -> anyhow::Result<()> {
        let kind = session.kind(RESOURCE).await?;
        let target = session.target(kind, "", name);
        let mut request = session.get(&target).await?;

        let conditions = meta::at(&request, &CONDITIONS).and_then(Value::as_array);
        let mut conditions = conditions.cloned().unwrap_or_default();
        anyhow::ensure!(
            !has_condition(&conditions, decision.opposite),
            "certificate signing request {name:?} is already {}",
            decision.opposite
        );

        let operation = decision.condition.to_lowercase();
        if !has_condition(&conditions, decision.condition) {
            conditions.push(json!({
                "type": decision.condition,
                "status": "True",
                "reason": decision.reason,
                "message": format!("The request was {operation} with clusterd ctl certificate."),
                "lastUpdateTime": time::seconds(jiff::Timestamp::now()),
            }));
            meta::set(&mut request, &CONDITIONS, conditions);

            if self.mutation.dry_run != DryRun::Client {
                let options = self.mutation.options("kubectl");
                request = session.http.update(&target.sub("approval"), request, &options).await?;
            }
        }
        self.mutation.print_result(kind, &request, &operation)
    }
}

fn has_condition(conditions: &[Value], name: &str) -> bool {
    conditions.iter().any(|condition| meta::text(condition, &["type"]) == name)
}
