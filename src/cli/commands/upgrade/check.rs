//! `clusterd upgrade check`: lists what an upgrade to this executable will close. It changes nothing.

use serde_json::json;

use super::closings::survey;
use crate::cli::commands::output::Output;
use crate::cli::ctl::GlobalFlags;
use crate::model::closings::{self, Closing};

/// What closes as well, and cannot be seen in the cluster's objects.
const UNSEEN: &str = "\
This command cannot see whether you rely on any of these, which close too:
- No pod reaches a plain Docker container, except through a published port.
- Through a closed FORWARD chain, another machine reaches no pod that publishes nothing.
- A new host cannot join over a public address, unless the pod network is wireguard.
- `snapshot save` outside the data directory needs --passphrase-file.
- A token of `token create --master` admits one master.
- An OIDC provider cannot name a user or group that starts with `system:`.
- An HTTPRoute needs `shared-with` to join the host name of another namespace's Ingress or Gateway.
It has read only this host's firewall and ports, so run it on each host.
";

pub(super) async fn run(global: &GlobalFlags, output: Output) -> anyhow::Result<()> {
    let client = global.client(concat!("clusterd-upgrade/", env!("CARGO_PKG_VERSION")))?;
    if closings::stored(&client).await?.is_some() {
        let text = "The cluster already runs this release, so nothing more will close.\n";
        return Ok(output.print(text, &json!({"closings": []}))?);
    }

    let found = survey(&client).await?;
    let mut text = String::new();
    for Closing { what, step } in &found {
        text += &format!("{what}\n  {step}\n\n");
    }
    if found.is_empty() {
        text += "None of the cluster's objects is affected.\n\n";
    }
    Ok(output.print(&(text + UNSEEN), &json!({"closings": found}))?)
}
