//! `ctl stack`: deploys, lists, rolls back and removes Compose projects.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand};

use crate::cli::ctl::images::Images;
use crate::cli::ctl::output::{self, ColumnWidths, notice};
use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::cli::ctl::stack::logs::LogOptions;
use crate::cli::ctl::stack::{
    SERVICE_LABEL, STACK_LABEL, build, containers, definitions, deploy, files, label, local_node,
    objects, progress,
};
use crate::cli::ctl::view;
use crate::cli::ctl::view::pod::Pod;
use crate::compose::convert::{Cluster, Inputs, Manifests, convert};
use crate::compose::project::{self as compose, model::Project};
use crate::compose::routes::proxy::Refusal;
use crate::compose::routes::{HostFlag, Request, Routes, parse_host_name};
use crate::model::stack::default_namespace;
use crate::object::schema::encode;
use crate::object::{Value, meta, names};
use crate::stdx::encoding::duration;
use crate::stdx::ids;

/// How long a restored version may take to open its ports. It has worked before, so only `--timeout` limits
/// it.
const ROLLBACK_START_TIMEOUT: Duration = Duration::MAX;

/// Arguments of `ctl stack`.
#[derive(Args, Debug)]
pub(crate) struct Stack {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create or update a stack from Compose files, and wait until it runs
    #[command(visible_alias = "up")]
    Deploy(Deploy),
    /// Print the manifests of a stack, without contacting a cluster
    Config {
        #[command(flatten)]
        source: Source,
        /// What to print: the manifests, or the merged and interpolated Compose file
        #[arg(long, short, default_value = "manifests", value_parser = ["manifests", "compose"])]
        output: String,
    },
    /// List the stacks of all namespaces, or of the one given with --namespace
    #[command(visible_alias = "list")]
    Ls,
    /// List the pods of a stack
    Ps {
        /// Name of the stack
        #[arg(value_parser = parse_name)]
        name: String,
    },
    /// Print the logs of a stack's services
    Logs {
        /// Name of the stack
        #[arg(value_parser = parse_name)]
        name: String,
        #[command(flatten)]
        options: LogOptions,
    },
    /// Undo the latest deployment of a stack, with its configs and secrets
    Rollback {
        /// Name of the stack
        #[arg(value_parser = parse_name)]
        name: String,
        /// Remove the services that the restored deployment did not have
        #[arg(long)]
        prune: bool,
        /// Do not wait for the services
        #[arg(long, short)]
        detach: bool,
        /// Maximum time to wait for the services; 0 waits forever
        #[arg(long, default_value = "15m", value_parser = duration::parse_flag)]
        timeout: Duration,
    },
    /// Remove a stack, except for its volumes and its namespace
    #[command(visible_aliases = ["remove", "down"])]
    Rm {
        /// Name of the stack
        #[arg(value_parser = parse_name)]
        name: String,
        /// Also delete the stack's volumes and their data
        #[arg(long)]
        volumes: bool,
        /// Maximum time to wait for the pods to end; 0 does not wait
        #[arg(long, default_value = "5m", value_parser = duration::parse_flag)]
        timeout: Duration,
    },
}

/// The flags that determine the manifests.
#[derive(Args, Debug)]
struct Source {
    /// Name of the stack, and of its namespace unless --namespace is given
    #[arg(value_parser = parse_name)]
    name: String,
    /// Compose file, or - for standard input (repeatable) [default: compose.yaml and its override file]
    #[arg(long, short = 'c', value_name = "FILE")]
    compose_file: Vec<PathBuf>,
    /// File with variables for interpolation (repeatable) [default: .env]
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Enable the services of a profile (repeatable)
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    /// Base of relative paths [default: the directory of the first file]
    #[arg(long, value_name = "DIR")]
    project_directory: Option<PathBuf>,
    /// The node that has the bind mounts and the built images [default: this host]
    #[arg(long, value_name = "NAME")]
    local_node: Option<String>,
    /// StorageClass of new volumes [default: that of the cluster]
    #[arg(long, value_name = "NAME")]
    storage_class: Option<String>,
    /// Size that each volume requests; the class local-path does not enforce it
    #[arg(long, value_name = "SIZE", default_value = "1Gi")]
    volume_size: String,
    /// Time for a new version to start and open its ports, after which the update has failed
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = duration::parse_flag)]
    start_timeout: Duration,
    /// Publish a service under a host name, with a certificate; later deployments keep the site (repeatable)
    #[arg(long, value_name = "SERVICE[:PORT]=HOST")]
    host: Vec<HostFlag>,
    /// Remove a site that an earlier --host has published (repeatable)
    #[arg(long, value_name = "HOST", value_parser = parse_host_name)]
    remove_host: Vec<String>,
    /// Turn Traefik's labels and nginx-proxy's VIRTUAL_HOST into routes, and leave out the proxy; later
    /// deployments keep the choice
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    proxy_routes: Option<bool>,
}

#[derive(Args, Debug)]
struct Deploy {
    #[command(flatten)]
    source: Source,
    /// Remove the services that are no longer in the files
    #[arg(long)]
    prune: bool,
    /// Wait only for the services that others depend on
    #[arg(long, short)]
    detach: bool,
    /// Push built images to their registries instead of the cluster
    #[arg(long, conflicts_with = "no_build")]
    push: bool,
    /// Build nothing: the nodes have the images, or can pull them
    #[arg(long)]
    no_build: bool,
    /// Maximum time to wait for the services; 0 waits forever
    #[arg(long, default_value = "15m", value_parser = duration::parse_flag)]
    timeout: Duration,
}

fn parse_name(name: &str) -> Result<String, String> {
    match names::validate_dns_label(&name.replace('_', "-")).is_empty() {
        true => Ok(name.to_owned()),
        false => Err("use up to 63 lower-case letters and digits, with - or _ between".to_owned()),
    }
}

fn explicit_namespace(global: &GlobalFlags) -> Option<&str> {
    global.namespace.as_deref().filter(|namespace| !namespace.is_empty())
}

fn namespace_of(global: &GlobalFlags, stack: &str) -> String {
    explicit_namespace(global).map_or_else(|| default_namespace(stack), str::to_owned)
}

fn print_warnings(warnings: &[String]) {
    warnings.iter().for_each(|warning| notice!("Warning: {warning}"));
}

fn print_table(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Result<()> {
    let header = header.iter().map(|title| (*title).to_owned()).collect();
    let rows: Vec<Vec<String>> = [header].into_iter().chain(rows).collect();
    output::print(&ColumnWidths::default().lines(&rows))
}

impl Stack {
    pub(crate) async fn run(&self, global: &GlobalFlags) -> Result<i32> {
        match &self.action {
            Action::Deploy(deploy) => deploy.run(global).await?,
            Action::Config { source, output } => source.print(global, output == "compose")?,
            Action::Ls => list_stacks(global).await?,
            Action::Ps { name } => {
                let session = &Session::open(global)?;
                let namespace = &namespace_of(global, name);
                list_pods(&objects::Stack { session, name, namespace }).await?;
            }
            Action::Logs { name, options } => {
                let session = &Session::open(global)?;
                let namespace = &namespace_of(global, name);
                options.print(&objects::Stack { session, name, namespace }).await?;
            }
            Action::Rollback { name, prune, detach, timeout } => {
                let session = &Session::open(global)?;
                let namespace = &namespace_of(global, name);
                let options = deploy::Options {
                    prune: *prune,
                    detach: *detach,
                    timeout: *timeout,
                    start_timeout: ROLLBACK_START_TIMEOUT,
                };

                let stack = objects::Stack { session, name, namespace };
                deploy::roll_back(&stack, &options).await.with_context(|| {
                    format!("cannot roll back the stack {name:?} in the namespace {namespace}")
                })?;
            }
            Action::Rm { name, volumes, timeout } => {
                let session = &Session::open(global)?;
                let namespace = &namespace_of(global, name);
                objects::Stack { session, name, namespace }.remove(*volumes, *timeout).await?;
            }
        }
        Ok(0)
    }
}

impl Source {
    fn load(&self) -> Result<Project> {
        compose::load(&compose::Options {
            name: self.name.clone(),
            files: self.compose_file.clone(),
            project_directory: self.project_directory.clone(),
            env_files: self.env_file.clone(),
            profiles: self.profile.clone(),
            environment: compose::process_environment(),
        })
    }

    /// Decides the routes, which may take services out of the project, and prints the project's warnings.
    /// `deployed` has the Ingresses and Services that the stack has now.
    fn inputs(
        &self,
        global: &GlobalFlags,
        project: &mut Project,
        deployed: &[Value],
    ) -> Result<Inputs> {
        let request = Request {
            added: self.host.clone(),
            removed: self.remove_host.clone(),
            uses_proxy_routes: self.proxy_routes,
        };
        let routes = Routes::collect(project, &request, deployed, &files::read_proxy_files);
        print_warnings(&project.warnings);

        let routes = routes?;
        print_warnings(&routes.warnings);
        for name in routes.proxy.iter().flat_map(|proxy| &proxy.left_out) {
            notice!("{name} is left out, because the cluster's ingress takes its place.");
        }

        Ok(Inputs {
            routes,
            stack: self.name.clone(),
            namespace: namespace_of(global, &self.name),
            local_node: self.local_node.clone(),
            files: files::read(project),
            storage_class: self.storage_class.clone(),
            volume_size: self.volume_size.clone(),
            start_timeout: self.start_timeout,
            cluster: Cluster { preferred_node: self.local_node.clone(), ..Cluster::default() },
            ..Inputs::default()
        })
    }

    fn print(&self, global: &GlobalFlags, as_compose: bool) -> Result<()> {
        let mut project = self.load()?;
        if as_compose {
            print_warnings(&project.warnings);
            return output::print_data(&encode::yaml(&project.document));
        }

        let mut inputs = self.inputs(global, &mut project, &[])?;
        inputs.local_node.get_or_insert_with(local_node::hostname);
        let manifests = convert(&project, &inputs)?;
        print_warnings(&manifests.warnings);
        report_refused_routes(&inputs.routes);
        for service in inputs.routes.services_without_port() {
            notice!(
                "Warning: {service} has no route here, because only `deploy` can find its port"
            );
        }

        let is_own = explicit_namespace(global).is_none();
        let namespace = is_own.then(|| objects::namespace(&inputs.namespace));
        let documents: Vec<_> = namespace.iter().chain(manifests.all()).map(encode::yaml).collect();
        output::print_data(&documents.join("---\n"))
    }
}

impl Deploy {
    async fn run(&self, global: &GlobalFlags) -> Result<()> {
        let mut project = self.source.load()?;
        let name = &self.source.name;
        let namespace = &namespace_of(global, name);

        let mut session = Session::open(global)?;
        let stack = objects::Stack { session: &session, name, namespace };
        let deployed = [stack.routes().await?, stack.list(&["services"]).await?].concat();
        let mut inputs = self.source.inputs(global, &mut project, &deployed)?;
        if inputs.routes.proxy.as_ref().is_some_and(|proxy| !proxy.routers.is_empty()) {
            session = definitions::install(global, session).await?;
        }

        let session = &session;
        let stack = objects::Stack { session, name, namespace };
        inputs.secrets = stack.list(&["secrets"]).await?;
        inputs.salt = ids::uid();
        let builds = !self.no_build && project.services.values().any(|it| it.build.is_some());
        read_cluster(&stack, &mut inputs).await?;

        // Convert before building, so that an unsupported key is reported at once.
        let mut manifests = convert(&project, &inputs)?;
        print_warnings(&manifests.warnings);

        let images = Images { session, namespace };
        let shares_images = builds && !self.push && may_push(&images).await?;
        if builds {
            inputs.is_pushed = self.push || shares_images;
            let platform = images.node_platform().await;
            self.build_images(&project, &mut inputs, platform.as_deref()).await?;
            if shares_images {
                stack.create_namespace().await?;
                for (service, image) in &inputs.images {
                    output::print(&format!("{service}: {}\n", images.push(image).await?))?;
                }
            }

            let printed = manifests.warnings;
            manifests = convert(&project, &inputs)?;
            manifests.warnings.retain(|warning| !printed.contains(warning));
            print_warnings(&manifests.warnings);
        }
        report_bound_services(&manifests, &inputs);

        let options = deploy::Options {
            prune: self.prune,
            detach: self.detach,
            timeout: self.timeout,
            start_timeout: self.source.start_timeout,
        };
        let history = deploy::run(&stack, &project, &mut inputs, &options).await;
        report_refused_routes(&inputs.routes);
        let history = history?;

        let built = inputs.images.values().map(String::as_str);
        let needed: Vec<&str> = built.chain(history.needed_images()).collect();
        if shares_images && let Err(error) = images.remove_earlier_builds(&needed).await {
            notice!("Warning: cannot remove the images of earlier builds: {error:#}");
        }
        Ok(())
    }

    async fn build_images(
        &self,
        project: &Project,
        inputs: &mut Inputs,
        node_platform: Option<&str>,
    ) -> Result<()> {
        ensure!(
            inputs.is_pushed || inputs.local_node.is_some(),
            "this machine is not a node, so the cluster cannot run the images that it builds. \
             {SHARE_IMAGES}"
        );

        let services = project.services.iter();
        let builds: Vec<_> =
            services.filter_map(|(name, it)| Some((name, it, it.build.as_ref()?))).collect();
        for &(name, service, _) in &builds {
            let location = project.locate(&["services", name, "build"]);
            ensure!(
                !self.push || service.image.is_some(),
                "{location}: --push needs a name such as `image: registry.example/{name}`"
            );
        }

        for (name, service, definition) in builds {
            let image = crate::compose::names::image_name(&inputs.stack, name, service);
            output::print(&format!("{name}: building {image}\n"))?;
            let built = build::build(&image, service, definition, node_platform).await;
            let built = built.with_context(|| project.locate(&["services", name, "build"]))?;
            if self.push {
                build::push(&image).await?;
                build::push(&built).await?;
            }
            inputs.images.insert(name.clone(), built);
        }
        Ok(())
    }
}

/// Whether the cluster takes images, and the user has been given access to them.
async fn may_push(images: &Images<'_>) -> Result<bool> {
    match images.list().await {
        Ok(_) => Ok(true),
        Err(status) if matches!(status.code, 403 | 404) => Ok(false),
        Err(status) => Err(status.into()),
    }
}

/// Adds to `inputs` which nodes there are, and where the stack and its data are.
async fn read_cluster(stack: &objects::Stack<'_>, inputs: &mut Inputs) -> Result<()> {
    // A user who may not list nodes can pass --local-node.
    let nodes = empty_if_unreadable(objects::list(stack.session, &["nodes"], "", "").await);
    if let Some(name) = &inputs.local_node {
        let exists = nodes.is_empty() || nodes.iter().any(|node| meta::name(node) == name);
        ensure!(exists, "--local-node: there is no node {name:?}; see `ctl get nodes`");
    } else {
        inputs.local_node = local_node::find(&nodes);
    }

    let claims = objects::list(stack.session, &[objects::CLAIMS], stack.namespace, "").await;
    inputs.cluster = Cluster {
        nodes,
        claims: empty_if_unreadable(claims),
        deployed: stack.list(&[&objects::WORKLOADS[..], &["pods"]].concat()).await?,
        preferred_node: inputs.local_node.clone(),
    };
    Ok(())
}

/// For a list that only refines the result, and that the user may not be allowed to read.
fn empty_if_unreadable(list: Result<Vec<Value>>) -> Vec<Value> {
    list.inspect_err(|error| tracing::debug!(%error, "failed to list objects")).unwrap_or_default()
}

/// This comes after the progress of a deployment, where the user looks for the sites.
fn report_refused_routes(routes: &Routes) {
    for refusal in routes.proxy.iter().flat_map(|proxy| &proxy.refusals) {
        let Refusal { service, router, reason, .. } = refusal;
        notice!("Warning: {service}: the route {router} is not published, because {reason}");
    }
}

fn report_bound_services(manifests: &Manifests, inputs: &Inputs) {
    for workload in manifests.workloads.iter().filter(|_| inputs.cluster.nodes.len() > 1) {
        let service = &workload.service;
        match (&inputs.local_node, &workload.data_node) {
            (Some(node), _) if workload.needs_local_files => {
                notice!("{service} runs only on {node}, which has its bind mounts.");
            }
            (Some(node), _) if workload.needs_local_image => {
                notice!("{service} runs only on {node}, which has its image. {SHARE_IMAGES}");
            }
            (_, Some(node)) => notice!("{service} runs only on {node}, which has its data."),
            _ => {}
        }
    }
}

const SHARE_IMAGES: &str = "To run it on any node, get the permission for `ctl image push`, or \
                            name a registry in `image` and pass --push.";

/// Returns the namespace, stack and service of a workload or pod.
fn service_of(object: &Value) -> [&str; 3] {
    [meta::namespace(object), label(object, STACK_LABEL), label(object, SERVICE_LABEL)]
}

async fn list_stacks(global: &GlobalFlags) -> Result<()> {
    let session = Session::open(global)?;
    let mut namespace = explicit_namespace(global).unwrap_or("");
    let mut workloads = objects::list(&session, &objects::WORKLOADS, namespace, STACK_LABEL).await;
    if namespace.is_empty() && workloads.as_ref().is_err_and(objects::is_forbidden) {
        namespace = &session.namespace;
        notice!("Showing only the namespace {namespace}, as you may not list all; see -n.");
        workloads = objects::list(&session, &objects::WORKLOADS, namespace, STACK_LABEL).await;
    }

    let workloads = workloads?;
    let pods =
        empty_if_unreadable(objects::list(&session, &["pods"], namespace, STACK_LABEL).await);
    let completed = pods.iter().filter(|pod| containers::has_ended_successfully(pod));
    let completed: BTreeSet<_> = completed.map(service_of).collect();

    let mut stacks = BTreeMap::new();
    for workload in &workloads {
        let key = (label(workload, STACK_LABEL), meta::namespace(workload));
        let (ready, all) = stacks.entry(key).or_insert((0, 0));
        *ready +=
            usize::from(progress::is_ready(workload) || completed.contains(&service_of(workload)));
        *all += 1;
    }

    let rows = stacks.into_iter().map(|((name, namespace), (ready, all))| {
        vec![name.to_owned(), namespace.to_owned(), format!("{ready}/{all}")]
    });
    print_table(&["NAME", "NAMESPACE", "SERVICES READY"], rows)
}

async fn list_pods(stack: &objects::Stack<'_>) -> Result<()> {
    let objects::Stack { name, namespace, .. } = stack;
    let pods = stack.list(&["pods"]).await?;
    ensure!(!pods.is_empty(), "the stack {name:?} has no pods in the namespace {namespace}");

    let rows = pods.iter().map(|object| {
        let pod: Pod = view::read(object);
        let restarts = pod.status.container_statuses.first().map_or(0, |it| it.restart_count);
        let node = if pod.spec.node_name.is_empty() { "<none>" } else { &pod.spec.node_name };
        vec![
            pod.metadata.name.clone(),
            label(object, SERVICE_LABEL).to_owned(),
            pod.first_image().to_owned(),
            node.to_owned(),
            restarts.to_string(),
            progress::pod_status(&pod),
        ]
    });
    print_table(&["NAME", "SERVICE", "IMAGE", "NODE", "RESTARTS", "STATUS"], rows)
}
