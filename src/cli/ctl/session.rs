//! The state of one `ctl` invocation: the API client, the default namespace and cached discovery.
//!
//! Commands send their reads through it, so that pagination, impersonation and namespace defaulting are
//! consistent.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use clap::Args;
use http::{Request, header};
use http_body_util::Full;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::cli::ctl::output::notice;
use crate::cli::ctl::resource::discovery::{self, Kind};
use crate::client::credentials::CredentialSource;
use crate::client::http::{Http, list_path};
use crate::client::kubeconfig::{Access, KubeconfigFiles};
use crate::client::{Client, ListOptions, Target, kubeconfig};
use crate::model::view;
use crate::model::view::clusters::Cluster;
use crate::object::status::{Result, Status};
use crate::object::{Value, federation, meta};
use crate::stdx::build_info::{Commit, RELEASE};

/// Page size of list requests, as in kubectl.
pub(super) const PAGE_SIZE: u64 = 500;

/// Flags accepted by every subcommand.
#[derive(Args, Clone, Debug)]
pub struct GlobalFlags {
    /// Path to the kubeconfig [default: the files in $KUBECONFIG, /etc/clusterd/kubeconfig.yaml or
    /// ~/.kube/config]
    #[arg(long, global = true, value_name = "PATH")]
    pub kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use instead of the current one
    #[arg(long, global = true, value_name = "NAME")]
    pub context: Option<String>,
    /// Namespace of the request [default: the context's namespace]
    #[arg(long, short, global = true, value_name = "NAME")]
    pub namespace: Option<String>,
    /// User to impersonate
    #[arg(long = "as", global = true, value_name = "USER")]
    pub as_user: Option<String>,
    /// Group to impersonate (repeatable)
    #[arg(long, global = true, value_name = "GROUP", requires = "as_user")]
    pub as_group: Vec<String>,
    /// Log API requests
    #[arg(long, short, alias = "v", global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,
    /// The member of the federation that sessions address through the hub.
    #[arg(skip)]
    member: Option<String>,
    #[arg(skip)]
    pub(super) request_timeout: Option<Duration>,
    /// Whether `~/.kube/config` replaces an administrator's kubeconfig that the user may not read.
    /// Only `ctl` sets it: a forgotten `sudo` must not send `clusterd upgrade` to another cluster.
    #[arg(skip)]
    pub(super) skips_unreadable_kubeconfig: bool,
}

/// A client for one cluster, with the defaults of this invocation.
pub struct Session {
    pub http: Http,
    /// The default namespace, from `--namespace` or the kubeconfig context.
    pub namespace: String,
    /// Whether `namespace` was set with `--namespace`.
    pub namespace_is_explicit: bool,
    pub(super) is_impersonating: bool,
    kinds: OnceCell<Vec<Kind>>,
}

fn home_kubeconfig() -> Option<PathBuf> {
    std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".kube/config"))
}

fn is_denied(path: &str) -> bool {
    std::fs::File::open(path).is_err_and(|it| it.kind() == std::io::ErrorKind::PermissionDenied)
}

impl GlobalFlags {
    /// Returns the kubeconfig files from `--kubeconfig`, `$KUBECONFIG` or the default locations.
    pub(super) fn kubeconfig_paths(&self) -> anyhow::Result<Vec<PathBuf>> {
        if let Some(path) = &self.kubeconfig {
            return Ok(vec![path.clone()]);
        }

        let list = std::env::var_os("KUBECONFIG").unwrap_or_default();
        let listed: Vec<PathBuf> =
            std::env::split_paths(&list).filter(|path| !path.as_os_str().is_empty()).collect();
        if !listed.is_empty() {
            return Ok(listed);
        }

        if self.skips_unreadable_kubeconfig && is_denied(kubeconfig::ADMIN_PATH) {
            let own = home_kubeconfig().filter(|path| path.exists()).with_context(|| {
                format!(
                    "you may not read {}, and have no ~/.kube/config: run the command with sudo, or \
                     get a kubeconfig from `sudo clusterd ctl access grant`",
                    kubeconfig::ADMIN_PATH
                )
            })?;
            return Ok(vec![own]);
        }

        let candidates = [Some(PathBuf::from(kubeconfig::ADMIN_PATH)), home_kubeconfig()];
        let found = candidates.into_iter().flatten().find(|path| path.exists());
        Ok(vec![found.context("no kubeconfig found: pass --kubeconfig or set KUBECONFIG")?])
    }

    /// Like [`Self::kubeconfig_paths`], but a user's first kubeconfig is `~/.kube/config`.
    pub(super) fn kubeconfig_paths_to_write(&self) -> anyhow::Result<Vec<PathBuf>> {
        self.kubeconfig_paths().or_else(|error| Ok(vec![home_kubeconfig().ok_or(error)?]))
    }

    /// Reads the kubeconfig files that the flags and the environment select.
    pub(crate) fn read_kubeconfig(&self) -> anyhow::Result<KubeconfigFiles> {
        Ok(KubeconfigFiles::read(&self.kubeconfig_paths()?)?)
    }

    /// Loads the server address and the fixed credentials. [`Self::client`] also runs exec plugins.
    pub fn load_cluster_access(&self) -> anyhow::Result<Access> {
        Ok(self.resolve_context()?.0)
    }

    /// Creates an API client for the selected context, without sending any request.
    pub(crate) fn client(&self, user_agent: &str) -> anyhow::Result<Http> {
        let (access, source) = self.resolve_context()?;
        Http::for_command(&access, source, user_agent, None)
    }

    /// Makes sessions address a Cluster of the federation, which may be the hub itself.
    pub(super) async fn select_cluster(&mut self, name: String) -> anyhow::Result<()> {
        let target = Target::object(&federation::resource(federation::CLUSTERS), "", &name);
        let is_hub = match Session::open(self)?.get(&target).await {
            Ok(cluster) => view::read::<Cluster>(&cluster).spec.hub,
            // The proxy needs no permission to read Clusters.
            Err(status) if status.code == 403 => false,
            Err(status) if status.is_not_found() => anyhow::bail!(
                "no cluster named {name:?} has joined; `clusterd ctl cluster list` shows them"
            ),
            Err(status) => return Err(status.into()),
        };
        self.member = (!is_hub).then_some(name);
        Ok(())
    }

    /// Returns whether requests go through a federation's hub to one of its members.
    pub(super) fn addresses_member(&self) -> bool {
        self.member.is_some()
    }

    /// Resolves the selected context. `--as` replaces the kubeconfig's impersonation.
    fn resolve_context(&self) -> anyhow::Result<(Access, Option<CredentialSource>)> {
        let (mut access, source) = self.read_kubeconfig()?.resolve(self.context.as_deref())?;

        if let Some(user) = &self.as_user {
            access.impersonate = vec![("impersonate-user".to_owned(), user.clone())];
        }
        for group in &self.as_group {
            access.impersonate.push(("impersonate-group".to_owned(), group.clone()));
        }
        Ok((access, source))
    }
}

fn warn(text: &str) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

    // Like kubectl, print each warning once. A dry run and the write after it get the same ones.
    if PRINTED.lock().insert(text.to_owned()) {
        notice!("Warning: {text}");
    }
}

impl Session {
    /// Creates a session from the kubeconfig, without sending any request.
    pub fn open(global: &GlobalFlags) -> anyhow::Result<Self> {
        let (access, source) = global.resolve_context()?;
        let mut session = Self::new(&access, source, global.namespace.as_deref())?;
        session.http.timeout = global.request_timeout;

        Ok(match &global.member {
            Some(name) => session.of_member(name),
            None => session,
        })
    }

    /// Returns a session with a member of the federation, through this session's cluster.
    pub(super) fn of_member(&self, cluster: &str) -> Self {
        Self {
            http: self.http.below(&federation::proxy_path(cluster)),
            namespace: self.namespace.clone(),
            namespace_is_explicit: self.namespace_is_explicit,
            is_impersonating: self.is_impersonating,
            kinds: OnceCell::new(),
        }
    }

    /// Creates a session from loaded credentials. `namespace` is the value of `--namespace`.
    pub fn new(
        access: &Access,
        source: Option<CredentialSource>,
        namespace: Option<&str>,
    ) -> anyhow::Result<Self> {
        // Treat an empty `--namespace` (`-n "$NS"` with NS unset) as absent. It must not mean all
        // namespaces.
        let explicit = namespace.filter(|name| !name.is_empty());
        let agent = &format!("clusterd-ctl/{RELEASE} ({})", Commit::current().short());
        Ok(Self {
            http: Http::for_command(access, source, agent, Some(warn))?,
            namespace: explicit.unwrap_or(&access.namespace).to_owned(),
            namespace_is_explicit: explicit.is_some(),
            is_impersonating: !access.impersonate.is_empty(),
            kinds: OnceCell::new(),
        })
    }

    /// Returns all served resources, running discovery on first use.
    pub async fn kinds(&self) -> Result<&[Kind]> {
        let all = self.kinds.get_or_try_init(|| self.discover()).await?;
        Ok(all)
    }

    /// Fetches all resources of the core and named API groups.
    async fn discover(&self) -> Result<Vec<Kind>> {
        let accept = discovery::ACCEPT;
        let (core, named) =
            tokio::try_join!(self.json("/api", accept), self.json("/apis", accept))?;
        Ok([core, named].iter().flat_map(discovery::parse_discovery).collect())
    }

    /// Runs API discovery if it has not run yet, and adds the kinds in `declared` (from CRDs in the
    /// manifests) that the server does not serve yet.
    pub(super) async fn discover_with_extra_kinds(&self, mut declared: Vec<Kind>) -> Result<()> {
        let discover = || async move {
            let mut all = self.discover().await?;
            declared.retain(|new| all.iter().all(|served| served.gvr != new.gvr));
            all.append(&mut declared);
            Ok(all)
        };
        self.kinds.get_or_try_init(discover).await.map(drop)
    }

    /// Resolves a resource type name from the command line.
    pub async fn kind(&self, type_name: &str) -> anyhow::Result<&Kind> {
        let all = self.kinds().await?;
        discovery::find(all, type_name).ok_or_else(|| discovery::unknown_type_error(type_name))
    }

    /// Finds the resource for a manifest's `apiVersion` and `kind`.
    pub async fn kind_of(&self, object: &Value) -> anyhow::Result<&Kind> {
        let gvk = meta::gvk(object)
            .ok_or_else(|| anyhow::anyhow!("an object has no apiVersion or no kind"))?;
        let found = self.kinds().await?.iter().find(|kind| kind.gvk() == gvk);
        found.ok_or_else(|| {
            let version = gvk.api_version();
            anyhow::anyhow!("no matches for kind {:?} in version {version:?}", gvk.kind)
        })
    }

    /// Builds a request target. `namespace` is ignored for cluster-scoped kinds.
    pub fn target(&self, kind: &Kind, namespace: &str, name: &str) -> Target {
        let namespace = if kind.namespaced { namespace } else { "" };
        Target::object(&kind.gvr, namespace, name)
    }

    /// Sends a GET with the given `Accept` header and parses the response as JSON.
    pub async fn json(&self, path: &str, accept: &str) -> Result<Value> {
        let bytes = self.bytes(path, accept).await?;
        serde_json::from_slice(&bytes).map_err(Status::internal)
    }

    /// Sends a GET and returns the response body.
    pub async fn bytes(&self, path: &str, accept: &str) -> Result<Bytes> {
        let request = Request::builder().uri(path).header(header::ACCEPT, accept);
        self.http.call(request.body(Full::default()).map_err(Status::internal)?).await
    }

    /// Fetches all pages of a list in the media type `accept`. `extra_query` is appended to the query
    /// string.
    pub async fn fetch_list_pages(
        &self,
        target: &Target,
        options: &ListOptions,
        accept: &str,
        extra_query: &str,
    ) -> Result<Vec<Value>> {
        let mut pages = Vec::new();
        let mut options = ListOptions { limit: PAGE_SIZE, ..options.clone() };
        loop {
            let mut path = list_path(target, &options, false);
            if !extra_query.is_empty() {
                // The path already has a query string, because `limit` is set.
                path = format!("{path}&{extra_query}");
            }

            let page = self.json(&path, accept).await?;
            options.continue_token = meta::text(&page, &["metadata", "continue"]).to_owned();
            pages.push(page);
            if options.continue_token.is_empty() {
                return Ok(pages);
            }
        }
    }

    /// Lists all objects, with `apiVersion` and `kind` set, and returns the list's resource version.
    pub async fn list(
        &self,
        kind: &Kind,
        target: &Target,
        options: &ListOptions,
    ) -> Result<(Vec<Value>, String)> {
        let mut objects = Vec::new();
        let mut revision = String::new();
        for mut page in self.fetch_list_pages(target, options, "application/json", "").await? {
            revision = meta::resource_version(&page).to_owned();
            let Some(Value::Array(items)) = page.get_mut("items").map(Value::take) else {
                continue;
            };
            objects.extend(items.into_iter().map(|item| kind.with_type_meta(item)));
        }
        Ok((objects, revision))
    }

    pub async fn get(&self, target: &Target) -> Result<Value> {
        self.http.get(target).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_namespace_flag_is_ignored() {
        let access = Access {
            server: "https://127.0.0.1:1".to_owned(),
            namespace: "team".to_owned(),
            ..Access::default()
        };
        for (flag, namespace, explicit) in
            [(None, "team", false), (Some(""), "team", false), (Some("other"), "other", true)]
        {
            let session = Session::new(&access, None, flag).unwrap();
            assert_eq!(
                (session.namespace.as_str(), session.namespace_is_explicit),
                (namespace, explicit)
            );
        }
    }
}
