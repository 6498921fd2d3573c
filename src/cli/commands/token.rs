//! `clusterd token`: creates, lists, deletes and rotates join tokens.

use std::time::Duration;

use clap::{Args, Subcommand};
use jiff::Timestamp;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;

use super::output::{Output, align_columns};
use crate::api::kind::human_duration;
use crate::certificates::ca_hash::ca_cert_hash;
use crate::cli::ctl::GlobalFlags;
use crate::client::http::Http;
use crate::client::{Client, DeleteOptions, ListOptions, Target, WriteOptions};
use crate::cluster::membership::endpoints::join;
use crate::cluster::membership::token::{
    JoinToken, NAMESPACE, SECRET_TYPE, cluster, field, secrets, token_secret_target,
};
use crate::object::{Value, meta, time};
use crate::stdx::encoding::duration;

/// Default lifetimes of node tokens and master tokens.
const NODE_TTL: Duration = Duration::from_secs(24 * 3600);
const MASTER_TTL: Duration = Duration::from_secs(3600);
/// Maximum lifetime of a master token.
const MASTER_TTL_MAX: Duration = Duration::from_secs(24 * 3600);
/// The Secret field that lists additional groups of the token's user.
const GROUPS: &str = "auth-extra-groups";

/// The arguments of `clusterd token`.
#[derive(Args, Debug)]
pub struct TokenCommand {
    #[command(flatten)]
    global: GlobalFlags,
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    action: TokenSubcommand,
}

#[derive(Debug, Subcommand)]
enum TokenSubcommand {
    /// Create a token and print it
    Create(CreateTokenOptions),
    /// List tokens, without their secrets
    List,
    /// Delete tokens, so that they can no longer be used to join
    Delete {
        /// Token IDs, as shown by `list`
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
    },
    /// Replace the cluster's default token, which masters store in DATA/token
    Rotate,
}

#[derive(Args, Debug)]
struct CreateTokenOptions {
    /// Time until the token expires, such as 1h30m; 0 means never. Master tokens are limited to 24h
    /// [default: 24h, or 1h with --master]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_flag)]
    ttl: Option<Duration>,
    /// Create a token with which one master can join. It grants access to the cluster's private keys,
    /// so keep it secret
    #[arg(long)]
    master: bool,
    /// Description of what the token is for
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
}

impl CreateTokenOptions {
    /// Returns the lifetime, or `None` if the token never expires.
    fn lifetime(&self) -> anyhow::Result<Option<Duration>> {
        let default = if self.master { MASTER_TTL } else { NODE_TTL };
        let lifetime = self.ttl.unwrap_or(default);
        anyhow::ensure!(
            !self.master || (!lifetime.is_zero() && lifetime <= MASTER_TTL_MAX),
            "--ttl: a master token grants full access to the cluster, so it must expire within 24h"
        );
        Ok(Some(lifetime).filter(|lifetime| !lifetime.is_zero()))
    }
}

/// An admin API client for managing join tokens, and the cluster CA hash that each token includes.
struct TokenClient {
    http: Http,
    pin: String,
    output: Output,
}

/// Runs the subcommand and returns the exit code.
/// `after_creation` tells the user what else a join needs.
pub async fn run(options: TokenCommand, after_creation: fn()) -> anyhow::Result<i32> {
    let access = options.global.load_cluster_access()?;
    let authority = CertificateDer::from_pem_slice(&access.authority)
        .map_err(|error| anyhow::anyhow!("the kubeconfig has no valid CA certificate: {error}"))?;

    let agent = concat!("clusterd-token/", env!("CARGO_PKG_VERSION"));
    let cluster = TokenClient {
        http: options.global.client(agent)?,
        pin: ca_cert_hash(&authority),
        output: options.output,
    };

    match options.action {
        TokenSubcommand::Create(create) => {
            cluster.create(&create).await.inspect(|()| after_creation())
        }
        TokenSubcommand::List => cluster.list().await,
        TokenSubcommand::Delete { ids } => cluster.delete(&ids).await,
        TokenSubcommand::Rotate => cluster.rotate().await,
    }?;
    Ok(0)
}

impl TokenClient {
    async fn create(&self, create: &CreateTokenOptions) -> anyhow::Result<()> {
        let token = JoinToken::generate(&self.pin);
        let lifetime = create.lifetime()?;
        let end = lifetime.map(|lifetime| Timestamp::now().checked_add(lifetime)).transpose()?;

        let mut secret = token.to_secret(&create.description, end, json!({}));
        if create.master {
            secret["stringData"][GROUPS] = json!(join::GROUP);
        }

        self.create_token_secret(&secret).await?;
        self.print_token(&token, end)
    }

    fn print_token(&self, token: &JoinToken, expires_at: Option<Timestamp>) -> anyhow::Result<()> {
        let json = json!({"token": token.text_with_secret(), "id": token.id, "expiresAt": expires_at.map(time::seconds)});
        Ok(self.output.print(&format!("{}\n", token.text_with_secret()), &json)?)
    }

    async fn create_token_secret(&self, secret: &Value) -> anyhow::Result<()> {
        let target = Target::all(&secrets(), NAMESPACE);
        self.http.create(&target, secret.clone(), &WriteOptions::default()).await?;
        Ok(())
    }

    async fn list(&self) -> anyhow::Result<()> {
        let options =
            ListOptions { field_selector: format!("type={SECRET_TYPE}"), ..ListOptions::default() };
        let list = self.http.list(&Target::all(&secrets(), NAMESPACE), &options).await?;

        let mut lines = vec!["ID\tTTL\tEXPIRES\tUSAGES\tDESCRIPTION".to_owned()];

        let now = Timestamp::now();
        let mut tokens = Vec::new();
        for item in &list.items {
            let secret: Value = serde_json::from_slice(item)?;
            lines.push(format_token_row(&secret, now));
            tokens.push(to_json(&secret, now));
        }

        Ok(self.output.print(&align_columns(&lines)?, &json!({"tokens": tokens}))?)
    }

    /// Deletes join tokens. Stops at the first error, after printing the tokens already deleted.
    async fn delete(&self, ids: &[String]) -> anyhow::Result<()> {
        let mut deleted = Vec::new();
        let result = async {
            for id in ids {
                deleted.push(self.delete_one(id).await?);
            }
            Ok(())
        }
        .await;

        let text: String = deleted.iter().map(|id| format!("token {id:?} deleted\n")).collect();
        self.output.print(&text, &json!({"deleted": deleted}))?;
        result
    }

    /// Deletes a token given as an ID, a bearer token or a full join token, and returns its ID.
    async fn delete_one(&self, text: &str) -> anyhow::Result<String> {
        let id = JoinToken::parse(text).map(|token| token.id);
        let id = id.unwrap_or_else(|_| text.split('.').next().unwrap_or(text).to_owned());
        match self.http.delete(&token_secret_target(&id), &DeleteOptions::default()).await {
            Err(status) if status.is_not_found() => anyhow::bail!("no token has the id {id:?}"),
            Err(status) => Err(status.into()),
            Ok(_) => Ok(id),
        }
    }

    /// Rotates the default join token. The new token is created before the old ones are deleted, so one
    /// is always valid.
    async fn rotate(&self) -> anyhow::Result<()> {
        let target = Target::all(&secrets(), NAMESPACE);
        let old = self.http.list(&target, &cluster::default_token_list_options()).await?;

        let token = JoinToken::generate(&self.pin);
        self.create_token_secret(&cluster::secret(&token)).await?;

        for item in &old.items {
            let secret: Value = serde_json::from_slice(item)?;
            let target = Target::object(&secrets(), NAMESPACE, meta::name(&secret));
            self.http.delete(&target, &DeleteOptions::default()).await?;
        }

        self.print_token(&token, None)
    }
}

fn format_token_row(secret: &Value, now: Timestamp) -> String {
    let text = |name: &str| field(secret, name).unwrap_or_default();
    let end = text("expiration");
    let (ttl, end) = match time::parse(&end) {
        Some(at) if at > now => (human_duration(at.as_second() - now.as_second()), end),
        Some(_) => ("<expired>".to_owned(), end),
        None if end.is_empty() => ("<forever>".to_owned(), "<never>".to_owned()),
        None => ("<invalid>".to_owned(), end),
    };

    let usages = usages(secret).join(",");
    format!("{}\t{ttl}\t{end}\t{usages}\t{}", text("token-id"), text("description"))
}

fn usages(secret: &Value) -> Vec<&'static str> {
    let is_allowed = |usage: &&str| {
        field(secret, &format!("usage-bootstrap-{usage}")).as_deref() == Some("true")
    };
    let groups = field(secret, GROUPS).unwrap_or_default();
    let is_master_token = groups.split(',').any(|group| group == join::GROUP);
    let usages = ["authentication", "signing"].into_iter().filter(is_allowed);
    usages.chain(is_master_token.then_some("master")).collect()
}

/// Describes a join token for the JSON output of `token list`, without the token's secret.
fn to_json(secret: &Value, now: Timestamp) -> Value {
    let expiration = field(secret, "expiration");
    let expires_at = expiration.as_deref().and_then(time::parse);

    // If the expiration cannot be parsed, it is unknown whether the token has expired.
    let expired = if expiration.is_some() { expires_at.map(|at| at <= now) } else { Some(false) };

    json!({
        "id": field(secret, "token-id"),
        "expiresAt": expires_at.map(time::seconds),
        "ttlSeconds": expires_at.map(|at| (at.as_second() - now.as_second()).max(0)),
        "expired": expired,
        "usages": usages(secret),
        "description": field(secret, "description"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;

    #[test]
    fn both_formats_show_the_ttl_but_not_the_secret() {
        let encode = |text: &str| STANDARD.encode(text);
        let secret = json!({"data": {"token-id": encode("abcdef"),
            "token-secret": encode("0123456789abcdef"), "description": encode("rack 4"),
            "usage-bootstrap-authentication": encode("true"),
            "expiration": encode("2026-01-01T02:00:00Z")}});
        let at = |text: &str| format_token_row(&secret, text.parse().unwrap());
        assert_eq!(
            at("2026-01-01T00:00:00Z"),
            "abcdef\t120m\t2026-01-01T02:00:00Z\tauthentication\track 4"
        );
        assert!(at("2026-01-01T03:00:00Z").contains("<expired>"));

        let json_at = |text: &str| to_json(&secret, text.parse().unwrap());
        let expected = json!({"id": "abcdef", "expiresAt": "2026-01-01T02:00:00Z", "ttlSeconds": 7200,
            "expired": false, "usages": ["authentication"], "description": "rack 4"});
        assert_eq!(json_at("2026-01-01T00:00:00Z"), expected);
        let expired = json_at("2026-01-01T03:00:00Z");
        assert!(expired["expired"] == true && expired["ttlSeconds"] == 0, "{expired}");
    }

    #[test]
    fn a_master_token_expires_within_a_day() {
        let create = |ttl: Option<u64>, master: bool| CreateTokenOptions {
            ttl: ttl.map(|hours| Duration::from_secs(hours * 3600)),
            master,
            description: String::new(),
        };
        assert_eq!(create(Some(0), false).lifetime().unwrap(), None);
        assert_eq!(create(None, true).lifetime().unwrap(), Some(MASTER_TTL));
        assert!(create(Some(0), true).lifetime().is_err());
        assert!(create(Some(25), true).lifetime().is_err());
    }

    #[test]
    fn json_distinguishes_no_expiration_from_an_invalid_one() {
        let forever = to_json(&json!({"data": {}}), Timestamp::UNIX_EPOCH);
        assert!(forever["expiresAt"].is_null() && forever["expired"] == false, "{forever}");
        let secret = json!({"data": {"expiration": STANDARD.encode("soon")}});
        let invalid = to_json(&secret, Timestamp::UNIX_EPOCH);
        assert!(invalid["expiresAt"].is_null() && invalid["expired"].is_null(), "{invalid}");
    }
}
