//! `clusterd token`: makes, lists, deletes and replaces the tokens with which machines join.

use std::io::Write;
use std::time::Duration;

use clap::{Args, Subcommand};
use jiff::Timestamp;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;

use crate::api::kind::human_duration;
use crate::api::pki::pin::pin_of;
use crate::client::http::Http;
use crate::client::{Client, DeleteOptions, ListOptions, Target, WriteOptions};
use crate::ctl::Global;
use crate::membership::endpoints::join;
use crate::membership::token::{
    JoinToken, NAMESPACE, SECRET_TYPE, cluster, field, secret_of, secrets,
};
use crate::object::{Value, meta, time};
use crate::stdx::duration;
use crate::stdx::tasks::Tasks;

/// How long tokens are valid unless somebody says otherwise: for nodes, and for masters.
const NODE_LIFE: Duration = Duration::from_secs(24 * 3600);
const MASTER_LIFE: Duration = Duration::from_secs(3600);
/// The longest for masters.
const MASTER_LIFE_MAX: Duration = Duration::from_secs(24 * 3600);
/// The field of a token's Secret that names more groups for its holder.
const GROUPS: &str = "auth-extra-groups";

/// Options of every verb.
#[derive(Args, Debug)]
pub struct Token {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Make a token and print it
    Create(Create),
    /// List the tokens that there are, without their secrets
    List,
    /// Delete tokens: nobody joins with them any more
    Delete {
        /// The tokens' ids, as `list` shows them
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
    },
    /// Replace the cluster's own token, which masters keep in DATA/token
    Rotate,
}

#[derive(Args, Debug)]
struct Create {
    /// How long it is valid, as in 1h30m; 0 for ever [default: 24h; for masters 1h, at most 24h]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_flag)]
    ttl: Option<Duration>,
    /// For another master. Whoever has it gets the cluster's keys: guard it, and delete it when the
    /// master has joined
    #[arg(long)]
    master: bool,
    /// What it is for
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
}

impl Create {
    /// How long the token is valid; `None`: for ever.
    fn life(&self) -> anyhow::Result<Option<Duration>> {
        let usual = if self.master { MASTER_LIFE } else { NODE_LIFE };
        let life = self.ttl.unwrap_or(usual);
        anyhow::ensure!(
            !self.master || (!life.is_zero() && life <= MASTER_LIFE_MAX),
            "--ttl: a token for masters opens everything, so it is valid for 24h at most"
        );
        Ok(Some(life).filter(|life| !life.is_zero()))
    }
}

/// The cluster, as its administrator.
struct Cluster {
    http: Http,
    pin: String,
}

/// Runs one verb.
pub async fn run(options: Token) -> anyhow::Result<i32> {
    let access = options.global.access()?;
    let authority = CertificateDer::from_pem_slice(&access.authority)
        .map_err(|error| anyhow::anyhow!("the kubeconfig names no CA certificate: {error}"))?;
    let agent = concat!("clusterd-token/", env!("CARGO_PKG_VERSION"));
    let cluster =
        Cluster { http: Http::new(&access, agent, Tasks::new())?, pin: pin_of(&authority) };
    match options.verb {
        Verb::Create(create) => cluster.create(&create).await,
        Verb::List => cluster.list().await,
        Verb::Delete { ids } => cluster.delete(&ids).await,
        Verb::Rotate => cluster.rotate().await,
    }?;
    Ok(0)
}

impl Cluster {
    async fn create(&self, create: &Create) -> anyhow::Result<()> {
        let token = JoinToken::generate(&self.pin);
        let life = create.life()?;
        let end = life.map(|life| Timestamp::now().checked_add(life)).transpose()?;
        let mut secret = token.to_secret(&create.description, end, json!({}));
        if create.master {
            secret["stringData"][GROUPS] = json!(join::GROUP);
        }
        self.write(&secret).await?;
        println!("{}", token.reveal());
        Ok(())
    }

    async fn write(&self, secret: &Value) -> anyhow::Result<()> {
        let target = Target::all(&secrets(), NAMESPACE);
        self.http.create(&target, secret.clone(), &WriteOptions::default()).await?;
        Ok(())
    }

    async fn list(&self) -> anyhow::Result<()> {
        let options =
            ListOptions { field_selector: format!("type={SECRET_TYPE}"), ..ListOptions::default() };
        let list = self.http.list(&Target::all(&secrets(), NAMESPACE), &options).await?;
        let mut table = tabwriter::TabWriter::new(Vec::new()).padding(3);
        writeln!(table, "ID\tTTL\tEXPIRES\tUSAGES\tDESCRIPTION")?;
        for item in &list.items {
            let secret: Value = serde_json::from_slice(item)?;
            writeln!(table, "{}", row(&secret, Timestamp::now()))?;
        }
        std::io::stdout().write_all(&table.into_inner()?)?;
        Ok(())
    }

    async fn delete(&self, ids: &[String]) -> anyhow::Result<()> {
        for id in ids {
            // A whole token is taken too, and so is its API form.
            let known = JoinToken::parse(id).map(|token| token.id);
            let id = known.unwrap_or_else(|_| id.split('.').next().unwrap_or(id).to_owned());
            match self.http.delete(&secret_of(&id), &DeleteOptions::default()).await {
                Err(status) if status.is_not_found() => anyhow::bail!("no token has the id {id:?}"),
                other => drop(other?),
            }
            println!("token {id:?} deleted");
        }
        Ok(())
    }

    /// A new token first: at no time is there none.
    async fn rotate(&self) -> anyhow::Result<()> {
        let target = Target::all(&secrets(), NAMESPACE);
        let old = self.http.list(&target, &cluster::selection()).await?;
        let token = JoinToken::generate(&self.pin);
        self.write(&cluster::secret(&token)).await?;
        for item in &old.items {
            let secret: Value = serde_json::from_slice(item)?;
            let target = Target::object(&secrets(), NAMESPACE, meta::name(&secret));
            self.http.delete(&target, &DeleteOptions::default()).await?;
        }
        println!("{}", token.reveal());
        Ok(())
    }
}

fn row(secret: &Value, now: Timestamp) -> String {
    let text = |name: &str| field(secret, name).unwrap_or_default();
    let end = text("expiration");
    let (left, end) = match time::parse(&end) {
        Some(at) if at > now => (human_duration(at.as_second() - now.as_second()), end),
        Some(_) => ("<expired>".to_owned(), end),
        None if end.is_empty() => ("<forever>".to_owned(), "<never>".to_owned()),
        None => ("<invalid>".to_owned(), end),
    };
    let usages = ["authentication", "signing"];
    let usages =
        usages.into_iter().filter(|name| text(&format!("usage-bootstrap-{name}")) == "true");
    let opens_all = text(GROUPS).split(',').any(|group| group == join::GROUP);
    let usages = usages.chain(opens_all.then_some("master")).collect::<Vec<_>>().join(",");
    format!("{}\t{left}\t{end}\t{usages}\t{}", text("token-id"), text("description"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;

    #[test]
    fn a_row_tells_how_long_and_no_secret() {
        let encode = |text: &str| STANDARD.encode(text);
        let secret = json!({"data": {"token-id": encode("abcdef"),
            "token-secret": encode("0123456789abcdef"), "description": encode("rack 4"),
            "usage-bootstrap-authentication": encode("true"),
            "expiration": encode("2026-01-01T02:00:00Z")}});
        let at = |text: &str| row(&secret, text.parse().unwrap());
        assert_eq!(
            at("2026-01-01T00:00:00Z"),
            "abcdef\t120m\t2026-01-01T02:00:00Z\tauthentication\track 4"
        );
        assert!(at("2026-01-01T03:00:00Z").contains("<expired>"));
    }

    #[test]
    fn a_token_for_masters_does_not_live_long() {
        let create = |ttl: Option<u64>, master: bool| Create {
            ttl: ttl.map(|hours| Duration::from_secs(hours * 3600)),
            master,
            description: String::new(),
        };
        assert_eq!(create(Some(0), false).life().unwrap(), None);
        assert_eq!(create(None, true).life().unwrap(), Some(MASTER_LIFE));
        assert!(create(Some(0), true).life().is_err());
        assert!(create(Some(25), true).life().is_err());
    }
}
